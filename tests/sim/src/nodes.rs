//! Simulates a cluster of complete nodes on one thread, in virtual time.
//!
//! Each host runs the agent's production [`Node`] (networkdb and ipam) and the overlay's planner on
//! a fake kernel. The module `calls` simulates the agent's clients, and `driver` the network
//! driver. All randomness comes from one seed.

mod action;
mod allocations;
mod calls;
mod check;
mod clock;
mod crash;
mod data_path;
mod diagram;
mod disk;
mod driver;
mod embedding;
mod encryption;
mod eviction;
mod fault;
mod frames;
mod host;
mod invariant;
mod ledger;
mod mend;
mod model;
mod mutation;
mod policy;
mod probes;
mod proposal;
mod removal;
mod restarts;
pub mod schedule;
mod step;
mod swarm;
pub mod sweep;
mod tally;
mod trace;
mod wire;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weft_api::ClusterId;
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::{MemberState, StreamInput};
use weft_node::Node;
use weft_node::encryption::Task;
use weft_node::endpoints::{Operation, OperationId};

use crate::cluster::Network;
use crate::cluster::network::Connections;

pub use crash::Crash;
pub use invariant::{Failure, Invariant, Violation};
pub use mutation::Mutation;
pub use probes::Probers;
pub use tally::Tally;

use diagram::{Diagram, Kind};
use host::{Host, Process};
use invariant::Check;
use ledger::Ledger;
use mutation::Planted;
use trace::Trace;

/// Lines of history that a failure prints.
const HISTORY_MAX: usize = 60;

/// A scheduled event. `generation` counts the starts of a host's agent, and identifies the agent
/// process that a stream or timer belongs to.
#[derive(Debug)]
enum Event {
    Datagram { to: usize, from: SocketAddr, bytes: Vec<u8> },
    Stream { to: usize, generation: u64, input: StreamInput },
    Wake { host: usize },
    Reconcile { host: usize, generation: u64 },
    TablesSettled { host: usize, generation: u64 },
    Flap { host: usize, left: u32 },
    Operation { host: usize, generation: u64, id: OperationId, work: Box<Operation> },
    Encryption { host: usize, generation: u64, task: Option<Box<Task>> },
}

/// The simulated hosts, network and clock.
pub struct Nodes {
    seed: u64,
    start: Instant,
    now: Instant,
    events: SortedMap<(Instant, u64), Event>,
    serial: u64,
    hosts: Vec<Host>,
    /// The network's settings, which may be changed at any time.
    pub network: Network,
    connections: Connections,
    rng: ChaCha8Rng,
    cluster: ClusterId,
    ledger: Ledger,
    /// `Some` while hosts that an eviction has excluded may run.
    aftermath: Option<eviction::Aftermath>,
    /// `Some` once `weft network encrypt` has run: the scopes of its successes.
    encrypted: Option<Vec<weft_node::encryption::Scope>>,
    trace: Trace,
    history: VecDeque<String>,
    diagram: Diagram,
    planted: Planted,
    /// What each host must keep while agents restart. It is empty at other times.
    baselines: SortedMap<usize, restarts::Baseline>,
    /// Flapping hosts that are currently disconnected.
    off: SortedSet<usize>,
    /// The sides of the current partition.
    sides: Vec<Vec<usize>>,
    /// Maximum clock drift, in parts per million.
    drift_ppm: u32,
    /// Whether driver operations are sometimes slow or fail.
    pub odd_drivers: bool,
    /// Whether engines repeat some calls and omit others.
    pub odd_engines: bool,
    /// Whether containers exit while the agent is down.
    pub vanishing: bool,
    /// Whether `weft init` enables the quorum. If not, the cluster behaves like an upgraded one.
    pub starts_with_quorum: bool,
    /// The `forget_after_seconds` of the agents that start from now on.
    pub forget_after_seconds: Option<u32>,
    /// Hosts whose agents do not update their tunnel record when they start.
    pub stale_records: SortedSet<usize>,
    /// Hosts whose boot nonces are entirely random, like those of a program that uses the library.
    pub unmarked: SortedSet<usize>,
    /// A lower limit on cluster-wide records.
    records_max: Option<usize>,
    /// The VNIs that `weft init` gives the cluster.
    vnis: std::ops::RangeInclusive<u32>,
    /// Whether the caller catches invariant violations and reports them itself. Otherwise, a
    /// violation panics with the full report.
    is_watched: bool,
}

impl Nodes {
    /// Creates hosts that are not in a cluster.
    pub fn new(seed: u64, hosts: usize) -> Self {
        let start = Instant::now();
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut cluster = [0; 16];
        rng.fill_bytes(&mut cluster);
        Self {
            seed,
            start,
            now: start,
            events: SortedMap::new(),
            serial: 0,
            hosts: (0..hosts).map(Host::new).collect(),
            network: Network::default(),
            connections: Connections::default(),
            rng,
            cluster: ClusterId::from_bytes(cluster),
            ledger: Ledger::default(),
            aftermath: None,
            encrypted: None,
            trace: Trace::default(),
            history: VecDeque::new(),
            diagram: Diagram::default(),
            planted: Planted::default(),
            baselines: SortedMap::new(),
            off: SortedSet::new(),
            sides: Vec::new(),
            drift_ppm: 0,
            odd_drivers: false,
            odd_engines: false,
            vanishing: false,
            starts_with_quorum: true,
            forget_after_seconds: None,
            stale_records: SortedSet::new(),
            unmarked: SortedSet::new(),
            records_max: None,
            vnis: Self::pools().vnis,
            is_watched: false,
        }
    }

    /// Creates hosts that have joined a cluster through host 0, and runs until they have converged.
    pub fn formed(seed: u64, hosts: usize) -> Self {
        let mut nodes = Self::new(seed, hosts);
        nodes.init(0);
        for host in 1..hosts {
            nodes.join(host, &[0]);
        }
        nodes.quiet(Duration::from_secs(30));
        nodes
    }

    /// Returns the number of hosts, including non-members.
    pub fn len(&self) -> usize {
        self.hosts.len()
    }

    /// Returns whether there are no hosts.
    pub fn is_empty(&self) -> bool {
        self.hosts.is_empty()
    }

    /// Returns the `Node` state machine of a host that is a running cluster member.
    pub fn node(&self, host: usize) -> &Node {
        &self.process(host).node
    }

    /// Returns the hosts that are cluster members and have a running agent.
    pub fn members(&self) -> impl Iterator<Item = usize> {
        let joined = |host: &&Host| host.process.is_some() && host.is_joined();
        self.hosts.iter().filter(joined).map(|host| host.index)
    }

    /// Returns whether a host's agent is running, as a member or while joining.
    pub fn runs(&self, host: usize) -> bool {
        self.hosts[host].process.is_some()
    }

    /// Returns whether a host is a member whose agent has crashed.
    pub fn is_down(&self, host: usize) -> bool {
        self.hosts[host].process.is_none() && self.hosts[host].is_joined()
    }

    /// Enables a deliberate bug, to test that an invariant check detects the bug.
    pub fn plant(&mut self, mutation: Mutation) {
        self.planted.mutation = Some(mutation);
    }

    /// Returns the number of members that a host considers failed.
    pub fn failed_in(&self, host: usize) -> usize {
        let members = self.node(host).db().members();
        members.filter(|member| member.state == MemberState::Failed).count()
    }

    /// Returns the counters.
    pub fn tally(&self) -> Tally {
        self.ledger.tally
    }

    /// Returns a digest of all bytes that the nodes have output so far, and of the output times.
    pub fn trace(&self) -> u64 {
        self.trace.digest()
    }

    /// Returns the virtual time since the start.
    pub fn elapsed(&self) -> Duration {
        self.now - self.start
    }

    /// Runs for a span of virtual time.
    pub fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while self.step(end) {}
        self.now = end;
    }

    /// Runs until a condition holds, checking it every 50 ms. Returns the time taken.
    ///
    /// # Panics
    /// If the condition does not hold within `timeout`.
    pub fn until(
        &mut self,
        timeout: Duration,
        what: &str,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> Duration {
        let begin = self.now;
        while !holds(self) {
            if self.now - begin >= timeout {
                let what = format!("not within {timeout:?}: {what}");
                self.fail(Invariant::NodesEqualModel, what);
            }
            self.run(Duration::from_millis(50));
        }
        self.now - begin
    }

    /// Runs until the cluster has converged. Returns the time taken.
    ///
    /// # Panics
    /// If the cluster has not converged within `timeout`.
    pub fn quiet(&mut self, timeout: Duration) -> Duration {
        let begin = self.now;
        while let Some(discord) = self.discord() {
            if self.now - begin >= timeout {
                let what = format!("not converged after {timeout:?}: {}", discord.what);
                self.fail(discord.invariant, what);
            }
            self.run(Duration::from_millis(200));
        }
        self.now - begin
    }

    fn process(&self, host: usize) -> &Process {
        self.hosts[host].process.as_ref().expect("the host runs")
    }

    fn process_mut(&mut self, host: usize) -> &mut Process {
        self.hosts[host].process.as_mut().expect("the host runs")
    }

    /// The time on a host's own clock.
    fn local(&self, host: usize) -> Instant {
        self.hosts[host].clock.shows(self.start, self.now)
    }

    fn note(&mut self, line: impl Into<String>) {
        self.record_history(None, line.into());
    }

    fn note_on(&mut self, host: usize, line: impl Into<String>) {
        self.record_history(Some(host), line.into());
    }

    fn record_history(&mut self, host: Option<usize>, text: String) {
        if self.history.len() >= HISTORY_MAX {
            self.history.pop_front();
        }
        let at = self.elapsed();
        let on = host.map(|host| format!("host {host}: ")).unwrap_or_default();
        self.history.push_back(format!("{:>9.3} {on}{text}", at.as_secs_f64()));
        self.diagram.add(at, Kind::Note { host, text });
    }

    /// Aborts the run if the check failed.
    fn hold(&self, check: Check) {
        if let Err(Violation { invariant, what }) = check {
            self.fail(invariant, what);
        }
    }

    /// Aborts the run with an invariant violation.
    fn fail(&self, invariant: Invariant, what: String) -> ! {
        let violation = Violation::new(invariant, what);
        if self.is_watched {
            std::panic::resume_unwind(Box::new(violation));
        }
        panic!("{}", self.failure(violation));
    }

    /// Builds the failure report for a violation.
    fn failure(&self, violation: Violation) -> Failure {
        let hosts = 0..self.hosts.len();
        let named = hosts.filter(|host| {
            let words = format!("host {host}");
            violation.what.match_indices(&words).any(|(at, _)| {
                let next = violation.what[at + words.len()..].chars().next();
                !next.is_some_and(|c| c.is_ascii_digit())
            })
        });
        let diagram = self.diagram.draw(&named.collect());
        let history = self.history.iter().cloned().collect();
        Failure { seed: self.seed, violation, history, diagram }
    }
}
