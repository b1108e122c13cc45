//! Compares a cluster with the model.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::Value;
use tokio::time::sleep;
use weft_agent_client::views::{Finding, NodeReport};
use weft_api::control::CheckStatus;
use weft_tests::testbed::{Capture, Captured, Host, transfer};

use super::cluster::Cluster;
use super::model::Expected;

/// The time limit for a check, with a wide margin for a busy machine. `make bench` has the times.
pub(super) const RECOVERY: Duration = Duration::from_secs(150);
const TRANSFER_BYTES: usize = 256 << 10;
/// A stalled transfer starts again, because TCP's backoff would outlast the outage.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

type Pair = [usize; 2];

fn pairs(cluster: &Cluster, selects: impl Fn(Expected) -> bool) -> Vec<Pair> {
    let count = cluster.containers.len();
    let all = (0..count).flat_map(|a| (a + 1..count).map(move |b| [a, b]));
    all.filter(|[a, b]| selects(cluster.model.expected(*a, *b))).collect()
}

/// The pairs that must have a path.
pub(super) fn certain_pairs(cluster: &Cluster) -> Vec<Pair> {
    pairs(cluster, |it| matches!(it, Expected::Direct | Expected::Connected))
}

/// Checks transfers, paths and doctor for every pair, and that no third party sees plaintext.
pub(super) async fn all_pairs(cluster: &Cluster) {
    let (context, certain) = (&cluster.context, certain_pairs(cluster));
    let wire = cluster.internet.capture();
    // A host relays in its WireGuard namespace.
    let hosts = cluster.testbed.hosts.iter();
    let relays: Vec<_> = hosts.map(|host| Capture::on(&host.wireguard_namespace())).collect();
    transfers_succeed(cluster, certain.clone()).await;
    transfers_succeed(cluster, wait_for_direct_paths(cluster).await).await;
    doctor_names_the_rest(cluster).await;

    let Captured { labels, packets, .. } = wire.end();
    assert!(labels.is_empty() && packets > 0, "{context}: plaintext on the wire: {labels:?}");
    for (host, capture) in relays.into_iter().enumerate() {
        let labels = capture.end().labels;
        let is_own = |label: &String| label.split('-').any(|end| end == host.to_string());
        assert!(labels.iter().all(is_own), "{context}: host {host} can read {labels:?}");
        // A host's own packets are not yet encrypted there, which shows that the capture works.
        let has_pair = certain.iter().any(|pair| pair.contains(&host));
        assert!(!has_pair || !labels.is_empty(), "{context}: the capture on host {host} is blind");
    }
}

async fn transfers_succeed(cluster: &Cluster, mut pending: Vec<Pair>) {
    let (context, deadline) = (&cluster.context, Instant::now() + RECOVERY);
    while !pending.is_empty() {
        assert!(Instant::now() < deadline, "{context}: no transfer between hosts {pending:?}");
        pending = failing(cluster, &pending).await;
    }
}

/// Returns the pairs that were not direct at first.
async fn wait_for_direct_paths(cluster: &Cluster) -> Vec<Pair> {
    let (context, deadline) = (&cluster.context, Instant::now() + RECOVERY);
    let hosts = &cluster.testbed.hosts;
    let is_direct = |from: usize, to: usize| {
        let members: Vec<Value> = hosts[from].weft(&["members", "--json"]).json();
        members.iter().any(|it| it["name"] == hosts[to].name && it["path"]["kind"] == "direct")
    };
    let is_pending = |[a, b]: &Pair| !is_direct(*a, *b) || !is_direct(*b, *a);
    let mut late = pairs(cluster, |it| it == Expected::Direct);
    late.retain(|pair| pair.iter().any(|host| cluster.model.is_mesh[*host]) && is_pending(pair));
    for pair in &late {
        while is_pending(pair) {
            assert!(Instant::now() < deadline, "{context}: no direct path between hosts {pair:?}");
            sleep(POLL_INTERVAL).await;
        }
    }
    late
}

/// Runs the pairs' transfers at once, and returns the pairs that fail.
async fn failing(cluster: &Cluster, pairs: &[Pair]) -> Vec<Pair> {
    let attempt = async |&[a, b]: &Pair| {
        let ((client, _), (server, address)) = (&cluster.containers[&a], &cluster.containers[&b]);
        let label = format!("{a}-{b}");
        let sent = transfer(client, server, *address, &label, TRANSFER_BYTES, TRANSFER_TIMEOUT);
        let error = sent.await.err()?;
        assert_ne!(error.kind(), std::io::ErrorKind::InvalidData, "{}", cluster.context);
        sleep(POLL_INTERVAL).await;
        Some([a, b])
    };
    join_all(pairs.iter().map(attempt)).await.into_iter().flatten().collect()
}

/// Both ends of a pair without a path must name each other.
async fn doctor_names_the_rest(cluster: &Cluster) {
    let (context, deadline) = (&cluster.context, Instant::now() + RECOVERY);
    let hosts = &cluster.testbed.hosts;
    let apart = pairs(cluster, |it| it == Expected::Apart);
    let mut pending = [apart.clone(), pairs(cluster, |it| it == Expected::Uncertain)].concat();
    while !pending.is_empty() {
        assert!(Instant::now() < deadline, "{context}: doctor omits hosts {pending:?}");
        let broken = failing(cluster, &pending).await;
        let leaks =
            Vec::from_iter(pending.iter().filter(|it| !broken.contains(it) && apart.contains(it)));
        assert!(leaks.is_empty(), "{context}: the model has no path between hosts {leaks:?}");
        for pair in broken.iter().filter(|it| !apart.contains(it)) {
            eprintln!("{context}: hosts {pair:?} have not found the path that the routers permit");
        }
        let reports = problems(hosts);
        let names = |from: usize, to: usize| {
            reports[from].iter().any(|it| it.subject_name() == Some(&hosts[to].name))
        };
        pending = broken.into_iter().filter(|[a, b]| !names(*a, *b) || !names(*b, *a)).collect();
    }
}

/// If all pairs have a path, no doctor may fail. Warnings about past faults can remain.
pub(super) async fn doctor_passes(cluster: &Cluster) {
    if !pairs(cluster, |it| matches!(it, Expected::Apart | Expected::Uncertain)).is_empty() {
        return;
    }
    let deadline = Instant::now() + RECOVERY;
    loop {
        let mut failures = problems(&cluster.testbed.hosts).concat();
        failures.retain(|it| it.status == CheckStatus::Fail);
        if failures.is_empty() {
            return;
        }
        assert!(Instant::now() < deadline, "{}: doctor fails: {failures:#?}", cluster.context);
        sleep(POLL_INTERVAL).await;
    }
}

/// Runs doctor on all hosts at once, and returns each one's warnings and failures.
fn problems(hosts: &[Host]) -> Vec<Vec<Finding>> {
    let commands = hosts.iter().map(|host| host.command(&["doctor", "--json"]));
    let spawn = |mut command: Command| {
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("weft starts")
    };
    let read = |doctor: Child| {
        let output = doctor.wait_with_output().expect("our own child");
        let report: NodeReport =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        report.checks.into_iter().filter(|it| it.status != CheckStatus::Ok).collect()
    };
    commands.map(spawn).collect::<Vec<_>>().into_iter().map(read).collect()
}
