//! The simulated hosts, and the event loop.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weft_agent_client::docker_networks::DOCKER_OPTION;
use weft_api::NetworkId;
use weft_api::control::{NetworkCreate, SubnetRequest};
use weft_node::Node;
use weft_sim::nodes::Nodes;

use crate::agent::Agent;
use crate::engine::{Engine, Network};
use crate::swarm::Swarm;

/// The lines of history that a failure prints.
const HISTORY_MAX: usize = 70;
/// The longest time in which the agents do not notice a change of their `Node`, as in the daemon.
const STEP_MAX: Duration = Duration::from_millis(200);

/// A bug of an earlier version, planted in the code that stands in for the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mutation {
    /// An agent outside a cluster connects only after a plugin call. Fixed by ee04e01.
    WaitsForCall,
    /// The agent relies on a plugin call that its task starts too late to see. Fixed by 063dd9d3.
    LosesEarlyCall,
    /// Services are read on one connection, which is never opened again.
    KeepsClosedConnection,
    /// An inspection is applied after the `die` event that overtook it.
    AppliesLateInspection,
}

/// The probabilities of faults.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    pub(crate) lost_event: f64,
    pub(crate) slow: f64,
    pub(crate) failed_request: f64,
    pub(crate) failed_query: f64,
    pub(crate) lost_call: f64,
    pub(crate) unregistered: f64,
}

type Work = Box<dyn FnOnce(&mut World)>;

pub(crate) struct World {
    pub(crate) nodes: Nodes,
    pub(crate) engines: Vec<Engine>,
    pub(crate) agents: Vec<Option<Agent>>,
    pub(crate) swarm: Option<Swarm>,
    pub(crate) faults: Faults,
    pub(crate) planted: Option<Mutation>,
    /// The first violation, with the history up to it.
    pub(crate) violation: Option<String>,
    rng: ChaCha8Rng,
    queue: BTreeMap<(Instant, u64), Work>,
    serial: u64,
    /// The number of networks so far, which selects the next subnet.
    subnets: u8,
    pub(crate) history: VecDeque<String>,
}

impl World {
    /// Runs a seed. Returns the end of its history, or the report of a violation.
    pub(crate) fn simulate(seed: u64, planted: Option<Mutation>) -> Result<String, String> {
        let mut world = Self::new(seed, usize::try_from(seed % 3).expect("below 3") + 1);
        world.planted = planted;
        world.set_up(seed % 2 == 1);
        for _ in 0..world.pick(10..30) {
            world.act();
            let pause_ms = if world.chance(0.4) { world.pick(0..60) } else { world.pick(0..2000) };
            world.run(pause_ms);
        }
        world.settle();
        match &world.violation {
            Some(violation) => Err(format!("WEFT_SEEDS={seed}..{}: {violation}", seed + 1)),
            None => Ok(world.history()),
        }
    }

    pub(crate) fn new(seed: u64, hosts: usize) -> Self {
        let mut nodes = Nodes::new(seed, hosts);
        nodes.init(0);
        Self {
            nodes,
            engines: (0..hosts).map(|_| Engine::default()).collect(),
            agents: (0..hosts).map(|_| None).collect(),
            swarm: None,
            faults: Faults::default(),
            planted: None,
            violation: None,
            rng: ChaCha8Rng::seed_from_u64(!seed),
            queue: BTreeMap::new(),
            serial: 0,
            subnets: 0,
            history: VecDeque::new(),
        }
    }

    fn set_up(&mut self, has_swarm: bool) {
        let hosts = self.engines.len();
        // The last host of a Swarm may have no seeds, and must then find the managers.
        let seeded = hosts - usize::from(has_swarm && hosts > 1 && self.chance(0.5));
        (1..seeded).for_each(|host| self.nodes.join(host, &[0]));
        self.run(1000);
        self.create_docker_network("blue");
        if has_swarm {
            let managers = if self.chance(0.5) { 1 } else { seeded };
            self.create_swarm(managers);
        }
        let mut rate = |rate| if self.chance(0.5) { rate } else { 0.0 };
        self.faults = Faults {
            lost_event: rate(0.1),
            slow: rate(0.2),
            failed_request: rate(0.15),
            failed_query: rate(0.3),
            lost_call: rate(0.2),
            unregistered: rate(0.3),
        };
        for host in 0..hosts {
            self.engines[host].is_modern = self.chance(0.5);
            self.engines[host].is_activated = self.chance(0.7);
            self.engines[host].has_live_restore = !has_swarm && self.chance(0.3);
            if self.chance(0.15) {
                self.stop_engine(host);
            }
            self.after(0..1500, move |world| world.start_agent(host));
        }
        self.run(2000);
    }

    /// `weft network create --docker`.
    pub(crate) fn create_docker_network(&mut self, name: &str) {
        self.define_network(name, &[(DOCKER_OPTION, "true")]);
    }

    /// Creates a network of the cluster through host 0. The result lacks an engine's id.
    pub(crate) fn define_network(&mut self, name: &str, options: &[(&str, &str)]) -> Network {
        self.note(0, format!("network {name} is created"));
        self.subnets += 1;
        let pool = format!("10.77.{}.0/24", self.subnets).parse().expect("a subnet");
        let target = NetworkId::from_bytes(self.random_id());
        let mut request = NetworkCreate::named(name);
        request.subnets.push(SubnetRequest::of(pool));
        request.options.extend(options.iter().map(|it| (it.0.to_owned(), it.1.to_owned())));
        self.nodes.call_node(0, |node, call, now| {
            node.define_network(target, request, Vec::new(), call, now);
        });
        Network { id: String::new(), name: name.to_owned(), target, pool, is_swarms: false }
    }

    /// Runs for a span of virtual time, or until a violation.
    pub(crate) fn run(&mut self, span_ms: u64) {
        let end = self.now() + Duration::from_millis(span_ms);
        while self.violation.is_none() {
            (0..self.agents.len()).for_each(|host| self.follow_node(host));
            let now = self.now();
            let queued = self.queue.first_key_value().map(|(key, _)| key.0);
            let tasks = self.agents.iter().enumerate();
            let task = tasks.filter_map(|(host, it)| Some((it.as_ref()?.next_task()?, host))).min();
            if let Some(((_, task), host)) = task.filter(|((due, _), _)| *due <= now) {
                self.run_task(host, task);
            } else if queued.is_some_and(|due| due <= now) {
                let (_, work) = self.queue.pop_first().expect("it was just seen");
                work(self);
            } else if now < end {
                let dues = queued.into_iter().chain(task.map(|((due, _), _)| due));
                self.nodes.run(dues.fold(end.min(now + STEP_MAX), Instant::min) - now);
            } else {
                return;
            }
        }
    }

    pub(crate) const fn now(&self) -> Instant {
        self.nodes.now()
    }

    /// Returns the `Node` of a host whose agent runs as a member.
    pub(crate) fn node(&self, host: usize) -> Option<&Node> {
        let is_member = self.agents[host].as_ref().is_some_and(|agent| agent.is_member);
        is_member.then(|| self.nodes.node(host))
    }

    pub(crate) fn at(&mut self, due: Instant, work: impl FnOnce(&mut Self) + 'static) {
        let serial = self.serial();
        self.queue.insert((due, serial), Box::new(work));
    }

    pub(crate) fn after(&mut self, delay_ms: Range<u64>, work: impl FnOnce(&mut Self) + 'static) {
        let due = self.later(delay_ms);
        self.at(due, work);
    }

    pub(crate) fn later(&mut self, delay_ms: Range<u64>) -> Instant {
        self.now() + Duration::from_millis(self.pick(delay_ms))
    }

    /// Returns the range of the time that a message or a call takes.
    pub(crate) fn latency_ms(&mut self) -> Range<u64> {
        if self.chance(self.faults.slow) { 20..2500 } else { 1..15 }
    }

    pub(crate) const fn serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    pub(crate) fn random_id(&mut self) -> [u8; 16] {
        self.rng.random()
    }

    pub(crate) fn pick(&mut self, range: Range<u64>) -> u64 {
        self.rng.random_range(range)
    }

    pub(crate) fn chance(&mut self, probability: f64) -> bool {
        self.rng.random_bool(probability)
    }

    pub(crate) fn choose<T>(&mut self, mut items: Vec<T>) -> Option<T> {
        (!items.is_empty()).then(|| items.swap_remove(self.rng.random_range(0..items.len())))
    }

    pub(crate) fn note(&mut self, host: usize, text: impl AsRef<str>) {
        if self.history.len() >= HISTORY_MAX {
            self.history.pop_front();
        }
        let at = self.nodes.elapsed().as_secs_f64();
        self.history.push_back(format!("{at:>8.3} host {host}: {}", text.as_ref()));
    }

    pub(crate) fn violate(&mut self, what: &str) {
        if self.violation.is_none() {
            let at = self.nodes.elapsed().as_secs_f64();
            self.violation = Some(format!("at {at:.3}, {what}\n{}", self.history()));
        }
    }

    fn history(&self) -> String {
        Vec::from(self.history.clone()).join("\n")
    }
}
