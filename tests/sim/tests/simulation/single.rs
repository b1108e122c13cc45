//! A single service never has clients on two hosts' containers (ADR 94).
//!
//! The model lists the owners in the order of the moves. A host may lead its clients only to one
//! owner, and never to an earlier one than it has used or must have learned of.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weft_api::access::Publication;
use weft_api::{Definition, EndpointId, NetworkId, NodeId};
use weft_ipam::{Request, Space, Want};
use weft_names::{Directory, NameMode, Project, Transport, View, ViewNetwork};
use weft_networkdb::Reach;
use weft_node::Node;
use weft_node::access::{self, Published};
use weft_node::catalog::{Catalog, Single};
use weft_node::endpoints::EndpointCommand;
use weft_node::projects::mode;
use weft_node::services::ServiceName;
use weft_node::services::single::{self, Labelled, Start};
use weft_sim::nodes::{Crash, Nodes};

const HOSTS: usize = 4;
const SEEDS: u64 = 6;
const STEPS: usize = 40;
const TICK: Duration = Duration::from_millis(200);
/// Long enough for connected hosts to find each other again, and to exchange their records.
const SETTLE: Duration = Duration::from_secs(60);
const CONTAINER_NAMES: [&str; 2] = ["shop-db-1", "db"];
const QUERIES: [&str; 4] = ["db", "db.shop", "tasks.db", "shop-db-1"];

type Outcome = Result<(), String>;

/// A deliberate bug in the agent around the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bug {
    /// A host takes the service whenever it starts the container.
    TakesOver,
    /// The resolver lets the engine answer the service's names.
    AsksEngine,
}

#[derive(Default)]
struct Host {
    database: Option<EndpointId>,
    resolver: Directory,
    /// The snapshot that the resolver has.
    catalog: Option<Catalog>,
    /// The position of the earliest owner that the host may still use.
    earliest: usize,
}

struct Cluster {
    nodes: Nodes,
    network: Definition,
    virtual_ip: IpAddr,
    hosts: Vec<Host>,
    /// Empty while the hosts may disagree about the first owner.
    owners: Vec<NodeId>,
    bug: Option<Bug>,
}

const fn labelled<'c>(project: Option<&'c Project>, names: &'c [String]) -> Labelled<'c> {
    Labelled { project, names, networks: &[] }
}

impl Cluster {
    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut nodes = Nodes::formed(seed, HOSTS);
        nodes.create(0, "shop", "10.9.0.0/22".parse().ok());
        nodes.quiet(SETTLE);
        let network = nodes.node(0).db().definition_by_name("shop").expect("a network").clone();
        let names = [NameMode::Project, NameMode::Shared][usize::from(seed % 2 == 1)];
        nodes
            .with_node(0, |node, now| node.write(mode::set(node, &network, names), now))
            .expect("a small record");
        let space = Space::Subnet { network: network.id, pool: network.subnets[0].pool };
        let purpose = ServiceName { name: "db".to_owned(), port: None }.purpose();
        nodes.reserve(0, Request { space, want: Want::First, within: None, purpose });
        let mut publication = Publication::default();
        publication.ports.push("5432:5432".parse().expect("a port mapping"));
        let published = Some(Published { publication, labels_of: None });
        let key = (network.id, "db");
        nodes
            .with_node(0, |node, now| node.write(access::set_published(node, key, published), now))
            .expect("a small record");
        // These are the clients. They also give each host addresses for a partition.
        (0..2 * HOSTS).for_each(|request| nodes.attach(request % HOSTS, network.id));
        nodes.run(SETTLE);
        let virtual_ip = nodes.node(0).catalog().network(network.id).services()[0].addresses[0];
        let hosts = (0..HOSTS).map(|_| Host::default()).collect();
        Self { nodes, network, virtual_ip, hosts, owners: Vec::new(), bug }
    }

    /// Uses a network in which no command has created `db` for all projects.
    fn without_service(names: NameMode) -> Self {
        let mut this = Self::new(0, None);
        let id = this.create_network("apps");
        this.network = this.nodes.node(0).db().definition(id).expect("a network").clone();
        (0..2 * HOSTS).for_each(|request| this.nodes.attach(request % HOSTS, id));
        this.switch(names);
        this
    }

    fn single(&self, host: usize) -> Option<Single> {
        self.nodes.node(host).catalog().network(self.network.id).single("db", None).cloned()
    }

    /// Starts a container, which runs for a moment before the agent has read its labels. It always
    /// reports itself as a backend, which a real agent does only on the owner.
    fn start_database(&mut self, host: usize, has_label: bool) -> Outcome {
        let id = self.network.id;
        // Only an engine's containers can share their names, and the simulator picks the runtime.
        for _ in 0..30 {
            let known = self.nodes.endpoints(host);
            if self.hosts[host].database.is_some() {
                break;
            }
            self.nodes.attach(host, id);
            self.run(TICK * 2)?;
            let all = Vec::from_iter(
                self.nodes.node(host).endpoints().all().filter(|it| it.network == id),
            );
            let new = all.iter().find(|it| it.sandbox.is_some() && !known.contains(&(it.id, id)));
            match new.map(|it| (it.id, it.engine.is_some())) {
                Some((endpoint, true)) => self.hosts[host].database = Some(endpoint),
                Some((endpoint, false)) => self.nodes.detach(host, endpoint),
                None => {}
            }
        }
        let Some(endpoint) = self.hosts[host].database else { return Ok(()) };
        self.run(TICK)?;
        let (names, serves) = (CONTAINER_NAMES.map(str::to_owned), vec![self.virtual_ip]);
        let taken = self.single(host).filter(|_| self.bug == Some(Bug::TakesOver));
        self.nodes.with_node(host, |node, now| {
            if let Some(service) = &taken {
                node.write(single::move_to(node, (&self.network, service), node.id()), now)
                    .expect("a small record");
            }
            if has_label {
                node.write(
                    single::declare_by_label(node, (id, "db"), labelled(None, &names), Start::New),
                    now,
                )
                .expect("a small record");
            }
            node.order(endpoint, EndpointCommand::Rename(names.to_vec()), None, now);
            node.order(endpoint, EndpointCommand::Serve(serves), None, now);
        });
        Ok(())
    }

    /// Runs `weft service move`, unless the host may have missed a move.
    fn move_to(&mut self, host: usize, target: usize) {
        if self.hosts[host].earliest + 1 < self.owners.len() || !self.nodes.runs(target) {
            return;
        }
        let (service, owner) = (self.single(host).expect("a record"), self.nodes.node(target).id());
        let service = (&self.network, &service);
        self.nodes
            .with_node(host, |node, now| node.write(single::move_to(node, service, owner), now))
            .expect("a small record");
        self.hosts[host].earliest = self.owners.len();
        self.owners.push(owner);
    }

    fn power_on(&mut self, host: usize, has_rebooted: bool) {
        if !has_rebooted {
            return self.nodes.restart(host);
        }
        self.nodes.reboot(host);
        self.hosts[host] = Host { earliest: self.hosts[host].earliest, ..Host::default() };
        self.nodes.attach(host, self.network.id);
    }

    fn end_faults(&mut self) -> Outcome {
        self.nodes.heal();
        for host in 0..HOSTS {
            if self.nodes.is_down(host) {
                self.power_on(host, false);
            }
        }
        self.settle()
    }

    /// Removes a failed host, which then returns and joins as a new node.
    fn remove(&mut self, host: usize) -> Outcome {
        let other = (host + 1) % HOSTS;
        self.end_faults()?;
        self.nodes.crash(host, Crash::Now);
        self.settle()?;
        self.nodes.forget(other, &[host], Reach::Everyone);
        self.settle()?;
        self.end_faults()?;
        if !self.nodes.runs(host) {
            self.hosts[host] = Host { earliest: self.hosts[other].earliest, ..Host::default() };
            self.nodes.join(host, &[other]);
            self.settle()?;
            self.nodes.attach(host, self.network.id);
        }
        Ok(())
    }

    /// Waits until each host must know what the hosts on its side know.
    fn settle(&mut self) -> Outcome {
        self.run(SETTLE)?;
        let running = Vec::from_iter(self.nodes.members());
        for &host in &running {
            let side = running.iter().filter(|it| **it == host || self.nodes.reaches(host, **it));
            self.hosts[host].earliest =
                side.map(|it| self.hosts[*it].earliest).max().expect("the host itself");
        }
        self.run(TICK)
    }

    fn run(&mut self, span: Duration) -> Outcome {
        for _ in 0..span.as_millis() / TICK.as_millis() {
            self.check()?;
            self.nodes.run(TICK);
        }
        Ok(())
    }

    fn check(&mut self) -> Outcome {
        for host in Vec::from_iter(self.nodes.members().filter(|_| !self.owners.is_empty())) {
            let (reached, earliest) = (self.reached_from(host), self.hosts[host].earliest);
            let allowed = &self.owners[earliest..];
            let Some(first) = reached.first() else { continue };
            let position = allowed.iter().position(|it| it == first).filter(|_| reached.len() == 1);
            self.hosts[host].earliest += position.ok_or_else(|| {
                format!("the clients of host {host} reach {reached:?}, not one of {allowed:?}")
            })?;
        }
        Ok(())
    }

    /// Lists the nodes to which a host's virtual IP, published port, resolver or engine leads.
    fn reached_from(&mut self, host: usize) -> BTreeSet<NodeId> {
        let (node, id) = (self.nodes.node(host), self.network.id);
        let (catalog, Host { database, resolver, catalog: sent, .. }) =
            (node.catalog(), &mut self.hosts[host]);
        let withheld = catalog.withheld_update(sent.as_ref());
        let updates = (catalog.project_updates(sent.as_ref()))
            .chain(withheld.filter(|_| self.bug != Some(Bug::AsksEngine)))
            .chain(catalog.dns_updates(&sent.clone().unwrap_or_default()))
            .chain(catalog.service_updates(sent.as_ref()));
        for update in Vec::from_iter(updates) {
            resolver.apply(update);
        }
        *sent = Some(catalog.clone());

        let (mut addresses, mut reached) = (Vec::new(), BTreeSet::new());
        let view = View::new(vec![ViewNetwork::weft(id, "shop".to_owned())]);
        for query in QUERIES.map(|name| weft_names::ask(0, name).expect("a valid name")) {
            if let Some(response) = resolver.answer_in(&query, &view, Transport::Udp, 0) {
                addresses.extend(weft_names::addresses(&response).unwrap_or_default());
            } else if database.is_some() && resolver.withheld(&query, &view).is_none() {
                reached.insert(node.id());
            }
        }
        let balanced = (id, self.virtual_ip);
        addresses.extend(self.nodes.resolver_backends(host, balanced));
        addresses.extend(self.nodes.selected_backends(host).remove(&balanced).unwrap_or_default());
        let forwarded = access::desired(node).networks.remove(&id).unwrap_or_default();
        addresses.extend(forwarded.published.values().flat_map(|it| it.backends.keys()));
        let known = catalog.network(id);
        let databases = known.containers().map(|(_, it)| it).filter(|it| it.has_name("db"));
        let used = databases.filter(|it| it.addresses.iter().any(|ip| addresses.contains(ip)));
        reached.extend(used.map(|it| it.node));
        reached
    }

    fn step(&mut self, rng: &mut ChaCha8Rng) -> Outcome {
        let (host, other) = (rng.random_range(0..HOSTS), rng.random_range(0..HOSTS));
        match rng.random_range(0..20) {
            _ if self.nodes.is_down(host) => self.power_on(host, rng.random_bool(0.6)),
            0..6 => self.start_database(host, rng.random_bool(0.7))?,
            6..8 => {
                if let Some(endpoint) = self.hosts[host].database.take() {
                    self.nodes.detach(host, endpoint);
                }
            }
            8..11 => self.nodes.crash(host, Crash::Now),
            11..14 if self.nodes.is_split() => self.nodes.heal(),
            11..14 => {
                let (one, rest): (Vec<_>, Vec<_>) =
                    (0..HOSTS).partition(|it| [host, other].contains(it));
                self.nodes.split(&one, &rest);
            }
            14..18 => self.move_to(host, other),
            18 => {
                for host in Vec::from_iter(self.nodes.members()) {
                    self.nodes.crash(host, Crash::Now);
                }
                self.power_on(host, true);
            }
            _ => self.remove(host)?,
        }
        if rng.random_bool(0.2) { self.settle() } else { self.run(TICK * rng.random_range(0..10)) }
    }

    fn assert_all_reach(&mut self, owner: usize, context: &str) {
        let expected = BTreeSet::from([self.nodes.node(owner).id()]);
        for host in 0..HOSTS {
            assert_eq!(self.reached_from(host), expected, "{context}, host {host}");
        }
    }

    /// Reads the label of a project's container, and returns the service's owner.
    fn declare(&mut self, host: usize, network: NetworkId, project: &str) -> String {
        let project: Project = project.parse().expect("a name");
        let container = labelled(Some(&project), &[]);
        self.nodes.with_node(host, |node, now| {
            node.write(single::declare_by_label(node, (network, "db"), container, Start::New), now)
                .expect("a small record");
        });
        self.nodes.run(SETTLE);
        let known = self.nodes.node(host).catalog().network(network);
        known.single("db", Some(&project)).expect("a record").owner_name.clone()
    }

    fn switch(&mut self, names: NameMode) {
        self.nodes
            .with_node(0, |node, now| node.write(mode::set(node, &self.network, names), now))
            .expect("a small record");
        self.nodes.run(SETTLE);
    }

    fn create_network(&mut self, name: &str) -> NetworkId {
        self.nodes.create(0, name, None);
        self.nodes.run(SETTLE);
        self.nodes.network_named(0, name).expect("a network")
    }

    fn rivals(&self, host: usize) -> Vec<String> {
        single::rivals(self.nodes.node(host), &self.network, &self.single(host).expect("a record"))
    }
}

fn run_schedule(seed: u64, bug: Option<Bug>) -> Result<Cluster, String> {
    let (mut cluster, mut rng) = (Cluster::new(seed, bug), ChaCha8Rng::seed_from_u64(seed));
    cluster.start_database(0, true)?;
    cluster.settle()?;
    cluster.owners.push(cluster.nodes.node(0).id());
    (0..STEPS).try_for_each(|_| cluster.step(&mut rng))?;
    cluster.end_faults()?;
    Ok(cluster)
}

#[test]
fn the_check_catches_the_planted_bugs() {
    for bug in [Bug::TakesOver, Bug::AsksEngine] {
        assert!((0..SEEDS).any(|seed| run_schedule(seed, Some(bug)).is_err()), "{bug:?}");
    }
}

#[test]
fn the_larger_side_of_a_partition_keeps_a_service_that_both_have_started_first() {
    for (seed, (alone, winner)) in (0..).zip([(0, 1), (1, 0), (3, 2), (2, 3)]) {
        let mut cluster = Cluster::new(seed, None);
        cluster.nodes.split(&[alone], &Vec::from_iter((0..HOSTS).filter(|it| *it != alone)));
        cluster.settle().unwrap();
        [alone, winner].into_iter().for_each(|host| cluster.start_database(host, true).unwrap());
        cluster.end_faults().unwrap();
        cluster.assert_all_reach(winner, &format!("seed {seed}"));
        for host in 0..HOSTS {
            assert_eq!(cluster.rivals(host), [format!("host-{alone}")], "seed {seed}");
        }
        cluster.move_to(alone, winner);
        cluster.settle().unwrap();
        assert_eq!(cluster.rivals(winner), [""; 0], "seed {seed}");
    }
}

#[test]
fn a_commands_service_goes_to_the_first_host_that_runs_it_and_ends_only_with_its_removal() {
    let mut cluster = Cluster::new(0, None);
    let (network, names) = (cluster.network.clone(), ["db".to_owned()]);
    let declared = |node: &mut Node, now| {
        node.write(single::declare_by_command(node, (&network, "db"), None), now)
    };
    cluster.nodes.with_node(0, declared).unwrap();
    for host in [2, 1] {
        cluster.settle().unwrap();
        cluster.start_database(host, false).unwrap();
    }
    cluster.settle().unwrap();
    cluster.assert_all_reach(2, "after the first start");

    for host in 0..HOSTS {
        for (endpoint, _) in cluster.nodes.endpoints(host) {
            cluster.nodes.detach(host, endpoint);
        }
    }
    cluster.settle().unwrap();
    cluster.nodes.delete(0, network.id);
    cluster.settle().unwrap();
    cluster.nodes.create(1, "shop", None);
    cluster.settle().unwrap();
    let new = cluster.nodes.node(1).db().definition_by_name("shop").expect("a network").clone();
    assert_ne!(new.id, network.id);
    cluster.network = new.clone();
    let mut declare_on = |host: usize, start, ends_first: bool| {
        cluster.nodes.with_node(host, |node, now| {
            if ends_first {
                let ended = single::end(node, (&new, "db"), None);
                assert!(!ended.is_empty());
                node.write(ended, now).unwrap();
            }
            node.write(
                single::declare_by_label(node, (new.id, "db"), labelled(None, &names), start),
                now,
            )
            .unwrap();
        });
        cluster.settle().unwrap();
        cluster.single(0).expect("a record").owner_name
    };
    assert_eq!(declare_on(1, Start::New, false), "host-2");
    assert_eq!(declare_on(1, Start::New, true), "host-1");
    assert_eq!(declare_on(3, Start::Earlier, true), "host-1");
}

#[test]
fn a_label_on_a_second_host_leaves_the_service_with_the_host_that_runs_it() {
    for seed in 0..2 {
        let mut cluster = Cluster::new(seed, None);
        for (host, has_label) in [(2, false), (1, true)] {
            cluster.start_database(host, has_label).unwrap();
            cluster.settle().unwrap();
        }
        cluster.assert_all_reach(2, &format!("seed {seed}"));
    }
}

#[test]
fn sharing_a_name_is_a_conflict_if_it_would_take_a_service_from_a_host() {
    let mut cluster = Cluster::without_service(NameMode::Project);
    let id = cluster.network.id;
    let count = |it: &Cluster| single::hosts_in_conflict(it.nodes.node(0), (id, "db"), None).len();
    cluster.declare(0, id, "alpha");
    assert_eq!(count(&cluster), 0);
    cluster.declare(1, id, "wiki");
    assert_eq!(count(&cluster), 2);
    cluster.start_database(2, false).unwrap();
    cluster.settle().unwrap();
    assert_eq!(count(&cluster), 3);
}

#[test]
fn the_larger_side_wins_a_shared_name_that_two_projects_have_declared() {
    let mut cluster = Cluster::new(1, None);
    let id = cluster.network.id;
    cluster.nodes.split(&[0], &[1, 2, 3]);
    cluster.settle().unwrap();
    cluster.declare(0, id, "alpha");
    cluster.declare(1, id, "shop");
    cluster.end_faults().unwrap();
    assert_eq!(cluster.single(0).expect("a record").owner_name, "host-1");
    assert_eq!(cluster.rivals(2), ["host-0"]);
    cluster.move_to(2, 1);
    assert_eq!(cluster.rivals(2), [""; 0]);
}

#[test]
fn a_project_keeps_the_owner_of_a_shared_name_when_it_gets_its_own_names() {
    let mut cluster = Cluster::without_service(NameMode::Shared);
    let id = cluster.network.id;
    for (host, project) in [(0, "alpha"), (0, "shop"), (1, "shop"), (1, "wiki")] {
        assert_eq!(cluster.declare(host, id, project), "host-0");
    }
    cluster.move_to(0, 2);
    cluster.switch(NameMode::Project);
    assert_eq!(cluster.declare(1, id, "shop"), "host-2");
    assert_eq!(cluster.declare(1, id, "wiki"), "host-1");
}

#[test]
fn a_projects_service_has_the_same_owner_in_an_added_or_renamed_network() {
    let mut cluster = Cluster::new(0, None);
    let [back, jobs, renamed] = ["back", "jobs", "renamed"].map(|it| cluster.create_network(it));
    assert_eq!(cluster.declare(2, back, "shop"), "host-2");
    assert_eq!(cluster.declare(1, jobs, "shop"), "host-2");
    assert_eq!(cluster.declare(1, cluster.network.id, "wiki"), "host-1");
    for network in [back, jobs] {
        cluster.nodes.delete(0, network);
        cluster.settle().unwrap();
    }
    assert_eq!(cluster.declare(1, renamed, "shop"), "host-2");
}

mod tier_ci {
    use super::*;

    #[test]
    fn clients_reach_only_the_owner_through_crashes_reboots_partitions_moves_and_removals() {
        let (mut moves, mut removals) = (0, 0);
        for seed in 0..SEEDS {
            let mut cluster =
                run_schedule(seed, None).unwrap_or_else(|it| panic!("seed {seed}: {it}"));
            moves += cluster.owners.len() - 1;
            removals += cluster.nodes.tally().returned;
            cluster.move_to(0, 1);
            (0..HOSTS).for_each(|host| cluster.start_database(host, true).unwrap());
            cluster.settle().unwrap_or_else(|it| panic!("seed {seed}: {it}"));
            cluster.assert_all_reach(1, &format!("seed {seed}"));
            assert_eq!(cluster.rivals(2), [""; 0], "seed {seed}");
        }
        assert!(moves > 0 && removals > 0, "{moves} moves, {removals} removals");
    }
}

#[test]
fn an_owner_survives_a_network_whose_name_has_the_form_of_an_id() {
    for name in ["customerportalproduction1", "docker-0123456789ab"] {
        let mut cluster = Cluster::new(0, None);
        let old = cluster.create_network(name);
        assert_eq!(cluster.declare(2, old, "shop"), "host-2");
        cluster.nodes.delete(0, old);
        cluster.nodes.run(SETTLE);
        let new = cluster.create_network(name);
        assert_ne!(new, old);
        assert_eq!(cluster.declare(1, new, "shop"), "host-2", "{name}");
    }
}
