//! Compares the desired with the observed state, and computes the operations that repair drift.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::{EndpointId, Mac, NetworkId};
use weft_collections::{SortedMap, SortedSet};

use crate::endpoint::{ContainerEnd, Endpoint};
use crate::names;
use crate::network::Network;
use crate::observed::{Observed, ObservedNamespace, ObservedPort};
use crate::op::{Bridge, Egress, KernelOp, Place, Vxlan};
use crate::peer_db::{Change, SegmentIndex};
use crate::wireguard::Wireguard;

/// Whether the planner has received all peer records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncState {
    /// The cluster's endpoint tables have not synced since startup. FDB and neighbour entries
    /// without a record are kept, so that an agent restart does not interrupt traffic.
    Partial,
    /// The cluster's endpoint tables are synced. FDB and neighbour entries without a record are
    /// removed.
    Complete,
}

/// The kind of object that drifted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A network's namespace.
    Namespace,
    /// A bridge.
    Bridge,
    /// The WireGuard device.
    Wireguard,
    /// A VXLAN device.
    Vxlan,
    /// An endpoint's veth pair.
    Port,
    /// An endpoint's bandwidth limits.
    Limits,
    /// The container end of a veth pair, still in the host's namespace because the container engine
    /// has not moved it.
    Handed,
    /// A network's egress.
    WayOut,
    /// An endpoint's published ports.
    Published,
    /// An FDB entry.
    Fdb,
    /// A neighbour.
    Neighbour,
}

/// How many objects of one kind drifted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Drift {
    /// Objects that were missing.
    pub missing: u64,
    /// Objects that were misconfigured.
    pub wrong: u64,
    /// Orphans: Weft's objects that should not exist.
    pub stray: u64,
}

/// The outcome of a reconciliation.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[must_use]
pub struct Repair {
    /// The operations, in execution order.
    pub ops: Vec<KernelOp>,
    /// Counts by kind; kinds without drift are absent.
    pub drift: BTreeMap<Kind, Drift>,
}

impl Repair {
    fn drift(&mut self, kind: Kind) -> &mut Drift {
        self.drift.entry(kind).or_default()
    }

    fn add(&mut self, kind: Kind, drift: Drift) {
        if drift != Drift::default() {
            let sum = self.drift(kind);
            sum.missing += drift.missing;
            sum.wrong += drift.wrong;
            sum.stray += drift.stray;
        }
    }

    /// Whether the kernel was in the desired state.
    pub fn is_clean(&self) -> bool {
        self.ops.is_empty()
    }
}

pub(crate) fn reconcile(
    networks: &SortedMap<NetworkId, Network>,
    wireguard: Option<Wireguard>,
    observed: &Observed,
    (sync_state, unreachable): (SyncState, &BTreeSet<IpAddr>),
) -> Repair {
    let built: SortedMap<&str, &Network> =
        networks.values().filter(|n| n.is_built()).map(|n| (n.namespace.as_str(), n)).collect();
    let mut repair = Repair::default();
    remove_unpublished(networks, observed, &mut repair);
    remove_untaken(networks, observed, &mut repair);
    remove_leftovers(&built, observed, &mut repair);
    repair_wireguard(wireguard, observed, &mut repair);
    let empty = ObservedNamespace::default();
    for (name, network) in built {
        let there = observed.namespaces.get(name);
        if there.is_none() {
            repair.drift(Kind::Namespace).missing += 1;
            repair.ops.push(KernelOp::EnsureNamespace { name: name.to_owned() });
        }
        let there = there.unwrap_or(&empty);
        let mut links = Links { network, there, repair: &mut repair };
        links.remove_orphans();
        links.bridges();
        let fresh = links.vxlans();
        links.way_out(observed);
        entries(network, there, &fresh, (sync_state, unreachable), &mut repair);
        Links { network, there, repair: &mut repair }.ports();
        published(network, observed, &mut repair);
    }
    repair
}

/// Repairs the WireGuard device. It must run before VXLAN devices are repaired, because those of
/// encrypted networks send from the WireGuard namespace.
fn repair_wireguard(desired: Option<Wireguard>, observed: &Observed, repair: &mut Repair) {
    let moved = match (&desired, &observed.wireguard) {
        (None, None) => return,
        (None, Some(_)) => {
            repair.drift(Kind::Wireguard).stray += 1;
            return repair.ops.push(KernelOp::RemoveWireguard);
        }
        (Some(device), Some(there)) => {
            let Some(moved) = there.repair(device) else { return };
            // Resetting a peer's UDP endpoint does not count as drift, because peers may roam.
            if moved.is_empty() {
                repair.drift(Kind::Wireguard).wrong += 1;
            }
            moved
        }
        (Some(_), None) => {
            repair.drift(Kind::Wireguard).missing += 1;
            BTreeSet::new()
        }
    };
    let device = desired.map(Box::new);
    repair.ops.extend(device.map(|device| KernelOp::EnsureWireguard { device, moved }));
}

/// Removes published ports of endpoints that are gone or no longer publish any.
fn remove_unpublished(
    networks: &SortedMap<NetworkId, Network>,
    observed: &Observed,
    repair: &mut Repair,
) {
    let publishes = |id: EndpointId| {
        networks.values().any(|n| n.endpoints.get(&id).is_some_and(Endpoint::is_published))
    };
    for endpoint in observed.published.keys().filter(|id| !publishes(**id)) {
        repair.drift(Kind::Published).stray += 1;
        repair.ops.push(KernelOp::RemovePublished { endpoint: *endpoint });
    }
}

fn published(network: &Network, observed: &Observed, repair: &mut Repair) {
    for (id, endpoint) in network.endpoints.iter().filter(|(_, e)| e.is_published()) {
        match observed.published.get(id) {
            Some(there) if *there == endpoint.published => continue,
            Some(_) => repair.drift(Kind::Published).wrong += 1,
            None => repair.drift(Kind::Published).missing += 1,
        }
        repair.ops.extend(network.ensure_published(*id));
    }
}

/// Removes veth ends that wait in the host's namespace but belong to no joined endpoint. They are
/// left when the agent or the container engine crashes during a join. Removing one also deletes its
/// veth peer, the bridge port.
fn remove_untaken(
    networks: &SortedMap<NetworkId, Network>,
    observed: &Observed,
    repair: &mut Repair,
) {
    let joined = networks.values().flat_map(Network::joined);
    let handed = joined.filter(|(_, _, far)| matches!(far, ContainerEnd::Handed(_)));
    let awaited: BTreeSet<String> = handed.map(|(id, ..)| names::handed(id)).collect();
    let untaken = |name: &&String| names::is_handed(name) && !awaited.contains(*name);
    for name in observed.handed.iter().filter(untaken) {
        repair.drift(Kind::Handed).stray += 1;
        repair.ops.push(KernelOp::RemoveLink { place: Place::Host, name: name.clone() });
    }
}

/// Removes Weft's namespaces and egress links that belong to no network. This comes first, because
/// an orphaned VXLAN device may hold a VNI that is needed again.
fn remove_leftovers(built: &SortedMap<&str, &Network>, observed: &Observed, repair: &mut Repair) {
    let leftover = |name: &&String| names::is_ours(name) && !built.contains_key(name.as_str());
    for link in observed.host_links.iter().filter(leftover) {
        repair.drift(Kind::WayOut).stray += 1;
        repair
            .ops
            .push(KernelOp::RemoveWayOut { namespace: link.clone(), way: egress_from_name(link) });
    }
    for (name, there) in observed.namespaces.iter().filter(|(name, _)| leftover(name)) {
        repair.drift(Kind::Namespace).stray += 1;
        if there.way_out.is_some() && !observed.host_links.contains(name) {
            let egress = egress_from_name(name);
            repair.ops.push(KernelOp::RemoveWayOut { namespace: name.clone(), way: egress });
        }
        repair.ops.extend(there.vxlans.keys().map(|device| KernelOp::RemoveLink {
            place: Place::Network(name.clone()),
            name: device.clone(),
        }));
        repair.ops.push(KernelOp::RemoveNamespace { name: name.clone() });
    }
}

/// Describes an orphaned egress link for removal. Only the link names are filled in. They derive
/// from the namespace's `name`, which is also the name of the host end.
fn egress_from_name(name: &str) -> Egress {
    Egress {
        host_link: name.to_owned(),
        network_link: names::network_link_beside(name),
        mtu: 0,
        pools: Vec::new(),
    }
}

/// Compares the links in one network's namespace with the desired state, and collects repairs.
struct Links<'a> {
    network: &'a Network,
    there: &'a ObservedNamespace,
    repair: &'a mut Repair,
}

impl Links<'_> {
    fn namespace(&self) -> String {
        self.network.namespace.clone()
    }

    fn remove(&mut self, kind: Kind, name: &str) {
        self.repair.drift(kind).stray += 1;
        self.remove_link(name);
    }

    fn remove_link(&mut self, name: &str) {
        let place = Place::Network(self.namespace());
        self.repair.ops.push(KernelOp::RemoveLink { place, name: name.to_owned() });
    }

    fn remove_orphans(&mut self) {
        let (network, there) = (self.network, self.there);
        let segments = &network.segments;
        let bridges: SortedSet<&str> = segments.iter().map(|s| s.bridge.name.as_str()).collect();
        let vxlans: SortedSet<&str> = segments.iter().map(|s| s.vxlan.name.as_str()).collect();
        let ports: BTreeSet<String> = network.joined().map(|(id, ..)| names::port(id)).collect();
        for name in there.ports.keys().filter(|name| !ports.contains(*name)) {
            self.remove(Kind::Port, name);
        }
        let shaped = network.joined().filter(|(_, endpoint, _)| endpoint.limits.egress.is_some());
        let shapers: BTreeSet<String> = shaped.map(|(id, ..)| names::shaper(id)).collect();
        for name in there.shapers.iter().filter(|name| !shapers.contains(*name)) {
            self.remove(Kind::Limits, name);
        }
        for name in there.vxlans.keys().filter(|name| !vxlans.contains(name.as_str())) {
            self.remove(Kind::Vxlan, name);
        }
        for name in there.bridges.keys().filter(|name| !bridges.contains(name.as_str())) {
            self.remove(Kind::Bridge, name);
        }
    }

    fn bridges(&mut self) {
        for segment in &self.network.segments {
            let bridge = &segment.bridge;
            match self.there.bridges.get(&bridge.name) {
                Some(there) if same_bridge(bridge, there) => continue,
                Some(_) => self.repair.drift(Kind::Bridge).wrong += 1,
                None => self.repair.drift(Kind::Bridge).missing += 1,
            }
            let namespace = self.namespace();
            self.repair.ops.push(KernelOp::EnsureBridge { namespace, bridge: bridge.clone() });
        }
    }

    /// Repairs the VXLAN devices. Returns the segments whose device is created anew and therefore
    /// has no FDB or neighbour entries.
    fn vxlans(&mut self) -> SortedSet<SegmentIndex> {
        let mut fresh = SortedSet::new();
        for (index, segment) in self.network.segments.iter().enumerate() {
            let vxlan = &segment.vxlan;
            match self.there.vxlans.get(&vxlan.name) {
                Some(there) if there.shape == *vxlan => continue,
                Some(there) => {
                    self.repair.drift(Kind::Vxlan).wrong += 1;
                    if !can_become(&there.shape, vxlan) {
                        self.remove_link(&vxlan.name);
                        fresh.insert(index);
                    }
                }
                None => {
                    self.repair.drift(Kind::Vxlan).missing += 1;
                    fresh.insert(index);
                }
            }
            let namespace = self.namespace();
            self.repair.ops.push(KernelOp::EnsureVxlan { namespace, vxlan: vxlan.clone() });
        }
        fresh
    }

    fn way_out(&mut self, observed: &Observed) {
        let namespace = self.namespace();
        let host_end = observed.host_links.contains(&namespace);
        let inner = self.there.way_out.as_deref();
        let Some(egress) = &self.network.egress else {
            if host_end || inner.is_some() {
                self.repair.drift(Kind::WayOut).stray += 1;
                let egress = egress_from_name(&namespace);
                self.repair.ops.push(KernelOp::RemoveWayOut { namespace, way: egress });
            }
            return;
        };
        match (host_end, inner) {
            (true, Some(name)) if name == egress.network_link => return,
            (false, None) => self.repair.drift(Kind::WayOut).missing += 1,
            (true | false, _) => self.repair.drift(Kind::WayOut).wrong += 1,
        }
        self.repair.ops.push(KernelOp::EnsureWayOut { namespace, way: egress.clone() });
    }

    fn ports(&mut self) {
        for (id, endpoint, far) in self.network.joined() {
            let bridge = &self.network.segments[endpoint.peer.segment].bridge.name;
            match (self.there.ports.get(&names::port(id)), far) {
                (Some(there), far) if there.bridge == *bridge && works(there, far) => {
                    self.limits(id, endpoint);
                    continue;
                }
                (Some(_), _) => self.repair.drift(Kind::Port).wrong += 1,
                (None, ContainerEnd::Placed(_)) => self.repair.drift(Kind::Port).missing += 1,
                // Weft cannot recreate a veth pair that it handed to a container engine: see
                // `Planner::vanished`.
                (None, ContainerEnd::Handed(_)) => continue,
            }
            self.repair.ops.extend(self.network.ensure_endpoint(id));
            self.repair.ops.extend(self.network.ensure_limits(id));
        }
    }

    /// Repairs the bandwidth limits of an otherwise correct port. A limit that Weft did not request
    /// belongs to another program and is left alone.
    fn limits(&mut self, id: EndpointId, endpoint: &Endpoint) {
        let wanted = endpoint.limits.rates();
        let there = self.there.rates.get(&names::port(id)).copied().unwrap_or_default();
        let differs = |wanted: Option<u64>, there| wanted.is_some() && wanted != there;
        if differs(wanted.ingress, there.ingress) || differs(wanted.egress, there.egress) {
            self.repair.drift(Kind::Limits).missing += 1;
            self.repair.ops.extend(self.network.ensure_limits(id));
        }
    }
}

/// Whether an endpoint's veth pair is up. If Weft placed the container end, both ends must be up.
/// If a container engine manages that end, only the bridge end counts: the container end may still
/// be on the host, or the container may have set it down.
fn works(port: &ObservedPort, far: &ContainerEnd) -> bool {
    match far {
        ContainerEnd::Placed(_) => port.carrier,
        ContainerEnd::Handed(_) => port.up,
    }
}

/// Whether an observed bridge matches the desired bridge. The addresses are sorted first, because
/// the kernel lists them in its own order.
fn same_bridge(desired: &Bridge, there: &Bridge) -> bool {
    let mut addresses = there.addresses.clone();
    addresses.sort_unstable();
    desired.addresses == addresses
        && (&desired.name, desired.mac, desired.mtu) == (&there.name, there.mac, there.mtu)
}

/// Whether a VXLAN device can be updated in place. Its VNI, port, origin, proxy setting and (on the
/// supported kernels) source address are immutable.
fn can_become(there: &Vxlan, desired: &Vxlan) -> bool {
    (there.vni, there.port, there.local, there.origin, there.floods)
        == (desired.vni, desired.port, desired.local, desired.origin, desired.floods)
}

fn entries(
    network: &Network,
    there: &ObservedNamespace,
    fresh: &SortedSet<SegmentIndex>,
    (sync_state, unreachable): (SyncState, &BTreeSet<IpAddr>),
    repair: &mut Repair,
) {
    // An unreachable host's FDB and neighbour entries are kept only if none of that host's endpoint
    // records has arrived. A host's records arrive together, so once one has arrived, this node has
    // them all and can remove the entries that have no record.
    let mut unheard = unreachable.clone();
    if !unheard.is_empty() {
        network.peers.endpoint_hosts().for_each(|host| _ = unheard.remove(&host));
    }
    let is_complete = sync_state == SyncState::Complete;
    for (index, segment) in network.segments.iter().enumerate() {
        let none = (BTreeSet::new(), BTreeSet::new());
        let (fdb, neighbours) = match there.vxlans.get(&segment.vxlan.name) {
            Some(vxlan) if !fresh.contains(&index) => (&vxlan.fdb, &vxlan.neighbours),
            Some(_) | None => (&none.0, &none.1),
        };
        let kept = fdb.iter().filter(|entry| unheard.contains(&entry.vtep));
        let kept: SortedSet<_> = kept.map(|entry| entry.mac).collect();
        let is_removable = |mac: Mac| is_complete && !kept.contains(&mac);
        let in_segment = |change| match change {
            EntryChange::Set(entry) => Change::SetFdb(index, entry),
            EntryChange::Remove(entry) => Change::RemoveFdb(index, entry),
        };
        let emit = |change| repair.ops.push(network.entry_op(in_segment(change)));
        let desired = network.peers.fdb(index);
        let drift = difference(desired, fdb, |e| e.mac, |e| is_removable(e.mac), emit);
        repair.add(Kind::Fdb, drift);
        let in_segment = |change| match change {
            EntryChange::Set(entry) => Change::SetNeighbour(index, entry),
            EntryChange::Remove(entry) => Change::RemoveNeighbour(index, entry),
        };
        let emit = |change| repair.ops.push(network.entry_op(in_segment(change)));
        let desired = network.peers.neighbours(index);
        let drift = difference(desired, neighbours, |e| e.ip, |e| is_removable(e.mac), emit);
        repair.add(Kind::Neighbour, drift);
    }
}

enum EntryChange<E> {
    Set(E),
    Remove(E),
}

/// Emits the changes that turn the `observed` entries into the `desired` entries, in linear time.
/// Both must be sorted by `key`, the kernel's key for an entry. `desired` has one entry per key.
fn difference<E: Ord + Clone, K: Ord>(
    desired: impl Iterator<Item = E>,
    observed: &BTreeSet<E>,
    key: impl Fn(&E) -> K,
    is_removable: impl Fn(&E) -> bool,
    mut emit: impl FnMut(EntryChange<E>),
) -> Drift {
    let mut drift = Drift::default();
    let mut there = observed.iter().peekable();
    let stray = |entry: &E, drift: &mut Drift, emit: &mut dyn FnMut(EntryChange<E>)| {
        if is_removable(entry) {
            drift.stray += 1;
            emit(EntryChange::Remove(entry.clone()));
        }
    };
    let mut same_key = Vec::new();
    for entry in desired {
        while let Some(other) = there.next_if(|o| key(o) < key(&entry)) {
            stray(other, &mut drift, &mut emit);
        }
        same_key.clear();
        while let Some(other) = there.next_if(|o| key(o) == key(&entry)) {
            same_key.push(other);
        }
        if same_key.contains(&&entry) {
            for other in same_key.iter().filter(|o| **o != &entry) {
                drift.stray += 1;
                emit(EntryChange::Remove(E::clone(other)));
            }
            continue;
        }
        if same_key.is_empty() {
            drift.missing += 1;
        } else {
            drift.wrong += 1;
        }
        emit(EntryChange::Set(entry));
    }
    for other in there {
        stray(other, &mut drift, &mut emit);
    }
    drift
}
