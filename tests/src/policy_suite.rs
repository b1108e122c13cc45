//! Draws policies from a seed, and compares three things on every path of a [`Scene`]: real
//! clients, Weft's answers, and an independent model of the policy reference.
//!
//! The model is compared with a real client on every path. Weft's answers are then compared with
//! the model, because a client cannot observe an audit's verdict or choose a service's backend.

mod attached;
mod baseline;
mod checks;
mod control;
mod generator;
mod learning;
mod model;
mod outsider;
mod probes;
mod report;
mod scene;
mod traces;
mod traffic;

use std::cell::RefCell;
use std::collections::BTreeSet;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;

pub use attached::agrees;
pub use report::Report;
pub use scene::{Identity, Kind, PORTS, Party, PathKind, Role, Scene, Service, Via};

use crate::testbed::Host;
use model::{Model, Policy};
use probes::{Probe, Servers};
use scene::Path;

/// How many paths are checked and traced under a seed's policies.
#[derive(Clone, Copy)]
struct Sample {
    checks: usize,
    traces: usize,
}

/// A scene with running servers.
#[derive(Debug)]
pub struct Suite<'a> {
    hosts: &'a [Host],
    scene: Scene,
    servers: Servers,
    paths: Vec<Path>,
}

impl<'a> Suite<'a> {
    /// Starts the servers, and finds the paths that work without a policy. `hosts` are the nodes.
    ///
    /// # Panics
    /// A path that `must_work` selects does not work.
    pub async fn start(
        hosts: &'a [Host],
        scene: Scene,
        must_work: impl Fn(PathKind) -> bool,
    ) -> Self {
        let servers = Servers::start(&scene);
        let paths = baseline::working_paths(&scene, &servers, must_work).await;
        // Paths that work in only one direction leave half-open connections, which would be flows.
        servers.stop().await;
        let servers = Servers::start(&scene);
        eprintln!("network {} has {} paths between:", scene.network, paths.len());
        for party in &scene.parties {
            let Party { name, kind, host, addresses, service, env, mapped_port, .. } = party;
            let (host, more) = (&hosts[*host].name, json!([service, env, mapped_port]));
            let addresses: Vec<_> = addresses.iter().map(|it| it.0).collect();
            eprintln!("  {name}: {kind:?} at {host} {addresses:?} {more} {:?}", party.identity);
        }
        Self { hosts, scene, servers, paths }
    }

    /// The kinds of the paths that each seed tries.
    pub fn kinds(&self) -> BTreeSet<PathKind> {
        self.paths.iter().map(|path| self.scene.kind_of(path)).collect()
    }

    /// Stops the servers.
    pub async fn stop(self) {
        self.servers.stop().await;
    }

    fn round<'r>(&'r self, seed: u64, report: &'r Report) -> (Round<'r>, ChaCha8Rng) {
        let Self { hosts, scene, servers, paths } = self;
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let policies = generator::policies(&mut rng, scene);
        let (node, log) = (rng.random_range(0..hosts.len()), RefCell::default());
        (Round { hosts, scene, servers, paths, report, seed, policies, node, log }, rng)
    }

    /// Applies a seed's policies, and compares connections, flows, checks and tests.
    pub async fn enforce(&self, seed: u64, report: &Report) {
        let (round, mut rng) = self.round(seed, report);
        round.compare_enforcement(&mut rng, Sample { checks: 6, traces: 0 }).await;
        round.finish(Vec::new()).await;
    }

    /// Like [`Suite::enforce`], but starts from an audit and a learned policy with open
    /// connections. It also compares a dry run and some traces.
    pub async fn run(&self, seed: u64, report: &Report) {
        let (round, mut rng) = self.round(seed, report);
        self.compare_senders(seed, report).await;
        round.close_connections().await;
        let mut open = round.compare_learning(&mut rng).await.unwrap_or_default();
        let first = &round.policies[..1];
        round.compare_dry_run(&first[0], &open).await;
        open.retain(Probe::has_succeeded);
        if round.apply(&first[0]).await.is_some() {
            round.compare_revocation(&Model::new(&self.scene, first), &open).await;
            round.compare_enforcement(&mut rng, Sample { checks: 30, traces: 3 }).await;
        }
        round.finish(open).await;
    }
}

/// The run of one seed. A method returns `None` after it has reported a failed request.
struct Round<'a> {
    hosts: &'a [Host],
    scene: &'a Scene,
    servers: &'a Servers,
    paths: &'a [Path],
    report: &'a Report,
    seed: u64,
    policies: Vec<Policy>,
    /// The node that receives most requests.
    node: usize,
    /// What is printed if the seed fails.
    log: RefCell<Vec<String>>,
}

impl<'a> Round<'a> {
    async fn compare_enforcement(&self, rng: &mut ChaCha8Rng, sample: Sample) -> Option<()> {
        for policy in &self.policies {
            self.apply(policy).await?;
        }
        let (model, before) = (Model::new(self.scene, &self.policies), self.flows().await?);
        let probes = self.connect(&model, &Vec::from_iter(self.paths)).await;
        self.compare_flows(&model, &probes, &before).await;
        self.compare_checks(rng, &model, sample.checks).await;
        self.find_leaks(&model, &probes);
        drop(probes);
        self.compare_traces(rng, &model, sample.traces).await;
        Some(())
    }

    /// Closes the `open` connections last, because a policy could drop their resets.
    async fn finish(&self, open: Vec<Probe<'_>>) {
        self.remove_policies().await;
        drop(open);
        self.close_connections().await;
        self.report.count("seeds", 1);
        if self.report.has_failed(self.seed) {
            let (policies, log) = (json!(self.policies), self.log.borrow().join("\n  "));
            eprintln!("seed {} failed with the policies {policies}\n  {log}", self.seed);
        }
    }

    /// The paths whose client a command can name.
    fn nameable_paths(&self) -> impl Iterator<Item = &'a Path> + use<'a> {
        let parties = &self.scene.parties;
        self.paths.iter().filter(move |path| parties[path.client].kind != Kind::Bridge)
    }

    fn note(&self, kind: &'static str, class: &str, detail: &str) {
        self.report.add(self.seed, kind, class.to_owned(), detail);
    }

    fn disagree(&self, kind: &'static str, path: &Path, detail: &str) {
        let PathKind { client, server, via, .. } = self.scene.kind_of(path);
        let class = format!("{via:?} from {client:?} to {server:?}");
        self.note(kind, &class, &format!("{}: {detail}", self.scene.describe(path)));
    }
}
