//! Makes some nodes of a converged cluster disposable, and destroys all of them at once.

use std::time::Duration;

use rand::RngExt;
use rand::seq::{IteratorRandom, SliceRandom};
use rand_chacha::ChaCha8Rng;
use weft_api::NodeId;

use super::{CONVERGENCE_TIMEOUT, Knobs};
use crate::nodes::invariant::{Invariant, ensure};
use crate::nodes::{Crash, Mutation, Nodes};

const PERMANENT_MIN: usize = 3;
/// The time that the voters have to follow a change of the members.
const VOTING_TIME: Duration = Duration::from_secs(10);
/// How long the network loses packets after the failure.
const LOSS_TIME: Duration = Duration::from_secs(20);

pub(super) fn run(nodes: &mut Nodes, rng: &mut ChaCha8Rng, knobs: &Knobs) {
    let mut permanent: Vec<usize> = nodes.members().collect();
    if permanent.len() < PERMANENT_MIN || nodes.len() == PERMANENT_MIN {
        return;
    }
    permanent.shuffle(rng);
    let most = permanent.len().min(nodes.len() - 1).min(5);
    permanent.truncate(rng.random_range(PERMANENT_MIN..=most));
    let disposable: Vec<usize> = (0..nodes.len()).filter(|one| !permanent.contains(one)).collect();
    nodes.enable_quorum(permanent[0]);
    nodes.run(VOTING_TIME);
    if nodes.planted.is(Mutation::HidesUpgrade) {
        nodes.stale_records.insert(permanent[0]);
        restart(nodes, permanent[0]);
    }
    nodes.forget_after_seconds = Some(rng.random_range(10..20));
    for &host in &disposable {
        if nodes.runs(host) { restart(nodes, host) } else { nodes.join(host, &permanent) }
    }
    nodes.quiet(CONVERGENCE_TIMEOUT);
    for &host in &disposable {
        if let Some(network) = nodes.node(host).db().definitions().map(|one| one.id).choose(rng) {
            nodes.attach(host, network);
        }
    }
    nodes.run(VOTING_TIME);
    // A frozen network refuses the endpoint, and the engine's reservation then has to expire.
    nodes.remove_unused_endpoints();
    nodes.quiet(CONVERGENCE_TIMEOUT);

    nodes.ledger.tally.group_failures += 1;
    let dead: Vec<NodeId> = disposable.iter().map(|host| nodes.node(*host).id()).collect();
    disposable.iter().for_each(|host| nodes.destroy(*host));
    // The voters can spare one permanent node as well.
    let absent = permanent.pop_if(|_| rng.random_bool(0.3));
    absent.into_iter().for_each(|host| nodes.crash(host, Crash::Now));
    nodes.network.loss = knobs.loss;
    nodes.run(LOSS_TIME);
    nodes.network.loss = 0.0;
    nodes.join(disposable[0], &permanent);
    check_recovery(nodes, &dead);
    nodes.forget_after_seconds = None;
    absent.into_iter().for_each(|host| nodes.restart(host));
    nodes.quiet(CONVERGENCE_TIMEOUT);
}

fn restart(nodes: &mut Nodes, host: usize) {
    nodes.crash(host, Crash::Now);
    nodes.restart(host);
}

/// Checks [`Invariant::GroupFailureHeals`].
fn check_recovery(nodes: &mut Nodes, dead: &[NodeId]) {
    let lagging = |nodes: &Nodes| {
        nodes.members().find(|host| {
            let node = nodes.node(*host);
            let is_removed = |id: &NodeId| node.db().standing(*id).is_some_and(|it| it.is_gone());
            node.quorum_status().is_allocation_paused || !dead.iter().all(is_removed)
        })
    };
    for _ in 0..CONVERGENCE_TIMEOUT.as_secs() {
        nodes.run(Duration::from_secs(1));
        if lagging(nodes).is_none() {
            break;
        }
    }
    let host = lagging(nodes);
    nodes.hold(ensure(host.is_none(), Invariant::GroupFailureHeals, || {
        format!("host {} keeps dead nodes, or allocates nothing", host.unwrap_or_default())
    }));
}
