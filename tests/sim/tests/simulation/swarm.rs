//! Networks whose addresses a Docker Swarm allocates. The simulator checks at every write that no
//! address is bound twice.

use std::time::Duration;

use ipnetwork::IpNetwork;
use weft_api::NetworkId;
use weft_sim::nodes::{Crash, Nodes};

const SEEDS: u64 = 20;
const SETTLE: Duration = Duration::from_secs(60);

fn address(last: usize) -> IpNetwork {
    format!("10.77.0.{last}/24").parse().expect("an address")
}

/// Three hosts with one task each, at .10, .11 and .12.
fn with_tasks(seed: u64) -> (Nodes, NetworkId) {
    let mut nodes = Nodes::formed(seed, 3);
    let network = nodes.create_for_swarm(0, "blue", address(0));
    nodes.quiet(SETTLE);
    for host in 0..3 {
        nodes.start_task(host, network, address(10 + host));
    }
    nodes.quiet(SETTLE);
    (nodes, network)
}

fn tasks(nodes: &Nodes) -> Vec<usize> {
    (0..3).map(|host| nodes.endpoints(host).len()).collect()
}

#[test]
fn only_the_swarm_assigns_addresses_and_needs_no_range_owner() {
    for seed in 0..SEEDS {
        let (mut nodes, network) = with_tasks(seed);
        for request in 0..12 {
            nodes.attach(request % 3, network);
        }
        nodes.quiet(SETTLE);
        assert_eq!(tasks(&nodes), [1, 1, 1], "seed {seed}");
        nodes.crash(0, Crash::Now);
        nodes.run(SETTLE);
        nodes.start_task(1, network, address(20));
        nodes.restart(0);
        nodes.quiet(SETTLE);
        assert_eq!(tasks(&nodes), [1, 2, 1], "seed {seed}");
    }
}

#[test]
fn the_address_of_a_removed_node_that_still_runs_is_not_bound_again() {
    for seed in 0..SEEDS {
        let (mut nodes, network) = with_tasks(seed);
        // The Swarm has removed host 2, and considers the address of that host's task free. Detach
        // host 0 from the network, so that it must fetch the network's tables before starting a
        // task.
        nodes.detach(0, nodes.endpoints(0)[0].0);
        nodes.quiet(SETTLE);
        for host in 0..3 {
            nodes.start_task(host, network, address(12));
        }
        nodes.quiet(SETTLE);
        assert_eq!(tasks(&nodes), [0, 1, 1], "seed {seed}");
    }
}

#[test]
fn a_network_is_replaced_while_a_removed_node_still_runs_its_task() {
    for (seed, is_partitioned) in (0..SEEDS).zip([false, true].into_iter().cycle()) {
        let (mut nodes, old) = with_tasks(seed);
        let vni = |nodes: &Nodes, id| nodes.node(0).db().definition(id).map(|it| it.subnets[0].vni);
        let old_vni = vni(&nodes, old);
        if is_partitioned {
            nodes.split(&[0, 1], &[2]);
        }
        for host in 0..2 {
            nodes.detach(host, nodes.endpoints(host)[0].0);
        }
        nodes.run(SETTLE);
        nodes.delete(0, old);
        nodes.run(SETTLE);
        let new = nodes.create_for_swarm(0, "blue", address(0));
        nodes.run(SETTLE);
        nodes.start_task(1, new, address(12));
        nodes.heal();
        nodes.run(SETTLE);
        assert_eq!(tasks(&nodes), [0, 1, 1], "seed {seed}");
        assert_eq!(nodes.network_named(2, "blue"), Some(new), "seed {seed}");
        assert_ne!(vni(&nodes, new), old_vni, "the two tasks at .12 are isolated");
        nodes.detach(2, nodes.endpoints(2)[0].0);
        nodes.quiet(SETTLE);
    }
}
