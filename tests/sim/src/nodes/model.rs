//! The reference model: the state that every node must have after convergence.
//!
//! It uses only external observations: the members' disks, their endpoints, and the responses to
//! clients. It knows nothing about the replication protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::{Definition, EndpointId, NetworkId, NodeId, Space};
use weft_collections::SortedMap;
use weft_names::InNetwork;
use weft_networkdb::{MemberState, RecordKind};
use weft_node::endpoints::Endpoint;
use weft_node::{HOSTNAMES_TABLE, Hostnames, NAMES_TABLE};
use weft_planner::op::{FdbEntry, Neighbour};
use weft_planner::{PEER_TABLE, names};

use super::Nodes;

/// The observable state of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct View {
    /// Live members.
    pub(super) alive: BTreeSet<NodeId>,
    /// Unreachable members that have neither left nor been removed with `weft forget`.
    pub(super) failed: BTreeSet<NodeId>,
    /// Active networks. The value is true if the network is frozen (accepts no new endpoints).
    pub(super) networks: SortedMap<NetworkId, bool>,
    /// Deleted networks.
    pub(super) deleted: BTreeSet<NetworkId>,
    /// The value of every cluster-wide record, by record kind and subject.
    pub(super) records: SortedMap<(RecordKind, Vec<u8>), Vec<u8>>,
    /// The entries of each attached network, with their owners.
    pub(super) tables: SortedMap<NetworkId, SortedMap<String, NodeId>>,
    /// The resolver's endpoint names and virtual IP backends, by network.
    pub(super) resolver: SortedMap<NetworkId, (EndpointNames, Backends)>,
    /// The kernel state, by namespace.
    pub(super) kernel: SortedMap<String, NamespaceState>,
}

/// The names of endpoints.
pub(super) type EndpointNames = SortedMap<EndpointId, Vec<String>>;

/// The backend addresses of each virtual IP.
pub(super) type Backends = BTreeMap<IpAddr, BTreeSet<IpAddr>>;

/// The kernel state of one network on one host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NamespaceState {
    pub(super) ports: BTreeSet<String>,
    pub(super) fdb: BTreeSet<FdbEntry>,
    pub(super) neighbours: BTreeSet<Neighbour>,
}

/// The observed state of the whole cluster.
pub(super) struct Model<'a> {
    nodes: &'a Nodes,
    alive: BTreeSet<NodeId>,
    records: SortedMap<(RecordKind, Vec<u8>), Vec<u8>>,
    networks: SortedMap<NetworkId, bool>,
    deleted: BTreeSet<NetworkId>,
    /// Every endpoint, its host and its node.
    endpoints: Vec<(usize, NodeId, &'a Endpoint)>,
}

impl<'a> Model<'a> {
    pub(super) fn of(nodes: &'a Nodes) -> Self {
        let mut records = SortedMap::new();
        for host in nodes.members() {
            for (key, value) in nodes.hosts[host].disk.of(Space::Records) {
                if let Some((kind, subject)) = key.split_first() {
                    // All disks should have the same cluster-wide records, so keep the first copy.
                    // The later comparison with each node reports any difference.
                    records.entry((RecordKind(*kind), subject.to_vec())).or_insert(value.to_vec());
                }
            }
        }
        let of_kind = |kind: RecordKind| -> BTreeSet<NetworkId> {
            let subjects = records.keys().filter(|(of, _)| *of == kind);
            let ids = subjects.filter_map(|(_, subject)| subject.as_slice().try_into().ok());
            ids.map(NetworkId::from_bytes).collect()
        };
        let mut deleted = of_kind(RecordKind::DELETED);
        let pages = records.iter().filter(|((kind, _), _)| *kind == RecordKind::ARCHIVED_NETWORKS);
        deleted.extend(pages.flat_map(|(_, page)| archived(page)));
        let defined = of_kind(RecordKind::DEFINITION);
        let in_force = defined.difference(&deleted);
        let in_force: Vec<&Definition> =
            in_force.filter_map(|id| nodes.ledger.defined.get(id)).collect();
        let networks = in_force.iter().map(|one| (one.id, is_frozen(one, &in_force))).collect();
        let members = || nodes.members();
        let alive = members().filter_map(|host| nodes.hosts[host].id()).collect();
        let endpoints = members()
            .flat_map(|host| {
                let node = nodes.node(host).id();
                nodes.node(host).endpoints().all().map(move |e| (host, node, e))
            })
            .collect();
        Self { nodes, alive, records, networks, deleted, endpoints }
    }

    /// Returns a network whose creation or deletion was acknowledged to a client, but is missing
    /// from the cluster's final state.
    pub(super) fn forgets(&self) -> Option<NetworkId> {
        let ledger = &self.nodes.ledger;
        if self.alive.is_empty() {
            // All members have left, so no cluster remains that could store the networks.
            return None;
        }
        let known = |id: &NetworkId| self.deleted.contains(id) || self.networks.contains_key(id);
        let mut lost = ledger.acknowledged.keys().filter(|id| !known(id));
        // After a partition, a deleted network may still exist: an isolated node can delete the
        // network and then leave, so that the other nodes never learn of the deletion.
        let may_be_back = ledger.allowance.partitioned;
        let is_back = |id: &&NetworkId| !may_be_back && !self.deleted.contains(*id);
        let mut back = ledger.acknowledged_gone.iter().filter(is_back);
        lost.next().or_else(|| back.next()).copied()
    }

    /// The expected state of a member.
    pub(super) fn member(&self, host: usize) -> View {
        let here: BTreeSet<NetworkId> =
            self.of_host(host).map(|endpoint| endpoint.network).collect();
        let entries = |network: &NetworkId| {
            let joined = self.of_network(*network).filter(|(.., e)| e.sandbox.is_some());
            let peers = joined.map(|(_, node, e)| (e.id.to_string(), node));
            let named = self.of_network(*network).filter(|(.., e)| !e.is_known_outside());
            let names = named.map(|(_, node, e)| (format!("name {}", e.name), node));
            let called = self.of_network(*network).filter(|(.., e)| e.sandbox.is_some());
            let called =
                called.map(|(_, node, e)| (hostnames(&e.id.to_string(), &e.hostnames()), node));
            let called = called.filter(|(entry, _)| !entry.ends_with(' '));
            (*network, peers.chain(names).chain(called).collect())
        };
        View {
            alive: self.alive.clone(),
            failed: BTreeSet::new(),
            networks: self.networks.clone(),
            deleted: self.deleted.clone(),
            records: self.records.clone(),
            tables: here.iter().map(entries).collect(),
            resolver: here.iter().map(|network| (*network, self.resolver(*network))).collect(),
            kernel: self.kernel(host),
        }
    }

    fn resolver(&self, network: NetworkId) -> (EndpointNames, Backends) {
        let joined = self.of_network(network).filter(|(.., e)| e.sandbox.is_some());
        let called = joined.map(|(.., endpoint)| (endpoint.id, endpoint.hostnames()));
        let called = called.filter(|(_, names)| !names.is_empty()).collect();
        let mut behind = Backends::new();
        for (.., endpoint) in self.of_network(network) {
            for address in endpoint.sandbox.iter().flat_map(|sandbox| &sandbox.serves) {
                let its = endpoint.addresses().map(|address| address.ip());
                behind.entry(*address).or_default().extend(its);
            }
        }
        (called, behind)
    }

    /// The expected kernel state of a host: a namespace for each network with a local endpoint,
    /// with FDB and neighbour entries for each remote endpoint.
    pub(super) fn kernel(&self, host: usize) -> SortedMap<String, NamespaceState> {
        let mut kernel: SortedMap<String, NamespaceState> = SortedMap::new();
        for here in self.of_host(host).filter(|here| here.sandbox.is_some()) {
            let wires = kernel.entry(names::namespace(here.network)).or_default();
            wires.ports.insert(names::port(here.id));
            for (there, _, endpoint) in self.of_network(here.network) {
                if there != host
                    && endpoint.sandbox.is_some()
                    && let (Some(mac), Some(address)) = (endpoint.mac, endpoint.address)
                {
                    let ip = address.ip();
                    let vtep = self.nodes.hosts[there].vtep();
                    wires.fdb.insert(FdbEntry { mac, vtep });
                    wires.neighbours.insert(Neighbour { ip, mac });
                }
            }
        }
        kernel
    }

    fn of_host(&self, host: usize) -> impl Iterator<Item = &'a Endpoint> {
        let of = self.endpoints.iter().filter(move |(index, ..)| *index == host);
        of.map(|(.., endpoint)| *endpoint)
    }

    fn of_network(
        &self,
        network: NetworkId,
    ) -> impl Iterator<Item = (usize, NodeId, &'a Endpoint)> {
        let of = self.endpoints.iter().filter(move |(.., e)| e.network == network);
        of.map(|(host, node, endpoint)| (*host, *node, *endpoint))
    }
}

/// Lists the deleted networks in a page of the archive.
fn archived(page: &[u8]) -> impl Iterator<Item = NetworkId> {
    page.chunks(20).filter_map(|entry| entry.first_chunk().copied().map(NetworkId::from_bytes))
}

/// Formats an endpoint's hostnames as one entry.
fn hostnames(id: &str, names: &[String]) -> String {
    format!("hostnames of {id}: {}", names.join(" "))
}

/// Returns whether a network must be frozen (accept no new endpoints), because its name or pool
/// conflicts with a network that was created earlier in Lamport time.
fn is_frozen(one: &Definition, all: &[&Definition]) -> bool {
    let lower = |other: &&&Definition| (other.stamp, other.id) < (one.stamp, one.id);
    all.iter().filter(lower).any(|other| clash(one, other))
}

/// Returns whether two networks have the same name or overlapping pools.
pub(super) fn clash(one: &Definition, other: &Definition) -> bool {
    let overlap = |a: &weft_api::Subnet, b: &weft_api::Subnet| {
        a.pool.contains(b.pool.ip()) || b.pool.contains(a.pool.ip())
    };
    one.name == other.name
        || one.subnets.iter().any(|a| other.subnets.iter().any(|b| overlap(a, b)))
}

impl View {
    /// The actual state of a member.
    pub(super) fn of(nodes: &Nodes, host: usize) -> Self {
        let db = nodes.node(host).db();
        let standing = |state: MemberState| -> BTreeSet<NodeId> {
            db.members().filter(|member| member.state == state).map(|member| member.id).collect()
        };
        let mut failed = standing(MemberState::Failed);
        failed.extend(standing(MemberState::Suspect));
        let records = KINDS.into_iter().flat_map(|kind| {
            db.records(kind).map(move |(subject, state)| ((kind, subject.to_vec()), state.to_vec()))
        });
        let tables = db.own_attachments().into_iter().map(|network| {
            let peers = db.walk(network, PEER_TABLE);
            let peers = peers.map(|entry| (entry.key.to_string(), entry.owner));
            let names = db.walk(network, NAMES_TABLE);
            let names = names.map(|entry| (format!("name {}", entry.key), entry.owner));
            let called = db.walk(network, HOSTNAMES_TABLE).map(|entry| {
                let read = Hostnames::decode(&entry.value).map(|one| one.names);
                (hostnames(&entry.key, &read.unwrap_or_default()), entry.owner)
            });
            (network, peers.chain(names).chain(called).collect())
        });
        let resolver = db.own_attachments().into_iter().map(|network| {
            let of = InNetwork { network, name: String::new() };
            let zone = nodes.process(host).directory.zone();
            let called = zone.all().filter(|(its, ..)| *its == network);
            let called = called.map(|(_, endpoint, called, _)| (endpoint, called.names.clone()));
            (network, (called.collect(), zone.backends(&[of])))
        });
        let deleted = db.records(RecordKind::DELETED);
        let deleted = deleted.filter_map(|(subject, _)| subject.try_into().ok());
        let archived =
            db.records(RecordKind::ARCHIVED_NETWORKS).flat_map(|(_, page)| archived(page));
        Self {
            alive: standing(MemberState::Alive),
            failed,
            networks: db.definitions().map(|one| (one.id, db.is_frozen(one.id))).collect(),
            deleted: deleted.map(NetworkId::from_bytes).chain(archived).collect(),
            records: records.collect(),
            tables: tables.collect(),
            resolver: resolver.collect(),
            kernel: Self::kernel(nodes, host),
        }
    }

    /// The actual kernel state of a host, which need not be a member.
    pub(super) fn kernel(nodes: &Nodes, host: usize) -> SortedMap<String, NamespaceState> {
        let observed = nodes.hosts[host].kernel.observe();
        let namespaces = observed.namespaces.into_iter().map(|(name, there)| {
            let mut wires = NamespaceState {
                ports: there.ports.into_keys().collect(),
                ..NamespaceState::default()
            };
            for vxlan in there.vxlans.into_values() {
                wires.fdb.extend(vxlan.fdb);
                wires.neighbours.extend(vxlan.neighbours);
            }
            (name, wires)
        });
        namespaces.collect()
    }
}

/// Every kind of cluster-wide record.
const KINDS: [RecordKind; 15] = [
    RecordKind::DEFINITION,
    RecordKind::DELETED,
    RecordKind::LEFT,
    RecordKind::FORGOTTEN,
    RecordKind::RANGES,
    RecordKind::ALLOCATION,
    RecordKind::HOST_ROUTES,
    RecordKind::KEYS,
    RecordKind::KEY_USE,
    RecordKind::TUNNEL_END,
    RecordKind::POLICY,
    RecordKind::ACCESS,
    RecordKind::ARCHIVING,
    RecordKind::ARCHIVED_NETWORKS,
    RecordKind::ARCHIVED_RECORDS,
];
