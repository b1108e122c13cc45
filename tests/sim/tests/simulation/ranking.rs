//! The ranking of a service's backends while the layers of their hosts fail in any order.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weft_api::{EndpointId, NetworkId};
use weft_node::Observation;
use weft_node::backend_reports::{Fault, Report};
use weft_node::endpoints::EndpointCommand;
use weft_planner::PEER_TABLE;
use weft_sim::nodes::{Crash, Nodes, Probers};

const SECOND: Duration = Duration::from_secs(1);
/// The first host has the clients, and is the Swarm's manager.
const HOSTS: usize = 4;
const VIRTUAL_IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 9, 0, 254));

#[derive(Debug)]
struct Backend {
    host: usize,
    endpoint: EndpointId,
    address: IpAddr,
}

struct Cluster {
    nodes: Nodes,
    probers: Probers,
    network: NetworkId,
    backends: Vec<Backend>,
}

impl Cluster {
    /// Starts one backend on each of these hosts.
    fn new(seed: u64, hosts: &[usize], is_swarm: bool) -> Self {
        let mut nodes = Nodes::formed(seed, HOSTS);
        nodes.create(0, "blue", "10.9.0.0/24".parse().ok());
        nodes.set_swarm_manager(0, is_swarm);
        nodes.quiet(SECOND * 60);
        let network = nodes.network_named(0, "blue").expect("the network");
        let joined = |nodes: &Nodes, host| -> Vec<_> {
            let all = nodes.node(host).endpoints().all().filter(|one| one.sandbox.is_some());
            // Only an engine's container has no first name of its own.
            let all = all.filter(|one| one.engine.is_some());
            all.filter_map(|one| Some((one.id, one.address?.ip()))).collect()
        };
        let mut backends = Vec::new();
        for host in 0..HOSTS {
            let count = hosts.iter().filter(|other| **other == host).count();
            // The simulated runtime abandons some attachments.
            for _ in 0..50 {
                if joined(&nodes, host).len() < count.max(1) {
                    nodes.attach(host, network);
                    nodes.quiet(SECOND * 60);
                }
            }
            let own = joined(&nodes, host).into_iter().take(count);
            backends.extend(own.map(|(endpoint, address)| Backend { host, endpoint, address }));
        }
        assert_eq!(backends.len(), hosts.len(), "seed {seed}");
        let mut cluster = Self { nodes, probers: Probers::default(), network, backends };
        for index in 0..hosts.len() {
            let Backend { host, endpoint, .. } = cluster.backends[index];
            let mut names = vec![format!("web.{index}"), "web".to_owned()];
            if is_swarm {
                names.push("tasks.web".to_owned());
            }
            let rename = EndpointCommand::Rename(names);
            cluster.nodes.with_node(host, |node, now| node.order(endpoint, rename, None, now));
            cluster.report(index, None, true);
        }
        cluster.run(SECOND * 7);
        cluster
    }

    fn run(&mut self, span: Duration) {
        self.nodes.run_probing(&mut self.probers, span);
    }

    /// Publishes what the backend's health checker would.
    fn report(&mut self, index: usize, fault: Option<Fault>, is_listening: bool) {
        let Backend { host, endpoint, .. } = self.backends[index];
        let passed = if is_listening { vec![VIRTUAL_IP] } else { Vec::new() };
        let (serves, last_resort_for) = match fault {
            Some(Fault::Paused | Fault::Stopping) => (Vec::new(), passed),
            _ => (passed, Vec::new()),
        };
        let report = Report { fault, last_resort_for };
        self.nodes.with_node(host, |node, now| {
            node.observe(Observation::Health(endpoint, report, Some(serves)), now);
        });
    }

    /// Names a backend like a ready task in this slot, or like a container of no service.
    fn name_task(&mut self, index: usize, slot: Option<u8>) {
        let Backend { host, endpoint, .. } = self.backends[index];
        let names = slot.map_or(vec!["other".to_owned()], |slot| {
            vec![format!("web.{slot}.id{index}"), "web".to_owned(), "tasks.web".to_owned()]
        });
        let rename = EndpointCommand::Rename(names);
        self.nodes.with_node(host, |node, now| node.order(endpoint, rename, None, now));
    }

    /// Returns whether the first host's network driver has a backend's forwarding entry.
    fn is_forwarded_to(&self, index: usize) -> bool {
        let entries = self.nodes.node(0).driver_entries(self.network, PEER_TABLE);
        entries.iter().any(|entry| *entry.key == self.backends[index].endpoint.to_string())
    }

    fn report_down(&mut self, hosts: &[usize], ids: &[weft_api::NodeId]) {
        let down = Vec::from_iter(hosts.iter().map(|host| ids[*host]));
        self.nodes.with_node(0, |node, now| node.report_swarm_nodes_down(&down, now));
    }

    /// Returns the backends that the first host selects, after comparing them with its resolver's.
    fn selected(&self) -> Vec<usize> {
        let key = (self.network, VIRTUAL_IP);
        let addresses = self.nodes.selected_backends(0).remove(&key).unwrap_or_default();
        let addresses = BTreeSet::from_iter(addresses);
        assert_eq!(self.nodes.resolver_backends(0, key), addresses);
        (0..self.backends.len())
            .filter(|it| addresses.contains(&self.backends[*it].address))
            .collect()
    }

    fn keeps_udp_flows(&self, index: usize) -> bool {
        let known =
            self.nodes.node(0).catalog().container(self.network, self.backends[index].endpoint);
        known.is_some_and(|one| one.keeps_udp_flows())
    }

    /// Checks a condition throughout `span`.
    #[track_caller]
    fn holds(&mut self, span: Duration, condition: impl Fn(&Self) -> bool) {
        for step in 0..span.as_millis() / 50 {
            self.run(SECOND / 20);
            assert!(condition(self), "after {} ms: {:?}", step * 50, self.selected());
        }
    }
}

/// A fault of one layer, with the index of its host or backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    Kernel(usize),
    Tunnel(usize),
    AgentFrozen(usize),
    AgentGone(usize),
    Engine(usize),
    SwarmNode(usize),
    Paused(usize),
    Stopping(usize),
    Server(usize),
}

/// Returns the backends that must get new connections, by the rules of the services reference.
fn model(backends: &[Backend], faults: &[Failure]) -> Vec<usize> {
    let has = |failure| faults.contains(&failure);
    let preference = |index: usize| {
        let host = backends[index].host;
        let is_silent = has(Failure::AgentFrozen(host)) || has(Failure::AgentGone(host));
        let worst_first = [
            has(Failure::Kernel(host)) || (has(Failure::Tunnel(host)) && is_silent),
            has(Failure::Tunnel(host)),
            has(Failure::SwarmNode(host)),
            has(Failure::Paused(index)),
            has(Failure::Stopping(index)),
            is_silent || has(Failure::Engine(host)),
        ];
        worst_first.iter().position(|is_set| *is_set).unwrap_or(worst_first.len())
    };
    let (unchecked, healthy) = (5, 6);
    let listening = Vec::from_iter((0..backends.len()).filter(|it| !has(Failure::Server(*it))));
    let hosts = |wanted| {
        let such = listening.iter().filter(|index| preference(**index) == wanted);
        such.map(|index| backends[*index].host).collect::<BTreeSet<_>>().len()
    };
    let best = listening.iter().map(|index| preference(*index)).max().unwrap_or_default();
    let least = if hosts(unchecked) > hosts(healthy) { unchecked } else { best };
    listening.iter().copied().filter(|index| preference(*index) >= least).collect()
}

fn draw(rng: &mut ChaCha8Rng, backends: usize, is_swarm: bool) -> Vec<Failure> {
    let mut faults = Vec::new();
    for host in 1..HOSTS {
        let agent =
            if rng.random() { Failure::AgentFrozen(host) } else { Failure::AgentGone(host) };
        let layers = [Failure::Kernel(host), Failure::Tunnel(host), agent, Failure::Engine(host)];
        faults.extend(layers.into_iter().chain(is_swarm.then_some(Failure::SwarmNode(host))));
    }
    for index in 0..backends {
        let is_paused = is_swarm || rng.random();
        faults.push(if is_paused { Failure::Paused(index) } else { Failure::Stopping(index) });
        faults.push(Failure::Server(index));
    }
    let share = rng.random_range(0.1..0.5);
    faults.retain(|_| rng.random_bool(share));
    faults.shuffle(rng);
    faults
}

#[test]
fn a_restart_of_under_10_s_changes_no_rank() {
    for seed in 0..30 {
        let mut cluster = Cluster::new(seed, &[1, 2, 3], false);
        cluster.run(Duration::from_millis(seed * 137 % 3000));
        cluster.nodes.crash(3, Crash::Now);
        cluster.holds(Duration::from_millis(9950), |cluster| cluster.selected() == [0, 1, 2]);
        cluster.nodes.restart(3);
        cluster.holds(SECOND * 10, |cluster| cluster.selected() == [0, 1, 2]);
    }
}

#[test]
fn udp_flows_stay_for_3_s_and_throughout_a_recovery() {
    for cut_ms in [1200, 2000, 2900] {
        let mut cluster = Cluster::new(1, &[1, 2, 3], false);
        let stays =
            |cluster: &Cluster| cluster.selected().contains(&2) || cluster.keeps_udp_flows(2);
        cluster.probers.blocked.insert(3);
        cluster.holds(Duration::from_millis(cut_ms), stays);
        assert_eq!(cluster.selected(), [0, 1]);
        cluster.probers.blocked.clear();
        cluster.holds(SECOND * 15, stays);
        cluster.probers.blocked.insert(3);
        cluster.holds(SECOND * 3, stays);
        cluster.run(SECOND);
        assert!(!stays(&cluster));
    }
}

#[test]
fn udp_flows_stay_with_a_backend_that_another_hosts_return_has_outranked() {
    let mut cluster = Cluster::new(1, &[1, 2, 3], false);
    [2, 3].into_iter().for_each(|host| cluster.nodes.crash(host, Crash::Now));
    cluster.run(SECOND * 30);
    assert_eq!(cluster.selected(), [0, 1, 2]);
    cluster.nodes.restart(2);
    cluster.holds(SECOND * 5, |it| it.selected().contains(&2) || it.keeps_udp_flows(2));
    assert_eq!(cluster.selected(), [0, 1]);
    cluster.run(SECOND * 3);
    assert!(!cluster.keeps_udp_flows(2));
}

#[test]
fn a_report_of_a_down_node_survives_its_managers_restart_but_not_its_silence() {
    let mut cluster = Cluster::new(1, &[2, 3], true);
    let down = [cluster.nodes.node(3).id()];
    cluster.nodes.set_swarm_manager(1, true);
    cluster.nodes.with_node(1, |node, now| node.report_swarm_nodes_down(&down, now));
    cluster.run(SECOND * 2);
    cluster.nodes.crash(1, Crash::Now);
    cluster.holds(SECOND * 5, |cluster| cluster.selected() == [0]);
    cluster.nodes.restart(1);
    cluster.holds(SECOND * 15, |cluster| cluster.selected() == [0]);
    cluster.nodes.crash(1, Crash::Now);
    cluster.run(SECOND * 20);
    assert_eq!(cluster.selected(), [0, 1]);
}

#[test]
fn the_replaced_task_of_a_single_replica_counts_as_gone_until_it_is_the_only_healthy_task() {
    for (slots, is_single) in [([1, 1], true), ([1, 2], false)] {
        let mut cluster = Cluster::new(1, &[2, 3], true);
        cluster.name_task(0, Some(slots[0]));
        cluster.name_task(1, Some(slots[1]));
        let down = [cluster.nodes.node(3).id()];
        cluster.nodes.set_swarm_manager(1, true);
        cluster.nodes.with_node(1, |node, now| node.report_swarm_nodes_down(&down, now));
        cluster.run(SECOND * 2);
        assert_eq!((cluster.selected(), cluster.is_forwarded_to(1)), (vec![0], !is_single));

        // An update stops the replacement.
        cluster.report(0, None, false);
        cluster.run(SECOND * 2);
        assert_eq!(cluster.selected().is_empty(), is_single);
        cluster.report(0, None, true);

        // The manager's report ends, and the clients' agent restarts.
        cluster.nodes.crash(1, Crash::Now);
        cluster.run(SECOND * 20);
        cluster.nodes.crash(0, Crash::Now);
        cluster.nodes.restart(0);
        let expected = if is_single { vec![0] } else { vec![0, 1] };
        cluster.holds(SECOND * 15, |it| {
            it.selected() == expected && it.is_forwarded_to(1) != is_single
        });

        cluster.name_task(0, None);
        cluster.run(SECOND * 2);
        assert!(cluster.selected().contains(&1) && cluster.is_forwarded_to(1));
    }
}

mod tier_ci {
    use super::*;

    #[test]
    fn any_order_of_faults_leads_to_the_selection_of_the_model() {
        for seed in 0..60 {
            let (mut rng, is_swarm) = (ChaCha8Rng::seed_from_u64(seed), seed % 2 == 0);
            let hosts = Vec::from_iter((0..=seed % 5).map(|_| rng.random_range(0..HOSTS)));
            let mut cluster = Cluster::new(seed, &hosts, is_swarm);
            let ids = Vec::from_iter((0..HOSTS).map(|host| cluster.nodes.node(host).id()));
            let (mut faults, mut mute, mut down) = (Vec::new(), BTreeSet::new(), Vec::new());
            for failure in draw(&mut rng, hosts.len(), is_swarm) {
                let host = match failure {
                    Failure::Kernel(host) => {
                        let others = Vec::from_iter((0..HOSTS).filter(|other| *other != host));
                        others.iter().for_each(|other| cluster.nodes.cut(host, *other));
                        others.iter().for_each(|other| cluster.nodes.cut(*other, host));
                        mute.insert(host);
                        None
                    }
                    Failure::Tunnel(host) => {
                        cluster.probers.blocked.insert(host);
                        None
                    }
                    Failure::AgentFrozen(host) => {
                        cluster.nodes.stall(host, SECOND * 200);
                        mute.insert(host);
                        None
                    }
                    Failure::AgentGone(host) => {
                        cluster.nodes.crash(host, Crash::Now);
                        mute.insert(host);
                        None
                    }
                    Failure::SwarmNode(host) => {
                        down.push(host);
                        cluster.report_down(&down, &ids);
                        None
                    }
                    Failure::Engine(host) => Some(host),
                    Failure::Paused(index) | Failure::Stopping(index) | Failure::Server(index) => {
                        Some(cluster.backends[index].host)
                    }
                };
                // No other node learns of a fault that only a silent agent could report.
                if host.is_some_and(|host| mute.contains(&host)) {
                    continue;
                }
                faults.push(failure);
                for index in (0..hosts.len()).filter(|_| host.is_some()) {
                    let own = cluster.backends[index].host;
                    let reported = [
                        (Failure::Paused(index), Fault::Paused),
                        (Failure::Stopping(index), Fault::Stopping),
                        (Failure::Engine(own), Fault::EngineUnresponsive),
                    ];
                    let fault =
                        reported.into_iter().find(|(it, _)| faults.contains(it)).map(|it| it.1);
                    if Some(own) == host {
                        cluster.report(index, fault, !faults.contains(&Failure::Server(index)));
                    }
                }
                cluster.run(Duration::from_millis(rng.random_range(1500..6000)));
            }
            // With several failed peers, gossip needs more rounds to miss each of them.
            cluster.run(SECOND * 30);
            let expected = model(&cluster.backends, &faults);
            assert_eq!(
                cluster.selected(),
                expected,
                "seed {seed}: {faults:?} {:?}",
                cluster.backends
            );
            assert!((0..hosts.len()).all(|index| !cluster.keeps_udp_flows(index)), "seed {seed}");
            cluster.nodes.crash(0, Crash::Now);
            cluster.nodes.restart(0);
            cluster.holds(SECOND * 15, |cluster| cluster.selected() == expected);
        }
    }

    #[test]
    fn a_frozen_or_killed_agent_is_avoided_within_15_s() {
        for seed in 0..100 {
            let mut cluster = Cluster::new(seed, &[1, 2, 3], false);
            cluster.run(Duration::from_millis(seed * 137 % 3000));
            if seed % 2 == 0 {
                cluster.nodes.stall(3, SECOND * 60);
            } else {
                cluster.nodes.crash(3, Crash::Now);
            }
            cluster.run(SECOND * 15);
            assert_eq!(cluster.selected(), [0, 1], "seed {seed}");
        }
    }
}
