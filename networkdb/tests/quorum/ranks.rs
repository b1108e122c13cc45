//! Compares the choice of voters (ADR 76) with references that only count nodes.

use std::time::Duration;

use weft_networkdb::quorum::{Change, DEMOTION_DELAY, Health, Member, Rank};

use crate::host::{Host, LIVE, id, index};
use crate::sequences::Cluster;

const MINUTE: Duration = Duration::from_secs(60);
const RANKS: [Rank; 4] =
    [Rank::Disposable, Rank::DisposableManager, Rank::Permanent, Rank::PermanentManager];

/// Forms a cluster from nodes with their ranks, in the order of their joins.
fn formed(nodes: impl IntoIterator<Item = (usize, Rank)>, has_ranks: bool) -> Cluster {
    let mut cluster = Cluster::default();
    for (position, (node, rank)) in nodes.into_iter().enumerate() {
        let forget_after = (Rank::Disposable..Rank::Permanent).contains(&rank).then_some(MINUTE);
        *cluster.member(node) = Member { rank, has_ranks, forget_after, ..LIVE };
        cluster.start_without_changes(Host::new(id(node)));
        if position == 0 {
            cluster.propose(node, Change::Enable).unwrap();
        }
        cluster.settle();
    }
    cluster
}

fn disposable_first(disposable: usize, size: usize) -> impl Iterator<Item = (usize, Rank)> {
    (0..size).map(move |node| (node, if node < disposable { RANKS[0] } else { RANKS[2] }))
}

fn check_voters(ranks: &[Rank], voters: &[usize]) {
    let better = |rank: Rank| ranks.iter().filter(|other| **other > rank).count();
    let is_eligible = |node: &usize| ranks[*node] >= Rank::Permanent || better(ranks[*node]) < 3;
    let eligible: Vec<usize> = (0..ranks.len()).filter(is_eligible).collect();
    let odd = [7, 5, 3, 1].into_iter().find(|count| *count <= eligible.len()).unwrap();
    let case = format!("{ranks:?} have the voters {voters:?}");
    assert!(voters.len() >= odd && voters.iter().all(|node| eligible.contains(node)), "{case}");
    for other in (0..ranks.len()).filter(|node| !voters.contains(node)) {
        assert!(voters.iter().all(|voter| ranks[*voter] >= ranks[other]), "{case}");
    }
}

#[test]
fn every_set_of_failures_in_every_cluster_of_up_to_seven_nodes() {
    let has = |set: u32, node: usize| set & (1 << node) != 0;
    for (size, disposable) in (1..=7).flat_map(|size| (0..1 << size).map(move |set| (size, set))) {
        let rank = |node| if has(disposable, node) { Rank::Disposable } else { Rank::Permanent };
        let ranks: Vec<Rank> = (0..size).map(rank).collect();
        let before = formed(ranks.iter().copied().enumerate(), true);
        let voters = before.voters();
        check_voters(&ranks, &voters);
        for failed in 1..(1 << size) - 1 {
            let case = format!("{ranks:?}, voters {voters:?}, failed {failed:b}");
            let mut after = before.clone();
            after.fail_together((0..size).filter(|node| has(failed, *node)), MINUTE);
            let surviving = voters.iter().filter(|node| !has(failed, **node)).count();
            let can_remove = size >= 3 && surviving > voters.len() / 2;
            if failed == disposable && size - disposable.count_ones() as usize >= 3 {
                assert!(can_remove, "{case}");
            }
            for node in 0..size {
                let is_removed = after.history().is_removed(id(node));
                assert_eq!(is_removed, can_remove && has(failed & disposable, node), "{case}");
                // If the failure was a partition, the node reaches exactly the other failed nodes.
                let reaches = |peer| has(failed, index(peer));
                let pauses = before.members.may_expire(before.history(), id(node), reaches);
                assert!(!has(failed & disposable, node) || pauses == is_removed, "{node}: {case}");
            }
        }
    }
}

#[test]
fn the_highest_ranks_vote_even_if_they_join_last() {
    for counts in 1..4 * 4 * 4 * 4 {
        let repeat = |at: usize| std::iter::repeat_n(RANKS[at], (counts >> (2 * at)) & 3);
        let ranks: Vec<Rank> = (0..4).flat_map(repeat).collect();
        check_voters(&ranks, &formed(ranks.iter().copied().enumerate(), true).voters());
    }
}

#[test]
fn the_oldest_nodes_do_not_keep_the_votes() {
    let ids: Vec<usize> = (0..21).map(|age| (age * 8 + 3) % 21).collect();
    let mut cluster = formed(ids.iter().map(|node| (*node, Rank::Disposable)), true);
    assert_eq!(cluster.voters(), Vec::from_iter(0..7));
    cluster.fail_together(ids[..7].iter().copied(), MINUTE);
    assert!(ids[..7].iter().all(|node| cluster.history().is_removed(id(*node))));
}

#[test]
fn a_failed_permanent_node_passes_its_vote_only_to_another() {
    let mut cluster = formed(disposable_first(4, 9), true);
    assert_eq!(cluster.voters(), [4, 5, 6, 7, 8]);
    cluster.fail_together([7, 8], DEMOTION_DELAY);
    cluster.fail_together([6], DEMOTION_DELAY);
    assert_eq!(cluster.voters(), [4, 5, 6]);
    cluster.start(Host::new(id(9)));
    assert_eq!(cluster.voters(), [4, 5, 9]);
}

#[test]
fn live_voters_stay_while_a_member_is_older_or_a_voter_has_failed() {
    let mut cluster = formed(disposable_first(7, 7), false);
    (4..7).for_each(|node| *cluster.member(node) = LIVE);
    cluster.settle();
    assert_eq!(cluster.voters().len(), 7);
    (0..4).for_each(|node| cluster.member(node).has_ranks = true);
    cluster.member(4).health = Health::Failed(MINUTE);
    cluster.start(Host::new(id(7)));
    assert_eq!(cluster.voters(), [5, 6, 7]);

    let mut cluster = formed(disposable_first(7, 7), true);
    (2..7).for_each(|node| *cluster.member(node) = LIVE);
    cluster.fail_together([5, 6], MINUTE);
    assert_eq!(cluster.voters().len(), 7);
    cluster.fail_together([5, 6], DEMOTION_DELAY);
    assert_eq!(cluster.voters(), [2, 3, 4]);
}

#[test]
fn a_node_does_not_pause_while_an_unsupported_member_prevents_its_removal() {
    let mut cluster = formed(disposable_first(1, 4), true);
    assert!(cluster.members.may_expire(cluster.history(), id(0), |_| false));
    cluster.member(3).is_supported = false;
    assert!(!cluster.members.may_expire(cluster.history(), id(0), |_| false));
    cluster.fail_together([0], MINUTE);
    assert!(!cluster.history().is_removed(id(0)));
}

#[test]
fn mesh_nodes_vote_only_to_fill_the_minimum() {
    for size in 1..=7 {
        for mesh in 0..1_u32 << size {
            let is_mesh = |node: usize| mesh & (1 << node) != 0;
            let rank = |node| if is_mesh(node) { Rank::Mesh } else { Rank::Permanent };
            let voters = formed((0..size).map(|node| (node, rank(node))), true).voters();
            let direct = size - mesh.count_ones() as usize;
            let expected = if size < 3 { 1 } else { 3_usize.saturating_sub(direct) };
            let mesh_voters = voters.iter().filter(|node| is_mesh(**node)).count();
            let case = format!("mesh nodes {mesh:b} of {size}, voters {voters:?}");
            assert!(mesh_voters <= expected && (size < 3 || voters.len() >= 3), "{case}");
        }
    }
}
