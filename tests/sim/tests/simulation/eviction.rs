//! Evictions during which a node is down, and that node's readmission.

use std::time::Duration;

use weft_api::NetworkId;
use weft_networkdb::{Key, MemberState, Reach};
use weft_sim::nodes::schedule::{Faults, Knobs};
use weft_sim::nodes::sweep::sweep;
use weft_sim::nodes::{Crash, Nodes};

const ABSENT: usize = 3;
const EVICTED: usize = 4;
const NEWCOMER: usize = 5;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn create(nodes: &mut Nodes, host: usize, name: &str) -> NetworkId {
    nodes.create(host, name, Some(format!("10.{}.0.0/24", name.len()).parse().expect("a subnet")));
    nodes.until(seconds(30), name, |nodes| nodes.network_named(host, name).is_some());
    nodes.network_named(host, name).expect("the network")
}

fn attach(nodes: &mut Nodes, host: usize, network: NetworkId) {
    let before = nodes.endpoints(host).len();
    nodes.attach(host, network);
    nodes.run(seconds(5));
    assert_eq!(nodes.endpoints(host).len(), before + 1);
}

/// Returns five nodes, of which one missed the eviction of another and has since reached it.
fn locked_out() -> Nodes {
    let mut nodes = Nodes::new(1, 6);
    // The first node keeps enough VNIs to create networks after its eviction.
    nodes.init(EVICTED);
    (0..EVICTED).for_each(|host| nodes.join(host, &[EVICTED]));
    nodes.quiet(seconds(30));
    let blue = create(&mut nodes, 0, "blue");
    nodes.quiet(seconds(30));
    attach(&mut nodes, ABSENT, blue);
    nodes.crash(ABSENT, Crash::Now);
    nodes.until(seconds(30), "one node has failed", |nodes| nodes.failed_in(0) == 1);
    nodes.evict(0, EVICTED);
    nodes.restart(ABSENT);
    nodes.run(seconds(20));
    nodes
}

fn readmit(nodes: &mut Nodes) {
    nodes.rejoin(ABSENT, 0);
    nodes.until(seconds(30), "the node is readmitted", |nodes| !nodes.is_outside(ABSENT));
    nodes.run(seconds(20));
    for host in 0..=ABSENT {
        let members = nodes.node(host).db().members().filter(|one| !one.state.is_gone());
        assert_eq!(Vec::from_iter(members.map(|one| one.state)), [MemberState::Alive; 4]);
    }
}

#[test]
fn a_readmitted_node_keeps_only_the_endpoints_that_the_cluster_confirms() {
    let mut nodes = locked_out();
    let before = (nodes.node(ABSENT).id(), nodes.endpoints(ABSENT), nodes.addresses(ABSENT));
    let green = create(&mut nodes, EVICTED, "green");
    nodes.join(NEWCOMER, &[ABSENT]);
    nodes.run(seconds(5));
    attach(&mut nodes, ABSENT, green);
    readmit(&mut nodes);
    assert_eq!((nodes.node(ABSENT).id(), nodes.endpoints(ABSENT), nodes.addresses(ABSENT)), before);
    assert!((0..=ABSENT).all(|host| nodes.network_named(host, "green").is_none()));
}

#[test]
fn keys_that_the_evicted_node_introduced_do_not_replace_the_clusters() {
    let mut nodes = locked_out();
    let key = |nodes: &Nodes, host| nodes.node(host).db().key_ring().primary().1.clone();
    for byte in [20, 21] {
        nodes.rotate_key(EVICTED, Key::from_bytes([byte; 32]));
        nodes.run(seconds(10));
        assert_eq!(key(&nodes, ABSENT), Key::from_bytes([byte; 32]));
    }
    let before = key(&nodes, 0);
    readmit(&mut nodes);
    assert!((0..=ABSENT).all(|host| key(&nodes, host) == before));
}

#[test]
fn removals_that_the_evicted_node_forced_do_not_reach_the_cluster() {
    let mut nodes = locked_out();
    let voters = nodes.node(0).quorum_status().voters;
    nodes.forget(EVICTED, &[0, 1, 2], Reach::Present);
    nodes.run(seconds(10));
    assert_eq!(nodes.node(ABSENT).db().gone().count(), 3);
    readmit(&mut nodes);
    assert!((0..=ABSENT).all(|host| nodes.node(host).db().gone().count() == 1));
    assert!(voters.is_some() && nodes.node(ABSENT).quorum_status().voters.is_some());
    assert_eq!(nodes.node(ABSENT).quorum_status().voters, nodes.node(0).quorum_status().voters);
}

#[test]
fn a_crash_before_or_after_the_replacement_of_the_records_is_survived() {
    // The node commits its write counts before the replacement, so try each commit in turn.
    for commit in 0.. {
        assert!(commit < 20, "the node has not replaced its records");
        let [is_outside_before, is_outside_after] = [Crash::Torn, Crash::AfterCommit].map(|how| {
            let mut nodes = locked_out();
            create(&mut nodes, EVICTED, "green");
            nodes.run(seconds(5));
            nodes.crash_at(ABSENT, commit, how);
            nodes.rejoin(ABSENT, 0);
            nodes.until(seconds(30), "the agent crashes", |nodes| !nodes.runs(ABSENT));
            nodes.restart(ABSENT);
            nodes.run(seconds(20));
            let is_outside = nodes.is_outside(ABSENT);
            readmit(&mut nodes);
            assert_eq!(nodes.endpoints(ABSENT).len(), 1);
            assert!((0..=ABSENT).all(|host| nodes.network_named(host, "green").is_none()));
            is_outside
        });
        assert!(is_outside_before, "commit {commit}");
        if !is_outside_after {
            break;
        }
    }
}

#[test]
fn random_evictions_are_final() {
    let knobs = Knobs { evictions: Faults::Always, hosts: Some(4..=8), ..Knobs::default() };
    let sum = sweep(0..20, &knobs, 2, |_, _| ());
    let failures: Vec<String> = sum.failures.iter().map(ToString::to_string).collect();
    assert!(failures.is_empty(), "{} failed:\n{}", sum.failed, failures.join("\n\n"));
    assert!(sum.tally.readmissions > 0 && sum.tally.writes_after_eviction > 0);
}
