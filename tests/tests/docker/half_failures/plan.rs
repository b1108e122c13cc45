//! Generates the steps of a seed. Consecutive seeds walk through the faults of both modes.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use weft_tests::failover::VICTIM;
use weft_tests::failover::engines::{Fault, HOSTS, Mode, Service};

use super::model::{self, Scope};

/// Any this many consecutive seeds include each fault of each mode twice: at a service's only
/// replica, and beside replicas that work.
const SEEDS_PER_ROUND: u64 = 29;
const REPLICAS_MAX: usize = 5;

/// Deploys a service, injects a fault at its first replica, heals it, and removes the service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Step {
    pub(super) mode: Mode,
    pub(super) fault: Fault,
    pub(super) service: Service,
    #[serde(default)]
    pub(super) is_encrypted: bool,
}

impl Step {
    pub(super) fn new(mode: Mode, fault: Fault, hosts: &[usize]) -> Self {
        let service = Service { hosts: hosts.to_vec(), is_global: false, is_sticky: false };
        Self { mode, fault, service, is_encrypted: false }
    }
}

/// The cases are ordered by mode, so that consecutive seeds can share a cluster.
fn cases() -> Vec<(Mode, Fault)> {
    let all = [Mode::Compose, Mode::Swarm].map(|mode| Fault::ALL.map(|fault| (mode, fault)));
    all.concat()
        .into_iter()
        .filter(|case| *case != (Mode::Compose, Fault::HeartbeatsLost))
        .collect()
}

pub(super) fn generate(seed: u64) -> Vec<Step> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let (mode, fault) = cases()[usize::try_from(seed % SEEDS_PER_ROUND).expect("a small number")];
    let several = random.random_range(2..=REPLICAS_MAX);
    let step = |replicas| {
        let first = match model::scope(fault) {
            Scope::Host => VICTIM,
            Scope::Container => random.random_range(0..HOSTS),
        };
        // The second replica is on another host, so a host's fault never affects all of several.
        let mut hosts = vec![first, (first + random.random_range(1..HOSTS)) % HOSTS];
        hosts.resize_with(replicas, || random.random_range(0..HOSTS));
        let is_global = mode == Mode::Swarm && replicas > 1 && random.random();
        if is_global {
            hosts = (0..HOSTS).map(|offset| (first + offset) % HOSTS).collect();
        }
        let service = Service { hosts, is_global, is_sticky: random.random() };
        Step { mode, fault, service, is_encrypted: crate::seeds::is_encrypted(seed) }
    };
    [several, 1].map(step).to_vec()
}

#[test]
fn each_round_of_seeds_has_every_fault_with_one_replica_and_with_several() {
    use std::collections::BTreeSet;

    for first in 0..100 {
        let steps = Vec::from_iter((first..first + SEEDS_PER_ROUND).flat_map(generate));
        let case = |step: &Step| (step.mode, step.fault, step.service.hosts.len() == 1);
        let all = cases().into_iter().flat_map(|(m, f)| [(m, f, false), (m, f, true)]);
        assert_eq!(BTreeSet::from_iter(steps.iter().map(case)), BTreeSet::from_iter(all));
    }
    let steps = (0..SEEDS_PER_ROUND * 2).flat_map(generate);
    let services = Vec::from_iter(steps.map(|step| step.service));
    let sizes = BTreeSet::from_iter(services.iter().map(|service| service.hosts.len()));
    assert_eq!(sizes, BTreeSet::from_iter(1..=REPLICAS_MAX));
    let kinds = services.iter().map(|service| (service.is_global, service.is_sticky));
    assert_eq!(BTreeSet::from_iter(kinds).len(), 4);
}
