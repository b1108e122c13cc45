//! Clusters that outlive their hosts (ADR 54).

use std::time::Duration;

use weft_api::NetworkId;
use weft_networkdb::Reach;
use weft_sim::nodes::schedule::Knobs;
use weft_sim::nodes::sweep::sweep;
use weft_sim::nodes::{Crash, Nodes};

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Forms a cluster of the first hosts, each with one container.
fn cluster(members: usize, forget_after_seconds: Option<u32>) -> (Nodes, NetworkId) {
    let mut nodes = Nodes::new(48, 13);
    nodes.forget_after_seconds = forget_after_seconds;
    nodes.init(0);
    (1..members).for_each(|host| nodes.join(host, &[0]));
    nodes.run(seconds(5));
    nodes.create(0, "red", Some("10.9.0.0/24".parse().expect("a subnet")));
    nodes.quiet(seconds(10));
    let network = nodes.network_named(0, "red").expect("the network exists");
    (0..members).for_each(|host| nodes.attach(host, network));
    nodes.quiet(seconds(10));
    (nodes, network)
}

fn voters(nodes: &Nodes, host: usize) -> usize {
    nodes.node(host).quorum_status().voters.map_or(0, |voters| voters.len())
}

/// With the first seed, a range arrives during an attach that had to reuse an address. With the
/// second, a client requests the address of an attach that then fails.
#[test]
fn addresses_are_checked_as_of_their_allocation() {
    for seed in [21013, 21491] {
        let sum =
            sweep(seed..seed + 1, &Knobs { replacements: 2, ..Knobs::default() }, 1, |_, _| ());
        assert_eq!(sum.failures, []);
    }
}

#[test]
fn one_forget_recovers_nine_hosts_whose_replacements_joined_before_they_were_missed() {
    let (mut nodes, network) = cluster(3, None);
    for old in 0..9 {
        nodes.crash(old, Crash::Now);
        nodes.join(old + 3, &[old + 1]);
        nodes.run(seconds(20));
        nodes.attach(old + 3, network);
    }
    nodes.run(seconds(60));
    assert_eq!(nodes.tally().removals, 0);
    nodes.forget(11, &Vec::from_iter(0..9), Reach::Everyone);
    (0..9).for_each(|old| nodes.destroy(old));
    nodes.quiet(seconds(10));
}

#[test]
fn a_minority_with_new_nodes_works_but_removes_nobody() {
    let (mut nodes, network) = cluster(3, None);
    nodes.split(&[0, 3, 4], &[1, 2]);
    [3, 4].into_iter().for_each(|host| nodes.join(host, &[0]));
    nodes.run(seconds(90));
    nodes.forget(0, &[1, 2], Reach::Everyone);
    nodes.forget(3, &[1], Reach::Everyone);
    nodes.attach(3, network);
    nodes.create(4, "blue", None);
    nodes.run(seconds(15));
    assert_eq!((nodes.failed_in(0), nodes.addresses(3).len()), (2, 1));
    assert!(nodes.network_named(0, "blue").is_some());
    nodes.forget(1, &[0], Reach::Everyone);
    nodes.run(seconds(5));
    nodes.heal();
    nodes.quiet(seconds(60));
    assert_eq!(Vec::from_iter(nodes.members()), [1, 2, 3, 4]);
    assert_eq!(nodes.addresses(3), [], "the majority never learned of that address's transfer");
}

#[test]
fn a_node_that_has_not_learned_of_the_voters_cannot_bypass_them() {
    let (mut nodes, _) = cluster(3, None);
    nodes.crash(0, Crash::Now);
    nodes.run(seconds(30));
    nodes.join(3, &[1]);
    // The member list arrives a round trip before the decisions.
    for _ in 0..1000 {
        if nodes.failed_in(3) == 0 {
            nodes.run(Duration::from_micros(20));
        }
    }
    assert_eq!((voters(&nodes, 3), nodes.failed_in(3)), (0, 1));
    nodes.forget_without_waiting(3, 0);
    nodes.run(seconds(10));
    assert_eq!((voters(&nodes, 3), nodes.failed_in(3)), (3, 1));
}

#[test]
fn an_absent_host_blocks_no_removal_and_returns_with_its_address_and_its_vote() {
    let (mut nodes, _) = cluster(5, None);
    let addresses = nodes.addresses(0);
    nodes.crash(0, Crash::Now);
    nodes.run(seconds(330));
    assert_eq!(voters(&nodes, 1), 4);
    for old in 1..=4 {
        let id = nodes.node(old).id();
        nodes.report_swarm_removals(old + 1, [id].into());
        nodes.run(seconds(20));
        assert_eq!(nodes.tally().removals, old as u64 - 1, "the node is still reachable");
        nodes.destroy(old);
        nodes.run(seconds(20));
        nodes.join(old + 4, &[old + 1]);
        nodes.run(seconds(5));
    }
    assert_eq!(nodes.tally().removals, 4);
    nodes.restart(0);
    nodes.quiet(seconds(60));
    nodes.run(seconds(10));
    assert_eq!((nodes.addresses(0), voters(&nodes, 0)), (addresses, 5));
}

#[test]
fn a_disposable_node_stops_allocating_before_it_is_removed() {
    let (mut nodes, network) = cluster(3, Some(60));
    nodes.split(&[0], &[1, 2]);
    for (after, expected) in [(15, 2), (5, 2)] {
        nodes.run(seconds(after));
        nodes.attach(0, network);
        nodes.run(seconds(12));
        assert_eq!((nodes.addresses(0).len(), nodes.tally().removals), (expected, 0));
    }
    nodes.heal();
    nodes.quiet(seconds(15));
    nodes.attach(0, network);
    nodes.run(seconds(120));
    assert_eq!((nodes.addresses(0).len(), nodes.tally().removals), (3, 0));
}

#[test]
fn an_outage_of_the_whole_network_removes_nobody() {
    let (mut nodes, _) = cluster(3, Some(30));
    nodes.split(&[0], &[1, 2]);
    nodes.split(&[1], &[2]);
    nodes.run(seconds(600));
    nodes.heal();
    nodes.split(&[0], &[1, 2]);
    nodes.run(seconds(15));
    nodes.heal();
    nodes.quiet(seconds(60));
    assert_eq!(nodes.tally().removals, 0);
}

#[test]
fn restarts_of_the_voters_do_not_postpone_a_removal() {
    let (mut nodes, _) = cluster(4, Some(300));
    nodes.destroy(0);
    for host in [1, 2, 3].repeat(3) {
        assert_eq!(nodes.tally().removals, 0);
        nodes.run(seconds(33));
        nodes.crash(host, Crash::Now);
        nodes.restart(host);
    }
    nodes.quiet(seconds(60));
}

#[test]
fn two_nodes_remove_nobody_without_force_and_recover_with_it() {
    let (mut nodes, _) = cluster(2, Some(10));
    nodes.crash(0, Crash::Now);
    nodes.run(seconds(60));
    nodes.forget(1, &[0], Reach::Everyone);
    nodes.run(seconds(10));
    assert_eq!(nodes.failed_in(1), 1);
    nodes.forget(1, &[0], Reach::Present);
    nodes.destroy(0);
    [2, 3].into_iter().for_each(|host| nodes.join(host, &[1]));
    nodes.run(seconds(10));
    nodes.destroy(1);
    nodes.quiet(seconds(40));
}

#[test]
fn forcing_out_one_node_gives_a_minority_no_power_over_the_others() {
    let (mut nodes, _) = cluster(7, Some(120));
    nodes.crash(6, Crash::Now);
    nodes.split(&[0, 1, 2], &[3, 4, 5]);
    nodes.run(seconds(60));
    nodes.forget(0, &[6], Reach::Present);
    nodes.run(seconds(300));
    assert_eq!((nodes.failed_in(0), voters(&nodes, 0)), (3, 7));
}

#[test]
fn the_quorum_survives_when_all_voters_leave_at_once() {
    for members in [2, 4] {
        let (mut nodes, _) = cluster(members, None);
        let old = nodes.node(0).quorum_status().voters.unwrap();
        let (leaving, staying): (Vec<_>, Vec<_>) =
            nodes.members().partition(|host| old.contains(&nodes.node(*host).id()));
        leaving.into_iter().for_each(|host| nodes.leave(host));
        nodes.run(seconds(30));
        let last = nodes.node(staying[0]);
        assert_eq!(last.quorum_status().voters, Some([last.id()].into()));
    }
}

mod tier_ci {
    use super::*;

    #[test]
    fn random_replacements_lose_no_capacity() {
        let sum = sweep(0..45, &Knobs { replacements: 5, ..Knobs::default() }, 2, |_, _| ());
        let failures: Vec<String> = sum.failures.iter().map(ToString::to_string).collect();
        assert!(failures.is_empty(), "{}", failures.join("\n\n"));
        assert!(sum.tally.removals > 150 && sum.tally.duplicates > 0, "{:?}", sum.tally);
    }
}
