//! Networks, containers and steps, generated from a seed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Aliases that containers share, within a network and across networks.
pub(super) const ALIASES: [&str; 2] = ["db", "web"];
/// The index of the network in which many containers (replicas) share one DNS name. All scenarios
/// reuse that network, because starting the replicas is slow.
pub(super) const REPLICA_NETWORK: usize = 3;
const CONTAINERS: usize = 4;
const STEPS: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NetworkKind {
    EngineGateway,
    WeftGateway,
    Internal,
    /// A bridge network of the first engine, beside Weft's networks.
    LocalBridge,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resolver {
    Glibc,
    Musl,
    Busybox,
}

#[derive(Debug, Clone)]
pub(super) struct Container {
    pub(super) engine: usize,
    pub(super) resolver: Resolver,
    /// The container's alias in each of its networks.
    pub(super) networks: BTreeMap<usize, &'static str>,
    /// The network passed to `docker create`. No step disconnects it.
    pub(super) primary_network: usize,
    pub(super) published_port: Option<u16>,
    pub(super) is_paused: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Restart,
    /// Removes the container and creates an identical one.
    Replace,
    Pause,
    Unpause,
    Connect(usize, &'static str),
    Disconnect(usize),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Step {
    pub(super) container: usize,
    pub(super) action: Action,
}

/// The state between two steps.
#[derive(Debug, Clone)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    /// Whether the Weft networks are encrypted, except the replicas' network.
    pub(super) is_encrypted: bool,
    pub(super) networks: Vec<NetworkKind>,
    pub(super) containers: Vec<Container>,
    /// The networks in which a container has given up its address.
    pub(super) vacated: BTreeSet<usize>,
}

impl Scenario {
    pub(super) fn generate(seed: u64) -> (Self, Vec<Step>) {
        use NetworkKind::{EngineGateway, Internal, LocalBridge, WeftGateway};
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let mut networks = vec![
            pick(rng, &[EngineGateway, WeftGateway]),
            pick(rng, &[EngineGateway, WeftGateway, Internal]),
            pick(rng, &[WeftGateway, Internal, LocalBridge]),
        ];
        // Vary which kind of network gets which name, because the order of the names decides which
        // network answers a DNS query first.
        networks.rotate_left(rng.random_range(0..REPLICA_NETWORK));
        if rng.random_ratio(1, 4) {
            networks.push(Internal);
        }
        let is_encrypted = crate::seeds::is_encrypted(seed);
        let mut scenario =
            Self { seed, is_encrypted, networks, containers: Vec::new(), vacated: BTreeSet::new() };
        for index in 0..CONTAINERS {
            scenario.containers.push(scenario.random_container(index, rng));
        }
        let mut state = scenario.clone();
        let steps = (0..STEPS).map(|_| {
            let step = state.random_step(rng);
            state.apply(step);
            step
        });
        (scenario, steps.collect())
    }

    fn networks_of_engine(&self, engine: usize) -> Vec<usize> {
        let exists =
            |index: &usize| engine == 0 || self.networks[*index] != NetworkKind::LocalBridge;
        (0..self.networks.len()).filter(exists).collect()
    }

    fn random_container(&self, index: usize, rng: &mut ChaCha8Rng) -> Container {
        let engine = index % 2;
        let available = self.networks_of_engine(engine);
        let primary_network = pick(rng, &available);
        let mut networks = BTreeMap::new();
        for network in available {
            if network == primary_network || rng.random_ratio(2, 5) {
                networks.insert(network, pick(rng, &ALIASES));
            }
        }
        let port = 20_000 + self.seed % 1000 * 10 + index as u64;
        Container {
            engine,
            resolver: pick(rng, &[Resolver::Glibc, Resolver::Musl, Resolver::Busybox]),
            networks,
            primary_network,
            published_port: u16::try_from(port).ok().filter(|_| rng.random_ratio(1, 2)),
            is_paused: false,
        }
    }

    fn random_step(&self, rng: &mut ChaCha8Rng) -> Step {
        if let Some(container) = self.containers.iter().position(|one| one.is_paused) {
            return Step { container, action: Action::Unpause };
        }
        let index = rng.random_range(0..CONTAINERS);
        let container = &self.containers[index];
        let mut actions = vec![Action::Restart, Action::Replace, Action::Pause];
        for network in self.networks_of_engine(container.engine) {
            if !container.networks.contains_key(&network) {
                actions.extend(ALIASES.map(|alias| Action::Connect(network, alias)));
            } else if network != container.primary_network {
                actions.extend([Action::Disconnect(network); 2]);
            }
        }
        Step { container: index, action: pick(rng, &actions) }
    }

    pub(super) fn apply(&mut self, step: Step) {
        let container = &mut self.containers[step.container];
        match step.action {
            Action::Restart | Action::Replace => {}
            Action::Pause | Action::Unpause => container.is_paused = step.action == Action::Pause,
            Action::Connect(network, alias) => _ = container.networks.insert(network, alias),
            Action::Disconnect(network) => {
                container.networks.remove(&network);
                self.vacated.insert(network);
            }
        }
    }

    pub(super) fn has_replicas(&self) -> bool {
        self.networks.len() > REPLICA_NETWORK
    }

    pub(super) fn network_name(&self, network: usize) -> String {
        match network {
            REPLICA_NETWORK => "replicas".to_owned(),
            _ => format!("n{network}-{}", self.seed),
        }
    }

    /// Returns a network's subnet. Its third octet is the network's index.
    pub(super) fn subnet(&self, network: usize) -> String {
        let second = if network == REPLICA_NETWORK { 0 } else { 1 + self.seed % 50 };
        format!("10.{second}.{network}.0/24")
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_encrypted { "encrypted networks" } else { "networks" };
        write!(out, "seed {}: {kind} {:?}", self.seed, self.networks)?;
        let mut containers = self.containers.iter().enumerate();
        containers.try_for_each(|(index, one)| write!(out, "\n  c{index}: {one:?}"))
    }
}

fn pick<T: Copy>(rng: &mut ChaCha8Rng, choices: &[T]) -> T {
    *choices.choose(rng).expect("at least one choice")
}
