//! The cost of observing the outcomes of connections (ADR 89).
//!
//! The programs run for every socket of the kernel, so a cluster without them cannot be measured
//! beside one that has them. The traffic benchmark therefore alternates the setting of one agent.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use weft_agent_client::views::{Code, NodeReport};
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::policy::Labelled;
use weft_tests::testbed::{Host, Testbed, knows};

use super::contenders::NETWORK;
use super::courses::NamespacePair;
use super::cpu_time;
use super::ratios::{Quartiles, order};
use crate::bed::settle;
use crate::process::cpu_with_resolver;
use crate::table::{Row, short};

const SETTINGS: [&str; 2] = ["observe_connections = false", "observe_connections = true"];
const ROUNDS: usize = 24;
/// The time in which a new agent restores its containers and starts to observe them.
const AFTER_START: Duration = Duration::from_secs(6);
const CONTAINERS: usize = 600;
/// The destinations that each of these containers has used.
const PORTS: u16 = 10;
const AFTER_SETUP: Duration = Duration::from_secs(20);
/// Includes the agent's work of every minute twice.
const IDLE: Duration = Duration::from_secs(120);

/// Runs the benchmark on a separate thread, because it keeps that thread busy.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let both = || async { Ok([traffic().await?, vec![idle().await?]].concat()) };
    tokio::task::spawn_blocking(move || tokio::runtime::Runtime::new()?.block_on(both())).await?
}

/// Fails unless the setting has its effect, because the comparison would show no cost.
fn ensure_observes(host: &Host, expected: bool) -> anyhow::Result<()> {
    let report: NodeReport = serde_json::from_str(&host.weft(&["doctor", "--json"]).stdout)?;
    let found = report.checks.iter().find(|it| it.check == "connections");
    let observes = found.is_some_and(|it| !it.is_any(&[Code::ConnectionsNotObserved]));
    anyhow::ensure!(observes == expected, "doctor reports {found:?}");
    Ok(())
}

async fn traffic() -> anyhow::Result<Vec<Row>> {
    let mut testbed = Testbed::configured(2, SETTINGS[0]).await;
    testbed.hosts[0].weft(&["network", "create", NETWORK]).done();
    knows(&testbed.hosts[1].client, NETWORK).await;
    let [client, near, far] = [(0, "client"), (0, "near"), (1, "far")]
        .map(|(host, name)| testbed.container(host, name, NETWORK));
    let path =
        |to: &Labelled| NamespacePair::new(client.namespace(), to.namespace(), to.addresses[0]);
    let (across, within) = (path(&far)?, path(&near)?);
    let paths = [("between hosts", &across), ("within a host", &within)];
    let config = testbed.path("alternating.toml").display().to_string();
    // For each setting and round, the microseconds of each path and workload.
    let mut times = [Vec::new(), Vec::new()];
    for setting in (0..ROUNDS).flat_map(|round| order(SETTINGS.len(), round)) {
        std::fs::write(&config, SETTINGS[setting])?;
        testbed.hosts[0].stop();
        testbed.hosts[0].start(&["--config", &config]);
        testbed.settled().await;
        settle(AFTER_START).await;
        ensure_observes(&testbed.hosts[0], setting == 1)?;
        let measured = cpu_time::measure(&paths).await?;
        times[setting].push(Vec::from_iter(measured.iter().map(cpu_time::Times::medians)));
    }
    let mut rows = Vec::new();
    for (path, (place, _)) in paths.iter().enumerate() {
        // Packets run no program, so their bound only allows for noise.
        for (workload, name, target) in
            [(2, "connection", 1.05), (0, "datagram", 1.02), (1, "request", 1.02)]
        {
            let [off, on] =
                times.each_ref().map(|all| Vec::from_iter(all.iter().map(|it| it[path][workload])));
            let (Some(ratio), Some(off)) = (Quartiles::of_ratios(&on, &off), Quartiles::of(off))
            else {
                anyhow::bail!("no round was measured");
            };
            let metric = format!("observed connections: CPU time of a {name} {place}");
            let row =
                Row::judged(&metric, &format!("<= {target}"), ratio.text(), ratio.median <= target);
            rows.push(row.against(format!("not observed: {} us", short(off.median))));
        }
    }
    Ok(rows)
}

/// Attaches the containers, each of which connects once to every port of a server.
async fn crowded_host(setting: &str) -> anyhow::Result<Testbed> {
    let testbed = Testbed::configured(1, setting).await;
    testbed.hosts[0].weft(&["network", "create", NETWORK, "--subnet", "10.96.0.0/20"]).done();
    let server = testbed.container(0, "server", NETWORK);
    let bind = |port| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port));
    let listeners: Result<Vec<_>, _> =
        run_in(server.namespace(), || (1..=PORTS).map(bind).collect())?;
    let (listeners, mut clients) = (listeners?, Vec::new());
    for number in 1..CONTAINERS {
        clients.push(testbed.attach(0, NETWORK, &format!("c{number}")).await.0);
    }
    settle(AFTER_START).await;
    let connect = |(port, listener): (u16, &TcpListener)| {
        TcpStream::connect(server.at(port)).and_then(|_open| listener.accept()).map(drop)
    };
    for client in &clients {
        run_in(client.namespace(), || (1..).zip(&listeners).try_for_each(connect))??;
    }
    Ok(testbed)
}

async fn idle() -> anyhow::Result<Row> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    let testbeds = [crowded_host(SETTINGS[0]).await?, crowded_host(SETTINGS[1]).await?];
    let hosts = testbeds.each_ref().map(|it| &it.hosts[0]);
    ensure_observes(hosts[0], false)?;
    ensure_observes(hosts[1], true)?;
    settle(AFTER_SETUP).await;
    let read = |host: usize| cpu_with_resolver(hosts[host].namespace.inode());
    let (start, before) = (Instant::now(), [read(0)?, read(1)?]);
    settle(IDLE).await;
    let after = [read(0)?, read(1)?];
    let [off, on] =
        [0, 1].map(|host| (after[host] - before[host]).div_duration_f64(start.elapsed()) * 100.0);
    let metric = format!("observed connections: idle CPU with {CONTAINERS} containers");
    let measured = format!("{} % of a core more", short((on - off).max(0.0)));
    let row = Row::judged(&metric, "<= 0.2 % of a core", measured, on - off <= 0.2);
    Ok(row.against(format!("not observed: {} % of a core", short(off))))
}
