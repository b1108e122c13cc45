//! Generates the sequence of host changes (steps) for a random seed, and defines which traffic each
//! step may interrupt.

use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

use super::cluster::{ENGINE_HOST, HOSTS};
use super::traffic::{Flow, Probe};

/// The number of consecutive seeds that together cover every kind of step: 0..3, 3..6 and so on.
const SEEDS_PER_ROUND: u64 = 3;

/// A change to the hosts, applied under traffic. Hosts are numbered from 0.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Step {
    /// Sets the MTU of all uplinks to this value, or back to 1500 if they already have this MTU.
    Mtu(u32),
    /// A host gets a new address while its agent runs.
    Address(usize),
    /// All hosts get new addresses while their agents are stopped.
    AllAddresses,
    /// A copy of a running host's disk starts at another address.
    CloneDisk(usize),
    /// An empty machine with the same name and address replaces a host.
    Reinstall(usize),
    /// A host moves behind one-to-one NAT.
    Nat(usize),
    ReloadFirewall(usize),
    FlushWithoutAgent(usize),
    KillAgent(usize),
}

impl Step {
    pub(super) fn may_interrupt(self, flow: &Flow) -> bool {
        let hosts = [flow.from.host(), flow.to.host()];
        let leaves = |host| hosts[0] != hosts[1] && hosts.contains(&Some(host));
        match self {
            Self::Mtu(_) => flow.probe == Probe::Fragmented,
            Self::Address(host) | Self::Nat(host) => leaves(host),
            Self::AllAddresses => hosts[0] != hosts[1],
            Self::Reinstall(host) => hosts.contains(&Some(host)),
            // While the firewall rules are missing, the host may drop its endpoints' traffic to the
            // LAN.
            Self::ReloadFirewall(host) | Self::FlushWithoutAgent(host) => {
                hosts == [Some(host), None]
            }
            Self::CloneDisk(_) | Self::KillAgent(_) => false,
        }
    }
}

/// Returns the steps for a seed. A shuffled list with one step of every kind is split among
/// `SEEDS_PER_ROUND` consecutive seeds. Each seed also gets one extra step of a random kind.
pub(super) fn generate(seed: u64) -> Vec<Step> {
    let round = one_of_each(seed / SEEDS_PER_ROUND).into_iter().zip(0..);
    let share = round.filter(|(_, index)| index % SEEDS_PER_ROUND == seed % SEEDS_PER_ROUND);
    share.map(|(step, _)| step).chain(one_of_each(!seed).pop()).collect()
}

fn one_of_each(seed: u64) -> Vec<Step> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut steps = vec![
        Step::Mtu([1360, 1400][rng.random_range(0..2)]),
        Step::Address(rng.random_range(0..HOSTS)),
        Step::AllAddresses,
        Step::CloneDisk(rng.random_range(0..HOSTS)),
        Step::Reinstall(rng.random_range(ENGINE_HOST + 1..HOSTS)),
        Step::Nat(rng.random_range(0..HOSTS)),
        Step::ReloadFirewall(rng.random_range(0..HOSTS)),
        Step::FlushWithoutAgent(rng.random_range(0..HOSTS)),
        Step::KillAgent(rng.random_range(0..HOSTS)),
    ];
    steps.shuffle(&mut rng);
    steps
}
