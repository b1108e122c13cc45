//! The verdicts of the tunnel probes, together with gossip.

use std::collections::BTreeSet;
use std::time::Duration;

use weft_api::{NetworkId, NodeId};
use weft_sim::nodes::{Crash, Nodes, Probers};

const SECOND: Duration = Duration::from_secs(1);

struct Cluster {
    nodes: Nodes,
    probers: Probers,
    network: NetworkId,
    ids: [NodeId; 3],
}

impl Cluster {
    fn new(seed: u64) -> Self {
        let mut nodes = Nodes::formed(seed, 3);
        nodes.create(0, "blue", "10.9.0.0/24".parse().ok());
        nodes.quiet(SECOND * 60);
        let network = nodes.network_named(0, "blue").expect("the network");
        (0..30).for_each(|request| nodes.attach(request % 3, network));
        nodes.quiet(SECOND * 60);
        let ids = [0, 1, 2].map(|host| nodes.node(host).id());
        let mut cluster = Self { nodes, probers: Probers::default(), network, ids };
        cluster.run(SECOND * 7);
        cluster
    }

    fn run(&mut self, span: Duration) {
        self.nodes.run_probing(&mut self.probers, span);
    }

    /// Returns the hosts whose containers probably work, in the view of one host.
    fn used_by(&self, host: usize) -> Vec<usize> {
        let known = self.nodes.node(host).catalog().network(self.network);
        let usable = known.containers().filter(|(_, one)| one.state().probably_works());
        let nodes: BTreeSet<_> = usable.map(|(_, one)| one.node).collect();
        (0..3).filter(|host| nodes.contains(&self.ids[*host])).collect()
    }

    /// Checks the first host's selection throughout `seconds`.
    #[track_caller]
    fn keeps_using(&mut self, hosts: &[usize], seconds: u32) {
        for step in 0..seconds * 10 {
            self.run(SECOND / 10);
            assert_eq!(self.used_by(0), hosts, "after {step}00 ms");
        }
    }
}

#[test]
fn a_verdict_is_local_takes_a_second_and_changes_no_membership() {
    for seed in 0..3 {
        let mut cluster = Cluster::new(seed);
        cluster.nodes.cut(2, 0);
        cluster.run(SECOND);
        assert_eq!((cluster.used_by(0), cluster.used_by(1)), (vec![0, 1], vec![0, 1, 2]));
        cluster.nodes.heal();
        cluster.run(SECOND * 15);
        cluster.probers.blocked.insert(2);
        cluster.run(SECOND);
        cluster.keeps_using(&[0, 1], 20);
        assert_eq!(cluster.nodes.failed_in(0), 0);
        cluster.probers.blocked.clear();
        cluster.run(SECOND * 2);
        assert_eq!(cluster.used_by(0), [0, 1, 2]);
    }
}

#[test]
fn stalls_and_restarts_of_agents_remove_no_backend() {
    let mut cluster = Cluster::new(1);
    for host in [2, 0] {
        cluster.nodes.stall(host, SECOND * 15);
        cluster.keeps_using(&[0, 1, 2], 25);
    }
    cluster.nodes.crash(2, Crash::Now);
    cluster.keeps_using(&[0, 1, 2], 20);
    cluster.nodes.crash(0, Crash::Now);
    cluster.nodes.restart(0);
    cluster.keeps_using(&[0, 1, 2], 20);
    cluster.nodes.restart(2);
    cluster.keeps_using(&[0, 1, 2], 10);
}

#[test]
fn a_stopped_agents_host_counts_as_running_while_its_kernel_answers() {
    let mut cluster = Cluster::new(1);
    cluster.nodes.crash(2, Crash::Now);
    cluster.run(SECOND * 700);
    assert_eq!(cluster.used_by(0), [0, 1, 2]);
    cluster.probers.power_off(2);
    cluster.run(SECOND * 6);
    cluster.nodes.crash(0, Crash::Now);
    cluster.nodes.restart(0);
    cluster.keeps_using(&[0, 1], 5);
}

#[test]
fn a_rebooted_host_does_not_answer_for_its_lost_containers() {
    let mut cluster = Cluster::new(1);
    cluster.nodes.crash(2, Crash::Now);
    cluster.probers.power_off(2);
    cluster.run(SECOND * 20);
    // The new agent creates its probe device, but its gossip never arrives.
    cluster.nodes.split(&[0, 1], &[2]);
    cluster.nodes.reboot(2);
    cluster.run(SECOND);
    cluster.nodes.crash(2, Crash::Now);
    cluster.nodes.heal();
    cluster.keeps_using(&[0, 1], 10);
}

#[test]
fn a_host_that_dies_while_the_local_agent_is_stopped_is_avoided_a_second_after_its_start() {
    let mut cluster = Cluster::new(1);
    [0, 2].into_iter().for_each(|host| cluster.nodes.crash(host, Crash::Now));
    cluster.probers.power_off(2);
    cluster.nodes.restart(0);
    cluster.run(SECOND);
    assert_eq!(cluster.used_by(0), [0, 1]);
}
