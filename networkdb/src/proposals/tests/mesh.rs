//! Proposals while a mesh node is listed as alive, but does not answer (ADR 101).

use super::cluster::{Cluster, id};
use super::*;
use crate::proposals::{Message, ProposalError, Verdict};

const MESH: u8 = 3;
/// The longest time for which a mesh node may delay a change.
const DELAY_MAX: Duration = Duration::from_secs(15);

fn with_mesh_node(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(3, seed);
    (1..=3).for_each(|n| cluster.node_mut(n).view.mesh_nodes.extend([id(MESH)]));
    cluster
}

#[test]
fn a_network_is_deleted_only_if_the_silent_mesh_node_does_not_use_it() {
    let mut cluster = with_mesh_node(1);
    let [used, unused] = [(1, "a"), (2, "b")].map(|(n, it)| given(&mut cluster, 1, by_name(n, it)));
    assert!(cluster.attach(MESH, used));
    cluster.run_for(SECOND);
    cluster.cut(&[1, 2], &[MESH]);
    let proposals = [used, unused].map(|network| cluster.submit(1, ProposalBody::Delete(network)));
    cluster.run_for(DELAY_MAX);
    let in_use = ProposalError::InUse { network: used, nodes: vec![id(MESH)] };
    assert_eq!(outcome(&cluster, 1, proposals[0]), &Outcome::Refused(in_use));
    assert_eq!(outcome(&cluster, 1, proposals[1]), &Outcome::Deleted(unused));
    assert!(has(&cluster, 2, used) && !cluster.bars(2, used));
}

#[test]
fn simultaneous_proposals_of_one_network_both_succeed() {
    for seed in 0..30 {
        let mut cluster = with_mesh_node(seed);
        cluster.faults.jitter_ms = 5;
        cluster.cut(&[1, 2], &[MESH]);
        let [one, other] = [1, 2].map(|n| cluster.submit(n, by_name(n, "blue")));
        cluster.run_for(DELAY_MAX);
        assert_eq!(got(&cluster, 1, one), got(&cluster, 2, other), "seed {seed}");
    }
}

#[test]
fn two_mesh_nodes_that_cannot_reach_each_other_create_one_network() {
    for seed in 0..30 {
        let mut cluster = with_mesh_node(seed);
        (1..=3).for_each(|n| cluster.node_mut(n).view.mesh_nodes.extend([id(2)]));
        cluster.faults.jitter_ms = 5;
        cluster.cut(&[2], &[MESH]);
        let [one, other] = [2, MESH].map(|n| cluster.submit(n, by_name(n, "blue")));
        cluster.run_for(DELAY_MAX);
        assert_eq!(got(&cluster, 2, one), got(&cluster, MESH, other), "seed {seed}");
    }
}

#[test]
fn a_mesh_node_that_keeps_refusing_is_not_taken_for_silent() {
    for seed in 0..200 {
        let mut cluster = with_mesh_node(seed);
        cluster.faults.jitter_ms = 200;
        // Only the mesh node has this proposal, and it cannot learn the outcome.
        cluster.cut(&[2], &[MESH]);
        let (proposal, body) = (ProposalId { node: id(2), number: 7 }, by_name(2, "blue"));
        cluster.deliver(2, MESH, Message::Propose { proposal, round: 0, body });
        let own = cluster.submit(1, by_name(1, "blue"));
        cluster.run_for(DELAY_MAX);
        assert!(matches!(outcome(&cluster, 1, own), Outcome::Refused(_)), "seed {seed}");

        cluster.deliver(2, MESH, Message::Settled { proposal, verdict: Verdict::Withdrawn });
        let again = cluster.submit(1, by_name(3, "blue"));
        cluster.run_for(DELAY_MAX);
        assert_eq!(got(&cluster, 1, again), network(3), "seed {seed}");
    }
}
