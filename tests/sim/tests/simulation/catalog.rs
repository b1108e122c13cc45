//! The catalog of containers across restarts and reboots.

use std::time::Duration;

use weft_api::NetworkId;
use weft_networkdb::Reach;
use weft_sim::nodes::{Crash, Nodes};

const HOSTS: usize = 3;
const SETTLE: Duration = Duration::from_secs(60);
const OUTAGE: Duration = Duration::from_secs(30);

fn cluster(seed: u64) -> (Nodes, NetworkId) {
    let mut nodes = Nodes::formed(seed, HOSTS);
    nodes.create(0, "blue", "10.9.0.0/24".parse().ok());
    nodes.quiet(SETTLE);
    let network = nodes.network_named(0, "blue").expect("the network");
    (0..10 * HOSTS).for_each(|request| nodes.attach(request % HOSTS, network));
    nodes.quiet(SETTLE);
    (nodes, network)
}

#[test]
fn restarts_in_any_order_keep_forwarding_entries_names_and_backends() {
    for seed in 0..10 {
        let (mut nodes, _) = cluster(seed);
        assert!(!nodes.selected_backends(0).is_empty(), "seed {seed}");
        nodes.restart_in_random_order();
    }
}

#[test]
fn stored_records_stay_until_their_owner_withdraws_them_or_is_forgotten() {
    let (mut nodes, network) = cluster(1);
    let owned_by = |nodes: &Nodes, owner| {
        let known = nodes.node(0).catalog().network(network);
        known
            .containers()
            .filter(|(_, one)| one.node == owner)
            .map(|(id, _)| id)
            .collect::<Vec<_>>()
    };
    let owners = [1, 2].map(|host| nodes.node(host).id());
    let before = owners.map(|owner| owned_by(&nodes, owner));
    nodes.crash(0, Crash::Now);
    nodes.detach(1, before[0][0]);
    nodes.run(Duration::from_secs(1));
    [1, 2].into_iter().for_each(|host| nodes.crash(host, Crash::Now));
    nodes.restart(0);
    nodes.run(OUTAGE);
    assert_eq!(owners.map(|owner| owned_by(&nodes, owner)), before);

    nodes.restart(1);
    nodes.run(OUTAGE);
    assert_eq!(owned_by(&nodes, owners[0]), before[0][1..]);
    assert_eq!(owned_by(&nodes, owners[1]), before[1]);
    nodes.forget(0, &[2], Reach::Everyone);
    nodes.run(OUTAGE);
    assert_eq!(owned_by(&nodes, owners[1]), []);
}

#[test]
fn no_host_selects_the_lost_containers_of_a_rebooted_host() {
    for seed in 0..10 {
        let (mut nodes, network) = cluster(seed);
        let rebooted = nodes.node(2).id();
        nodes.crash(2, Crash::Now);
        nodes.run(OUTAGE);
        nodes.reboot(2);
        let lost = |nodes: &Nodes, host| -> Vec<bool> {
            let known = nodes.node(host).catalog().network(network);
            let lost = known.containers().filter(|(_, one)| one.node == rebooted);
            lost.map(|(_, one)| one.host.has_live_agent()).collect()
        };
        assert!(!lost(&nodes, 0).is_empty(), "seed {seed}");
        for _ in 0..2000 {
            assert!((0..HOSTS).all(|host| !lost(&nodes, host).contains(&true)), "seed {seed}");
            nodes.run(Duration::from_millis(1));
        }
        assert!((0..HOSTS).all(|host| lost(&nodes, host).is_empty()), "seed {seed}");
    }
}

#[test]
fn lost_containers_are_not_selected_if_the_rebooted_host_never_withdraws_them() {
    for running_ms in 0..12 {
        let (mut nodes, network) = cluster(running_ms);
        let rebooted = nodes.node(2).id();
        nodes.crash(2, Crash::Now);
        nodes.run(OUTAGE);
        nodes.reboot(2);
        nodes.run(Duration::from_millis(running_ms));
        nodes.crash(2, Crash::Now);
        for _ in 0..100 {
            nodes.run(Duration::from_millis(100));
            let known = nodes.node(0).catalog().network(network);
            let mut lost = known.containers().filter(|(_, one)| one.node == rebooted);
            assert!(!lost.any(|(_, one)| one.host.has_live_agent()), "after {running_ms} ms");
        }
    }
}

#[test]
fn withdrawing_lost_containers_does_not_hide_a_rolled_back_disk() {
    for connected_ms in 0..12 {
        let (mut nodes, network) = cluster(connected_ms);
        let snapshot = nodes.snapshot(2);
        nodes.attach(2, network);
        nodes.quiet(SETTLE);
        nodes.roll_back(2, &snapshot);
        nodes.run(Duration::from_millis(connected_ms));
        nodes.split(&[0, 1], &[2]);
        nodes.run(Duration::from_secs(2));
        nodes.heal();
        nodes.run(OUTAGE);
        assert_eq!(nodes.tally().rolled_back, 1, "split after {connected_ms} ms");
    }
}

#[test]
fn a_restart_keeps_the_containers_of_a_network_whose_refused_deletion_is_still_pending() {
    let mut nodes = Nodes::formed(1, 4);
    nodes.create(0, "blue", "10.9.0.0/24".parse().ok());
    nodes.quiet(SETTLE);
    let network = nodes.network_named(0, "blue").expect("the network");
    [0, 1].into_iter().for_each(|host| nodes.attach(host, network));
    nodes.quiet(SETTLE);
    // Host 3 accepts the proposal, never receives its outcome, and passes it to restarted hosts.
    nodes.delete(2, network);
    nodes.crash(2, Crash::Now);
    let mut affected_restarts = 0;
    for _ in 0..10 {
        nodes.crash(0, Crash::Now);
        nodes.restart(0);
        affected_restarts += usize::from(nodes.node(0).db().is_barred(network));
        nodes.run(OUTAGE);
        assert_eq!(nodes.peers_programmed(0, network), 1);
    }
    assert_ne!(affected_restarts, 0);
}
