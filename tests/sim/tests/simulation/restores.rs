//! Hosts that are restored from a backup (ADR 77).

use std::time::Duration;

use weft_api::{NetworkId, NodeId};
use weft_sim::nodes::schedule::{Knobs, run};
use weft_sim::nodes::{Crash, Mutation, Nodes};

/// The host that is restored.
const HOST: usize = 2;

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Three hosts, each with an endpoint in the network. `spare` more hosts are not members.
fn cluster(seed: u64, spare: usize) -> (Nodes, NetworkId) {
    let mut nodes = Nodes::new(seed, 3 + spare);
    nodes.init(0);
    (1..3).for_each(|host| nodes.join(host, &[0]));
    nodes.quiet(seconds(30));
    nodes.create(0, "red", Some("10.9.0.0/24".parse().expect("a subnet")));
    nodes.quiet(seconds(10));
    let network = nodes.network_named(HOST, "red").expect("the network");
    (0..3).for_each(|host| attach(&mut nodes, host, network));
    nodes.quiet(seconds(30));
    (nodes, network)
}

fn attach(nodes: &mut Nodes, host: usize, network: NetworkId) {
    nodes.attach(host, network);
    nodes.run(seconds(5));
}

fn restart(nodes: &mut Nodes, host: usize) {
    nodes.crash(host, Crash::Now);
    nodes.restart(host);
}

fn isolate(nodes: &mut Nodes) {
    nodes.split(&[HOST], &Vec::from_iter((0..nodes.len()).filter(|host| *host != HOST)));
}

/// Lets the restored host write more than it has lost.
fn overtake(nodes: &mut Nodes, network: NetworkId) {
    nodes.run(seconds(5));
    (0..3).for_each(|_| attach(nodes, HOST, network));
}

fn is_detected_after_healing(nodes: &mut Nodes) -> bool {
    assert_eq!(nodes.tally().rolled_back, 0);
    nodes.heal();
    nodes.run(seconds(40));
    nodes.tally().rolled_back == 1 && !nodes.runs(HOST)
}

fn containers_of(nodes: &Nodes, host: usize, network: NetworkId, node: NodeId) -> usize {
    let network = nodes.node(host).catalog().network(network);
    network.containers().filter(|(_, container)| container.node == node).count()
}

#[test]
fn a_restore_is_detected_after_any_number_of_restarts_and_writes() {
    // The numbers of restarts before and after the restore.
    for (lost, isolated) in [(0, 0), (0, 3), (1, 1), (2, 5), (0, 1100)] {
        let (mut nodes, network) = cluster(1, 0);
        let backup = nodes.snapshot(HOST);
        (0..lost).for_each(|_| restart(&mut nodes, HOST));
        attach(&mut nodes, HOST, network);
        isolate(&mut nodes);
        nodes.roll_back(HOST, &backup);
        (0..isolated).for_each(|_| restart(&mut nodes, HOST));
        overtake(&mut nodes, network);
        assert!(is_detected_after_healing(&mut nodes), "{lost} and {isolated} restarts");
    }
}

#[test]
fn the_same_restore_goes_unnoticed_without_the_write_history() {
    let (mut nodes, network) = cluster(1, 0);
    nodes.plant(Mutation::KeepsHistory);
    let backup = nodes.snapshot(HOST);
    attach(&mut nodes, HOST, network);
    isolate(&mut nodes);
    nodes.roll_back(HOST, &backup);
    overtake(&mut nodes, network);
    assert!(!is_detected_after_healing(&mut nodes));
    assert!(nodes.discord().is_some());
}

#[test]
fn a_restore_that_lost_only_cluster_wide_records_is_detected() {
    let (mut nodes, network) = cluster(2, 0);
    nodes.crash(HOST, Crash::Now);
    let backup = nodes.snapshot(HOST);
    nodes.restart(HOST);
    nodes.run(seconds(5));
    nodes.create(HOST, "blue", None);
    nodes.quiet(seconds(30));
    isolate(&mut nodes);
    nodes.roll_back(HOST, &backup);
    restart(&mut nodes, HOST);
    overtake(&mut nodes, network);
    assert!(is_detected_after_healing(&mut nodes));
}

#[test]
fn a_restore_is_detected_after_meeting_a_peer_that_knows_less() {
    let (mut nodes, network) = cluster(3, 0);
    nodes.split(&[1], &[0, HOST]);
    nodes.run(seconds(30));
    let backup = nodes.snapshot(HOST);
    attach(&mut nodes, HOST, network);
    nodes.heal();
    nodes.split(&[0], &[1, HOST]);
    nodes.roll_back(HOST, &backup);
    for _ in 0..6 {
        overtake(&mut nodes, network);
        restart(&mut nodes, HOST);
    }
    assert!(is_detected_after_healing(&mut nodes));
}

#[test]
fn a_restore_is_detected_by_peers_that_have_restarted() {
    let (mut nodes, network) = cluster(4, 0);
    let backup = nodes.snapshot(HOST);
    attach(&mut nodes, HOST, network);
    nodes.run(seconds(3));
    (0..3).for_each(|host| nodes.crash(host, Crash::Now));
    isolate(&mut nodes);
    nodes.roll_back(HOST, &backup);
    overtake(&mut nodes, network);
    (0..2).for_each(|host| nodes.restart(host));
    assert!(is_detected_after_healing(&mut nodes));
}

#[test]
fn a_restore_is_detected_by_a_node_that_joined_while_the_host_was_down() {
    let (mut nodes, network) = cluster(5, 1);
    let backup = nodes.snapshot(HOST);
    attach(&mut nodes, HOST, network);
    isolate(&mut nodes);
    nodes.roll_back(HOST, &backup);
    nodes.join(3, &[0]);
    overtake(&mut nodes, network);
    nodes.run(seconds(20));
    (0..2).for_each(|host| nodes.crash(host, Crash::Now));
    assert!(is_detected_after_healing(&mut nodes));
}

#[test]
fn crashes_and_a_restore_that_lost_nothing_keep_the_id() {
    let (mut nodes, network) = cluster(6, 0);
    let id = nodes.node(HOST).id();
    for crash in [Crash::LosingUntold, Crash::Torn, Crash::AfterCommit, Crash::AfterSome(1)] {
        nodes.crash(HOST, crash);
        if nodes.runs(HOST) {
            attach(&mut nodes, HOST, network);
        }
        nodes.restart(HOST);
        nodes.run(seconds(5));
    }
    isolate(&mut nodes);
    let backup = nodes.snapshot(HOST);
    attach(&mut nodes, HOST, network);
    nodes.roll_back(HOST, &backup);
    overtake(&mut nodes, network);
    assert!(!is_detected_after_healing(&mut nodes));
    assert_eq!(nodes.node(HOST).id(), id);
}

#[test]
fn a_peer_that_missed_more_restarts_than_the_history_holds_reports_no_restore() {
    let (mut nodes, _) = cluster(7, 0);
    nodes.crash(0, Crash::Now);
    for _ in 0..1030 {
        restart(&mut nodes, HOST);
        nodes.run(Duration::from_millis(20));
    }
    nodes.restart(0);
    nodes.quiet(seconds(60));
    assert_eq!(nodes.tally().rolled_back, 0);
}

#[test]
fn containers_of_the_old_id_disappear_once_its_host_has_rejoined() {
    let (mut nodes, network) = cluster(8, 0);
    let (old, backup) = (nodes.node(HOST).id(), nodes.snapshot(HOST));
    attach(&mut nodes, HOST, network);
    nodes.roll_back(HOST, &backup);
    nodes.until(seconds(60), "the old id has failed", |nodes| nodes.failed_in(0) == 1);
    assert_eq!(containers_of(&nodes, 0, network, old), 2, "a failed node keeps its containers");
    nodes.join(HOST, &[0]);
    nodes.run(seconds(10));
    attach(&mut nodes, HOST, network);
    restart(&mut nodes, 1);
    nodes.run(seconds(20));
    for host in 0..3 {
        assert_eq!(containers_of(&nodes, host, network, old), 0, "host {host}");
        assert_eq!(nodes.peers_programmed(host, network), 2, "host {host}");
    }
    nodes.crash(HOST, Crash::Now);
    nodes.run(seconds(30));
    assert_eq!(containers_of(&nodes, 0, network, old), 0);
    nodes.mend();
    nodes.quiet(seconds(60));
}

/// `WEFT_SEEDS=100..2000` selects other seeds.
#[test]
fn random_restores_behind_partitions_converge() {
    let seeds = std::env::var("WEFT_SEEDS").unwrap_or_else(|_| "0..10".to_owned());
    let (first, end) = seeds.split_once("..").expect("a range");
    let mut knobs = Knobs { actions: 80, ..Knobs::CALM };
    for (name, value) in [("old_disks", "always"), ("splits", "always"), ("hosts", "3..6")] {
        knobs.set(name, value).unwrap();
    }
    let results = (first.parse().unwrap()..end.parse().unwrap()).map(|seed| run(seed, &knobs));
    let reports = results.map(|result| result.unwrap_or_else(|failure| panic!("{failure}")));
    assert!(reports.map(|report| report.tally.rolled_back).sum::<u64>() > 0);
}
