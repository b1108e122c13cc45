//! Compares real connections, and the flows that they leave, with the model.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use simple_dns::TYPE;
use tokio::time::sleep;
use weft_datapath::kernel::namespace::run_in;

use super::Round;
use super::control::Counts;
use super::model::Model;
use super::probes::Probe;
use super::scene::{Kind, PORTS, Path};
use crate::testbed::{PATIENCE, eventually, lookup};

const POLL_INTERVAL: Duration = Duration::from_millis(25);
const BLOCKED: &str = "an allowed connection fails";
const UNLISTED: &str = "`flows` omits a connection";

/// Waits until all probes have succeeded, and returns those that have not by the timeout.
async fn failures<'p, 'a>(mut probes: Vec<&'p Probe<'a>>, timeout: Duration) -> Vec<&'p Probe<'a>> {
    let deadline = Instant::now() + timeout;
    while !probes.is_empty() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        probes.retain(|probe| !probe.has_succeeded());
    }
    probes
}

impl<'a> Round<'a> {
    /// Returns growing timeouts. They are short once the run has failed in this way.
    fn timeouts(&self, kind: &str) -> impl Iterator<Item = Duration> + use<> {
        let attempts = if self.report.has(kind) { 2 } else { 5 };
        (0..attempts).map(|attempt: u32| Duration::from_millis(500 << attempt))
    }

    /// Connects on all paths, and retries those that must work.
    pub(super) async fn connect(&self, model: &Model<'_>, paths: &[&'a Path]) -> Vec<Probe<'a>> {
        let (mut all, mut open) = (Vec::new(), paths.to_vec());
        for timeout in self.timeouts(BLOCKED) {
            let probes = self.servers.probe(self.scene, &open);
            assert_eq!(probes.len(), open.len(), "seed {}: a client has lost a route", self.seed);
            let allowed = probes.iter().filter(|probe| model.always_passes(probe.path));
            open = failures(allowed.collect(), timeout).await.iter().map(|it| it.path).collect();
            self.report.count("retried connections", open.len());
            all.extend(probes);
        }
        for path in open {
            self.disagree(BLOCKED, path, &format!("the server saw {:?}", path.seen.values()));
        }
        all
    }

    /// Reports denied requests that have arrived. Call it last before the policies change.
    pub(super) fn find_leaks(&self, model: &Model<'_>, probes: &[Probe<'_>]) {
        for probe in probes {
            let arrival = probe.arrival();
            let counter = if arrival.is_some() { "delivered requests" } else { "dropped requests" };
            self.report.count(counter, 1);
            if let Some(arrival) = arrival.filter(|it| !model.passes(probe.path, it.server)) {
                self.disagree("a denied connection passes", probe.path, &format!("{arrival:?}"));
            }
        }
    }

    /// Checks that exactly the allowed ones of the connections that were open before a change
    /// continue.
    pub(super) async fn compare_revocation(&self, model: &Model<'_>, open: &[Probe<'a>]) {
        const CUT: &str = "an allowed open connection stops";
        let again: Vec<_> = open.iter().map(Probe::repeat).collect();
        let allowed = again.iter().filter(|probe| model.always_passes(probe.path));
        for probe in failures(allowed.collect(), self.timeouts(CUT).sum()).await {
            self.disagree(CUT, probe.path, &format!("{:?}", probe.arrival()));
        }
        sleep(POLL_INTERVAL).await;
        for probe in &again {
            if probe.arrival().is_some_and(|it| !model.passes(probe.path, it.server)) {
                self.disagree("a revoked connection continues", probe.path, "");
            }
        }
    }

    /// Checks that the flows whose counts have grown are exactly those of the probes.
    pub(super) async fn compare_flows(
        &self,
        model: &Model<'_>,
        probes: &[Probe<'_>],
        before: &Counts,
    ) -> Option<()> {
        let (mut possible, mut required) = (BTreeSet::new(), BTreeMap::new());
        for probe in probes {
            let (path, reached) = (probe.path, probe.arrival().map(|it| it.server));
            let all: Vec<_> = path.servers.iter().map(|it| model.flows(path, *it)).collect();
            for (server, flows) in path.servers.iter().zip(&all) {
                for flow in flows {
                    let is_sure =
                        reached == Some(*server) || all.iter().all(|it| it.contains(flow));
                    if flow.is_required && is_sure {
                        required.insert((flow.key.clone(), flow.verdict), path);
                    } else {
                        possible.insert((flow.key.clone(), flow.verdict));
                    }
                }
            }
        }
        let mut listed = Counts::new();
        for timeout in self.timeouts(UNLISTED) {
            listed = self.flows().await?;
            listed.retain(|flow, count| before.get(flow) != Some(&*count));
            if required.keys().all(|flow| listed.contains_key(flow)) {
                break;
            }
            sleep(timeout).await;
        }
        self.report.count("flows", listed.len());
        for (flow, path) in required.iter().filter(|(flow, _)| !listed.contains_key(*flow)) {
            self.disagree(UNLISTED, path, &format!("{flow:?}"));
        }
        for flow in
            listed.keys().filter(|it| !possible.contains(*it) && !required.contains_key(*it))
        {
            let kind = "`flows` lists what did not happen";
            self.note(kind, &flow.0[..2].join(" to "), &format!("{flow:?}"));
        }
        Some(())
    }

    /// Checks that a path's name resolves to its address, which needs no rule.
    pub(super) fn compare_name(&self, path: &Path) {
        let Some(name) = &path.name else { return };
        let namespace = &self.scene.parties[path.client].namespace;
        let client = lookup::Client::inside(namespace, lookup::SERVER, None).expect("a socket");
        let kind = if path.to.is_ipv6() { TYPE::AAAA } else { TYPE::A };
        let answer = client.ask_for(name, kind, PATIENCE).ok().flatten();
        if answer.as_ref().is_none_or(|answer| answer.addresses != [path.to.ip()]) {
            self.disagree("a name does not resolve", path, &format!("{answer:?}"));
        }
    }

    /// Waits until Docker's proxies have no connection to a server. A proxy keeps retrying a denied
    /// connection after its client has gone, which the next seed would learn.
    pub(super) async fn close_connections(&self) {
        let port = format!(":{:04X}", PORTS[0]);
        let is_open = |line: &str| {
            let fields: Vec<_> = line.split_whitespace().take(4).collect();
            // State 6 is TIME_WAIT.
            fields[2].ends_with(&port) && fields[3] != "06"
        };
        for host in self.scene.parties.iter().filter(|party| party.kind == Kind::Host) {
            eventually("all connections are closed", async || {
                self.servers.reset();
                let read = || std::fs::read_to_string("/proc/thread-self/net/tcp");
                let table = run_in(&host.namespace, read).expect("the namespace").expect("a table");
                (!table.lines().any(is_open)).then_some(())
            })
            .await;
        }
    }
}
