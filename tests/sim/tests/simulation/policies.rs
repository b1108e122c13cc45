//! Policies in a cluster with partitions and crashes. Every node runs the production compiler.

use std::time::Duration;

use weft_policy::{Isolation, Policy, Rule, Selector, Verdict};
use weft_sim::nodes::{Crash, Nodes};

const HOSTS: usize = 4;
const SETTLE: Duration = Duration::from_secs(60);

fn opening(port: usize) -> Policy {
    let (all, ports) = (|| vec![Selector::All], vec![port.to_string().parse().expect("a port")]);
    let allow = vec![Rule { from: all(), to: all(), ports, ..Rule::default() }];
    let isolate = Isolation { ingress: all(), egress: Vec::new() };
    Policy { name: "shop".to_owned(), isolate, allow, ..Policy::default() }
}

#[test]
fn concurrent_edits_end_as_one_table_on_all_nodes_and_the_conflict_is_visible() {
    for seed in 0..20 {
        let mut nodes = Nodes::formed(seed, HOSTS);
        nodes.create(0, "blue", None);
        nodes.quiet(SETTLE);
        let network = nodes.network_named(0, "blue").expect("the network");
        (0..2 * HOSTS).for_each(|request| nodes.attach(request % HOSTS, network));
        nodes.apply_policy(0, network, &opening(1));
        nodes.quiet(SETTLE);
        nodes.split(&[0, 1], &[2, 3]);
        for host in [0, 3] {
            nodes.apply_policy(host, network, &opening(10 + host));
        }
        nodes.run(Duration::from_secs(1 + seed));
        // The edit of host 3 survives on host 2, and that of host 0 on its own disk.
        [0, 3].into_iter().for_each(|host| nodes.crash(host, Crash::Now));
        nodes.heal();
        [0, 3].into_iter().for_each(|host| nodes.restart(host));
        (0..HOSTS).for_each(|host| nodes.attach(host, network));
        nodes.quiet(SETTLE);

        let attached = (0..HOSTS).filter(|host| !nodes.endpoints(*host).is_empty());
        let tables: Vec<_> =
            attached.clone().map(|host| nodes.policy_table(host, network)).collect();
        assert!(tables.len() > 1 && tables.iter().all(|table| *table == tables[0]), "seed {seed}");
        let addresses: Vec<_> = attached.flat_map(|host| nodes.addresses(host)).collect();
        let is_open = |port: &&str| {
            let port = port.parse().expect("a port");
            tables[0].verdict(addresses[0].ip(), addresses[1].ip(), port) == Verdict::Allowed
        };
        let open: Vec<_> = ["1", "10", "13"].into_iter().filter(is_open).collect();
        assert!(open == ["10"] || open == ["13"], "seed {seed}: {open:?}");
        let overruled = |nodes: &Nodes, host| {
            weft_node::policies::version(nodes.node(host), network, "shop")
                .expect("it")
                .overruled
                .len()
        };
        assert!((0..HOSTS).all(|host| overruled(&nodes, host) == 1), "seed {seed}");
        nodes.apply_policy(1, network, &opening(2));
        nodes.quiet(SETTLE);
        assert!((0..HOSTS).all(|host| overruled(&nodes, host) == 0), "seed {seed}");
    }
}
