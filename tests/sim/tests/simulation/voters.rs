//! Votes go to nodes that last, and disposable nodes pause only if they can be removed (ADR 76).

use std::time::Duration;

use weft_sim::nodes::schedule::{Faults, Knobs};
use weft_sim::nodes::sweep::sweep;
use weft_sim::nodes::{Crash, Nodes};

const FORGET_AFTER: u32 = 10;

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Forms a cluster whose first hosts are disposable, so that they are the first to vote.
fn cluster(disposable: usize, size: usize) -> Nodes {
    let mut nodes = Nodes::new(76, size);
    for host in 0..size {
        nodes.forget_after_seconds = (host < disposable).then_some(FORGET_AFTER);
        if host == 0 {
            nodes.init(0)
        } else {
            nodes.join(host, &[0])
        }
        nodes.run(Duration::from_millis(300));
    }
    nodes.run(seconds(5));
    nodes
}

/// Lists the voters that the last host knows.
fn voters(nodes: &Nodes) -> Vec<usize> {
    let voters = nodes.node(nodes.len() - 1).quorum_status().voters.expect("voting is enabled");
    nodes.members().filter(|host| voters.contains(&nodes.node(*host).id())).collect()
}

fn is_paused(nodes: &Nodes, host: usize) -> bool {
    nodes.runs(host) && nodes.node(host).quorum_status().is_allocation_paused
}

fn restart(nodes: &mut Nodes, host: usize) {
    nodes.crash(host, Crash::Now);
    nodes.restart(host);
}

#[test]
fn random_group_failures_need_no_operator() {
    let knobs = Knobs { group_failures: Faults::Always, actions: 10, ..Knobs::default() };
    let sum = sweep(0..20, &knobs, 2, |_, _| ());
    let failures: Vec<String> = sum.failures.iter().map(ToString::to_string).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    assert!(sum.tally.group_failures >= 5, "{:?}", sum.tally);
}

/// A node cannot tell failed peers from a partition, so the other side shows what they could do.
/// `networkdb/tests/quorum/ranks.rs` covers larger clusters.
#[test]
fn a_disposable_node_pauses_exactly_if_the_other_side_removes_it() {
    for size in 2..=4 {
        for disposable in 1..=size {
            let counts =
                (1..=disposable).flat_map(|d| (0..=size - disposable).map(move |p| (d, p)));
            for (near_disposable, near_permanent) in counts.filter(|(d, p)| d + p < size) {
                let is_near =
                    |host: &usize| *host < near_disposable || *host >= size - near_permanent;
                let (near, far): (Vec<usize>, Vec<usize>) = (0..size).partition(is_near);
                let mut nodes = cluster(disposable, size);
                let id = nodes.node(0).id();
                nodes.split(&near, &far);
                nodes.run(seconds(7));
                let case = format!("{disposable} disposable, {near:?} and {far:?}");
                let has_paused = is_paused(&nodes, 0);
                let is_removed = |nodes: &Nodes| {
                    nodes.node(far[0]).db().standing(id).is_some_and(|state| state.is_gone())
                };
                assert!(!is_removed(&nodes), "{case}");
                if has_paused {
                    nodes.until(seconds(120), &case, is_removed);
                } else {
                    nodes.run(seconds(30));
                    assert!(!is_removed(&nodes) && !is_paused(&nodes, 0), "{case}");
                }
            }
        }
    }
}

#[test]
fn restarts_do_not_change_the_voters() {
    let mut nodes = cluster(4, 7);
    for host in 0..7 {
        nodes.forget_after_seconds = (host < 4).then_some(FORGET_AFTER);
        restart(&mut nodes, host);
        for _ in 0..500 {
            assert_eq!(voters(&nodes), [4, 5, 6]);
            nodes.run(Duration::from_millis(5));
        }
    }
}

#[test]
fn live_nodes_lose_their_votes_only_after_the_last_upgrade() {
    let mut nodes = cluster(0, 7);
    nodes.stale_records.insert(5);
    restart(&mut nodes, 5);
    nodes.run(seconds(2));
    nodes.forget_after_seconds = Some(FORGET_AFTER);
    (0..4).for_each(|host| restart(&mut nodes, host));
    nodes.run(seconds(20));
    assert_eq!(voters(&nodes).len(), 7);
    nodes.stale_records.clear();
    nodes.forget_after_seconds = None;
    restart(&mut nodes, 5);
    nodes.run(seconds(10));
    assert_eq!(voters(&nodes), [4, 5, 6]);
}

#[test]
fn swarm_managers_vote_first_but_workers_keep_the_majority() {
    let mut nodes = cluster(2, 12);
    let before = voters(&nodes);
    let managers: Vec<usize> = (2..12).filter(|host| !before.contains(host)).collect();
    assert_eq!(managers.len(), 3, "{before:?}");
    managers.iter().for_each(|host| nodes.set_swarm_manager(*host, true));
    nodes.run(seconds(20));
    let after = voters(&nodes);
    assert!(after.len() == 7 && managers.iter().all(|host| after.contains(host)), "{after:?}");
}

#[test]
fn a_node_that_was_removed_while_suspended_allocates_nothing() {
    let mut nodes = cluster(1, 4);
    nodes.create(0, "red", None);
    nodes.quiet(seconds(10));
    let network = nodes.network_named(0, "red").expect("the network exists");
    for (is_reachable, removals) in [(true, 0), (false, 1)] {
        let span = seconds(if is_reachable { 4 } else { 60 });
        if !is_reachable {
            nodes.split(&[0], &[1, 2, 3]);
        }
        nodes.suspend(0, span);
        nodes.run(span + Duration::from_millis(100));
        assert_eq!((nodes.tally().removals, is_paused(&nodes, 0)), (removals, !is_reachable));
        nodes.attach(0, network);
        nodes.run(seconds(10));
        assert_eq!(nodes.addresses(0).len(), 1);
    }
}
