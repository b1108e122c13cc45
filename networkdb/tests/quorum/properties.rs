//! The properties that the model checker evaluates in every state.

use std::collections::VecDeque;

use stateright::Property;
use weft_api::NodeId;
use weft_networkdb::quorum::Decision;

use crate::host::{Host, Packet, all_live, index};
use crate::model::{Cluster, State};

pub(crate) const AGREEMENT: &str = "each epoch has one decision";
pub(crate) const NO_MUTUAL_REMOVAL: &str = "no two nodes remove each other";
pub(crate) const FINALITY: &str = "a removed node never votes, decides or gets a second successor";
pub(crate) const COMPLETENESS: &str = "a node knows all removals up to its epoch";
pub(crate) const RECOVERY: &str = "any two of three voters complete an accepted proposal";
pub(crate) const PERMANENCE: &str = "three permanent voters give no vote to a disposable node";
/// Guards against a scenario that is safe only because nothing happens.
pub(crate) const PROGRESS: &str = "the expected number of decisions is reachable";

pub(crate) fn all() -> Vec<Property<Cluster>> {
    vec![
        Property::always(AGREEMENT, |cluster, state| {
            all_pairs(cluster, state, |a, b| a.epoch != b.epoch || std::ptr::eq(a, b))
        }),
        Property::always(NO_MUTUAL_REMOVAL, |cluster, state| {
            let removes = |a: &Decision, b: &Decision| a.removed().any(|node| node == b.author);
            all_pairs(cluster, state, |a, b| !(removes(a, b) && removes(b, a)))
        }),
        Property::always(FINALITY, |cluster, state| all_pairs(cluster, state, is_final)),
        Property::always(PERMANENCE, |cluster: &Cluster, state| {
            let is_disposable = |node: &NodeId| cluster.scenario.disposable.contains(&index(*node));
            let lasts = |one: &Decision| !one.voters.iter().any(is_disposable);
            all_pairs(cluster, state, |a, b| {
                a.epoch > b.epoch || a.voters.len() < 3 || !lasts(a) || lasts(b)
            })
        }),
        Property::always(COMPLETENESS, knows_removals),
        Property::always(RECOVERY, |cluster: &Cluster, state| {
            !cluster.scenario.checks_recovery || (0..3).all(|dead| recovers(cluster, state, dead))
        }),
        Property::sometimes(PROGRESS, |cluster: &Cluster, state: &State| {
            state.decisions.len() >= cluster.scenario.epochs
        }),
    ]
}

fn all_pairs(of: &Cluster, state: &State, holds: impl Fn(&Decision, &Decision) -> bool) -> bool {
    let all = of.transitions.lock().unwrap();
    let decisions = || state.decisions.iter().map(|one| &all.decisions.values[*one]);
    decisions().all(|a| decisions().all(|b| holds(a, b)))
}

fn is_final(removal: &Decision, other: &Decision) -> bool {
    removal.removed().filter(|_| removal.epoch <= other.epoch).all(|node| {
        let is_repeated = removal.epoch < other.epoch && other.removed().any(|one| one == node);
        other.author != node && !other.voters.contains(&node) && !is_repeated
    })
}

fn knows_removals(cluster: &Cluster, state: &State) -> bool {
    let all = cluster.transitions.lock().unwrap();
    state.hosts.iter().map(|host| all.hosts.values[*host].quorum.history()).all(|history| {
        let decisions = state.decisions.iter().map(|one| &all.decisions.values[*one]);
        let past = decisions.filter(|decision| decision.epoch <= history.epoch());
        past.flat_map(Decision::removed).all(|node| history.successor(node).is_some())
    })
}

/// Stops one host and loses all packets. The others must then agree, if they are still a majority.
fn recovers(cluster: &Cluster, state: &State, dead: usize) -> bool {
    let all = cluster.transitions.lock().unwrap();
    let mut hosts: Vec<Host> = state.hosts.iter().map(|n| all.hosts.values[*n].clone()).collect();
    let (members, [a, b]) = (all_live(0..3), [(dead + 1) % 3, (dead + 2) % 3]);
    // A node's first attempt may only reveal a greater ballot.
    for (node, peer) in [(a, b), (b, a), (a, b), (b, a)] {
        let peer = hosts[peer].id;
        hosts[node].quorum.announce(peer);
        hosts[node].quorum.resume(&members);
        let mut packets = VecDeque::from(hosts[node].commit().0);
        while let Some(Packet { from, to, message }) = packets.pop_front() {
            if index(to) != dead {
                hosts[index(to)].quorum.handle_message(from, message, &members);
                packets.extend(hosts[index(to)].commit().0);
            }
        }
    }
    let (a, b) = (&hosts[a].quorum, &hosts[b].quorum);
    let voters = a.history().voters().unwrap();
    let is_minority = voters.len() < 3 && voters.contains(&hosts[dead].id);
    a.history() == b.history() && (is_minority || !(a.is_undecided() || b.is_undecided()))
}
