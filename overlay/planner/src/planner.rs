//! The planner, which turns networks, endpoints and peers into kernel operations.

pub(crate) mod encryption;
mod hosts;
pub(crate) mod presence;
mod succession;
mod view;

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::path::PathBuf;

use weft_api::{Definition, EndpointId, NetworkId, NodeId, Vni};
use weft_collections::SortedMap;

pub use self::view::LocalEndpoint;
use crate::access::Access;
use crate::endpoint::{self, Addresses, ContainerEnd};
use crate::error::{PlanError, Refusal};
use crate::names;
use crate::network::Network;
use crate::notify::{self, EventSource};
use crate::observed::Observed;
use crate::op::{KernelOp, Limits, Place, Route};
use crate::peer_db::Conflict;
use crate::publish::PublishedPort;
use crate::reconcile::{self, Repair, SyncState};
use crate::record::PEER_TABLE;
use crate::wireguard::{Encryption, Wireguard};

/// This node's data plane settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    /// This node.
    pub node: NodeId,
    /// The outer source address of this host's VXLAN packets.
    pub vtep: IpAddr,
    /// UDP port of the tunnels, the same on every node.
    pub vxlan_port: u16,
    /// MTU of the interface that holds `vtep`, in bytes.
    pub uplink_mtu: u32,
}

/// The kind of change to a table entry.
pub use weft_api::driver::EventType as Event;

/// Counts of the events that the planner rejected or ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Table events that were rejected because they are for an unknown network, or for a table
    /// other than the peer table.
    pub misdirected: u64,
    /// Keys or values that do not decode.
    pub malformed: u64,
    /// Records with an address, MAC or host that is invalid for the network.
    pub out_of_place: u64,
    /// Remote endpoints rejected because their network already had the maximum number of them.
    pub overflow: u64,
    /// Records ignored because they have this node's tunnel address, so describe local endpoints.
    pub own: u64,
}

impl Counters {
    fn count(&mut self, outcome: &Result<EventSource, Refusal>) {
        let counter = match outcome {
            Ok(EventSource::Peer) => return,
            Ok(EventSource::Own) => &mut self.own,
            Err(Refusal::NoNetwork(_) | Refusal::OtherTable(_)) => &mut self.misdirected,
            Err(Refusal::BadKey(_) | Refusal::Malformed(..)) => &mut self.malformed,
            Err(
                Refusal::AddressOutside { .. }
                | Refusal::TwoSegments(_)
                | Refusal::BadMac { .. }
                | Refusal::BadVtep { .. },
            ) => &mut self.out_of_place,
            Err(Refusal::Full(_)) => &mut self.overflow,
        };
        *counter += 1;
    }
}

/// The overlay driver's state for one node.
///
/// ```
/// use weft_planner::{Host, Planner};
///
/// let mut planner = Planner::new(Host {
///     node: weft_api::NodeId::from_bytes([1; 16]),
///     vtep: "192.0.2.1".parse().expect("an address"),
///     vxlan_port: 4789,
///     uplink_mtu: 1500,
/// });
/// assert_eq!(planner.poll_output(), None);
/// ```
#[derive(Debug)]
pub struct Planner {
    host: Host,
    networks: SortedMap<NetworkId, Network>,
    vnis: SortedMap<Vni, NetworkId>,
    /// Interfaces of joined endpoints, by sandbox and name; the host's path is empty.
    interfaces: SortedMap<(PathBuf, String), EndpointId>,
    ops: VecDeque<KernelOp>,
    counters: Counters,
    /// The keys for encrypted networks; `None` until they are set.
    encryption: Option<Encryption>,
    /// The WireGuard device was created.
    has_wireguard: bool,
    /// The cluster needs the device, even if no local network does.
    holds_wireguard: bool,
    switch: encryption::Switch,
    /// The host's own address, if peers reach the host at a different address through NAT.
    local: Option<IpAddr>,
    access: Access,
    failed_hosts: presence::FailedHosts,
    /// The hosts of the addresses that have kernel entries but no record. `None` until the records
    /// of all reachable hosts have arrived.
    unrecorded: Option<SortedMap<(NetworkId, IpAddr), IpAddr>>,
}

impl Planner {
    /// Creates a planner without networks.
    pub fn new(host: Host) -> Self {
        Self {
            host,
            networks: SortedMap::new(),
            vnis: SortedMap::new(),
            interfaces: SortedMap::new(),
            ops: VecDeque::new(),
            counters: Counters::default(),
            encryption: None,
            has_wireguard: false,
            holds_wireguard: false,
            switch: encryption::Switch::default(),
            local: None,
            access: Access::default(),
            failed_hosts: presence::FailedHosts::default(),
            unrecorded: None,
        }
    }

    /// This node's settings.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Sets the host's own address, if peers reach it through NAT. Call it before creating
    /// networks.
    #[must_use]
    pub fn behind_translation(self, local: IpAddr) -> Self {
        Self { local: Some(local), ..self }
    }

    /// Applies a new uplink MTU to the networks' devices and to endpoints' interfaces, except where
    /// a container chose its own MTU.
    pub fn set_uplink_mtu(&mut self, mtu: u32) {
        self.host.uplink_mtu = mtu;
        self.ops.extend(self.ensure_wireguard(BTreeSet::new()));
        let Self { host, networks, ops, .. } = self;
        for network in networks.values_mut() {
            if network.update_mtu(host) && network.is_built() {
                ops.extend(network.build());
                let joined = network.joined().map(|(id, ..)| id);
                ops.extend(joined.filter_map(|id| network.ensure_endpoint(id)));
            }
        }
    }

    /// Registers a network. Its kernel objects are created at the first join.
    ///
    /// # Errors
    /// This host cannot support the definition, or the network already exists.
    pub fn create_network(&mut self, definition: &Definition) -> Result<(), PlanError> {
        let id = definition.id;
        if self.networks.contains_key(&id) {
            return Err(PlanError::NetworkExists(id));
        }
        if let Some(by) = self.networks.keys().find(|other| names::networks_collide(id, **other)) {
            return Err(PlanError::NameTaken(id, *by));
        }
        let mut network = Network::new(&self.switch.applied_to(definition), &self.host)?;
        if let Some(local) = self.local {
            network.send_from(local);
        }
        for segment in &network.segments {
            if let Some(by) = self.vnis.get(&segment.vxlan.vni) {
                return Err(PlanError::VniTaken { vni: segment.vxlan.vni, by: *by });
            }
        }
        self.vnis.extend(network.segments.iter().map(|s| (s.vxlan.vni, id)));
        self.take_over_egress(&network);
        self.networks.insert(id, network);
        self.plan_hosts(id);
        Ok(())
    }

    /// Removes a network and its peers.
    ///
    /// # Errors
    /// The network is unknown, or still has local endpoints.
    pub fn delete_network(&mut self, network: NetworkId) -> Result<(), PlanError> {
        let endpoints = self.network(network)?.endpoints.len();
        if endpoints > 0 {
            return Err(PlanError::NetworkBusy { network, endpoints });
        }
        self.set_forwarding(network, false);
        self.release_network(network)?;
        self.networks.remove(&network);
        self.vnis.retain(|_, by| *by != network);
        self.release_wireguard();
        Ok(())
    }

    /// Removes all networks and endpoints, and their kernel objects.
    pub fn clear(&mut self) {
        self.access = Access::default();
        self.set_encryption_plan(encryption::EncryptionPlan::default());
        let ids: Vec<_> = self.networks.keys().copied().collect();
        for id in ids {
            let joined = self.networks.get(&id).into_iter().flat_map(Network::joined);
            let joined: Vec<_> = joined.map(|(endpoint, ..)| endpoint).collect();
            for endpoint in joined {
                self.leave(id, endpoint).expect("it is joined");
            }
            if let Some(network) = self.networks.get_mut(&id) {
                network.endpoints.clear();
            }
            self.delete_network(id).expect("it is known and has no endpoints");
        }
        self.hold_wireguard(false);
    }

    /// Keeps a network's namespace and peer entries after its last endpoint leaves, because another
    /// endpoint is about to join. Has no effect if the namespace does not exist yet.
    ///
    /// # Errors
    /// The network is unknown.
    pub fn retain_network(&mut self, network: NetworkId) -> Result<(), PlanError> {
        let network = self.network_mut(network)?;
        network.kept = network.is_built();
        Ok(())
    }

    /// Undoes [`Self::retain_network`], and removes the namespace if nothing else needs it.
    ///
    /// # Errors
    /// The network is unknown.
    pub fn release_network(&mut self, network: NetworkId) -> Result<(), PlanError> {
        let Self { networks, ops, .. } = self;
        let found = networks.get_mut(&network).ok_or(PlanError::NoNetwork(network))?;
        if std::mem::take(&mut found.kept) && !found.is_built() {
            ops.extend(found.tear_down());
        }
        Ok(())
    }

    /// Registers an endpoint. Its addresses are fixed until it is deleted.
    ///
    /// # Errors
    /// The network is unknown, the endpoint already exists, or the addresses are invalid or in use.
    pub fn create_endpoint(
        &mut self,
        network: NetworkId,
        endpoint: EndpointId,
        addresses: Addresses,
    ) -> Result<(), PlanError> {
        let network = self.network_mut(network)?;
        let admitted = network.admit(endpoint, addresses)?;
        network.endpoints.insert(endpoint, admitted);
        Ok(())
    }

    /// Sets an endpoint's bandwidth limits, which apply from its next join.
    ///
    /// # Errors
    /// The endpoint is unknown or joined.
    pub fn limit(
        &mut self,
        network: NetworkId,
        endpoint: EndpointId,
        limits: Limits,
    ) -> Result<(), PlanError> {
        let found = self.network_mut(network)?.endpoints.get_mut(&endpoint);
        let found = found.ok_or(PlanError::NoEndpoint(endpoint))?;
        if found.far.is_some() {
            return Err(PlanError::EndpointJoined(endpoint));
        }
        found.limits = limits;
        Ok(())
    }

    /// Removes an endpoint.
    ///
    /// # Errors
    /// The endpoint is unknown or joined.
    pub fn delete_endpoint(
        &mut self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<(), PlanError> {
        let network = self.network_mut(network)?;
        let found = network.endpoints.get(&endpoint).ok_or(PlanError::NoEndpoint(endpoint))?;
        if found.far.is_some() {
            return Err(PlanError::EndpointJoined(endpoint));
        }
        network.endpoints.remove(&endpoint);
        Ok(())
    }

    /// Joins an endpoint: puts it into a [`crate::Sandbox`], or hands it over to a container engine
    /// that will. The first join builds the network. Returns the encoded [`crate::PeerRecord`] to
    /// publish under the endpoint's id.
    ///
    /// # Errors
    /// The endpoint is unknown or already joined, the interface name is invalid or in use, or the
    /// network is encrypted and this node has no keys.
    pub fn join(
        &mut self,
        network: NetworkId,
        endpoint: EndpointId,
        far: impl Into<ContainerEnd>,
    ) -> Result<Vec<u8>, PlanError> {
        let Self { host, networks, interfaces, ops, encryption, has_wireguard, .. } = self;
        let network = networks.get_mut(&network).ok_or(PlanError::NoNetwork(network))?;
        let found = network.endpoints.get_mut(&endpoint);
        let found = found.ok_or(PlanError::NoEndpoint(endpoint))?;
        if found.far.is_some() {
            return Err(PlanError::EndpointJoined(endpoint));
        }
        let wireguard = match encryption {
            Some(encryption) if network.encrypted => Some(Wireguard::new(encryption, host)),
            None if network.encrypted => return Err(PlanError::NoKeys(network.id)),
            Some(_) | None => None,
        };
        let far = far.into();
        let interface = far.interface(endpoint);
        if !endpoint::is_interface_name(&interface.1) {
            return Err(PlanError::BadInterfaceName(interface.1));
        }
        if let Some(by) = interfaces.get(&interface) {
            return Err(PlanError::InterfaceTaken { ifname: interface.1, by: *by });
        }
        interfaces.insert(interface, endpoint);
        let (own, record) = (found.peer, found.record().encode());
        found.far = Some(far);
        let first = !network.is_built();
        network.joined += 1;
        if first {
            network.peers.join(endpoint, own, |_| {});
            network.peers.forget_released();
            if let Some(device) = wireguard.map(Box::new) {
                *has_wireguard = true;
                ops.push_back(KernelOp::EnsureWireguard { device, moved: BTreeSet::new() });
            }
            ops.extend(network.build());
            ops.extend(network.program_peers());
        }
        ops.extend(network.ensure_endpoint(endpoint));
        ops.extend(network.ensure_limits(endpoint));
        if !first {
            let (peers, entries) = network.peers_and_entries();
            peers.join(endpoint, own, |change| ops.push_back(entries.op(change)));
        }
        network.settle(endpoint);
        Ok(record)
    }

    /// Sets the static routes of a placed endpoint. The kernel keeps the earlier ones too.
    pub fn set_routes(&mut self, network: NetworkId, id: EndpointId, routes: Vec<Route>) -> bool {
        let Some(network) = self.networks.get_mut(&network) else { return false };
        let far = network.endpoints.get_mut(&id).and_then(|it| it.far.as_mut());
        let Some(ContainerEnd::Placed(sandbox)) = far else { return false };
        sandbox.routes = routes;
        self.ops.extend(network.ensure_endpoint(id));
        true
    }

    /// Takes an endpoint out of its sandbox. When a network's last endpoint leaves, the network's
    /// namespace is removed, unless [`Self::retain_network`] was called or the host forwards
    /// traffic into the network. The caller deletes the endpoint's record from the peer table.
    ///
    /// # Errors
    /// The endpoint is unknown or not joined.
    pub fn leave(&mut self, network: NetworkId, endpoint: EndpointId) -> Result<(), PlanError> {
        let Self { networks, interfaces, ops, .. } = self;
        let network = networks.get_mut(&network).ok_or(PlanError::NoNetwork(network))?;
        let found = network.endpoints.get_mut(&endpoint);
        let found = found.ok_or(PlanError::NoEndpoint(endpoint))?;
        let far = found.far.take().ok_or(PlanError::NotJoined(endpoint))?;
        interfaces.remove(&far.interface(endpoint));
        let shaped = found.limits.egress.is_some();
        if !std::mem::take(&mut found.published).is_empty() {
            ops.push_back(KernelOp::RemovePublished { endpoint });
        }
        ops.push_back(KernelOp::RemoveLink {
            place: Place::Network(network.namespace.clone()),
            name: names::port(endpoint),
        });
        if shaped {
            ops.push_back(KernelOp::RemoveLink {
                place: Place::Network(network.namespace.clone()),
                name: names::shaper(endpoint),
            });
        }
        network.joined -= 1;
        if network.is_built() {
            let (peers, entries) = network.peers_and_entries();
            peers.leave(endpoint, |change| ops.push_back(entries.op(change)));
        } else {
            network.peers.leave(endpoint, |_| {});
            ops.extend(network.tear_down());
        }
        Ok(())
    }

    /// The addresses of a joined endpoint that published ports can forward to.
    ///
    /// # Errors
    /// The endpoint is unknown or not joined, or its network has no egress.
    pub fn publishable(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<Vec<IpAddr>, PlanError> {
        self.network(network)?.publishable(endpoint)
    }

    /// Publishes host ports for a joined endpoint until it leaves. Replaces its previous ports.
    ///
    /// # Errors
    /// The endpoint is unknown or not joined, its network has no egress, or a port's target is not
    /// one of its addresses.
    pub fn publish(
        &mut self,
        network: NetworkId,
        endpoint: EndpointId,
        ports: &[PublishedPort],
    ) -> Result<(), PlanError> {
        if ports.is_empty() {
            return self.unpublish(network, endpoint);
        }
        let network = self.network_mut(network)?;
        network.admit_published(endpoint, ports)?;
        if let Some(found) = network.endpoints.get_mut(&endpoint) {
            found.published = ports.iter().copied().collect();
        }
        let op = network.ensure_published(endpoint);
        self.ops.extend(op);
        Ok(())
    }

    /// Removes an endpoint's published ports, if it has any.
    ///
    /// # Errors
    /// The endpoint is unknown.
    pub fn unpublish(&mut self, network: NetworkId, endpoint: EndpointId) -> Result<(), PlanError> {
        let found = self.network_mut(network)?.endpoints.get_mut(&endpoint);
        let found = found.ok_or(PlanError::NoEndpoint(endpoint))?;
        if !std::mem::take(&mut found.published).is_empty() {
            self.ops.push_back(KernelOp::RemovePublished { endpoint });
        }
        Ok(())
    }

    /// Returns an endpoint's published ports.
    ///
    /// # Errors
    /// The endpoint is unknown.
    pub fn published(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
    ) -> Result<&BTreeSet<PublishedPort>, PlanError> {
        let found = self.network(network)?.endpoints.get(&endpoint);
        found.map(|e| &e.published).ok_or(PlanError::NoEndpoint(endpoint))
    }

    /// Applies a change to the table of remote endpoints. When a node fails, its endpoints are not
    /// removed from that table, so their FDB and neighbour entries stay.
    ///
    /// # Errors
    /// The event was rejected and counted. The caller logs it.
    pub fn event_notify(
        &mut self,
        event: Event,
        network: NetworkId,
        table: &str,
        key: &str,
        value: &[u8],
    ) -> Result<(), Refusal> {
        let Self { host, networks, ops, counters, .. } = self;
        let outcome = if table == PEER_TABLE {
            let found = networks.get_mut(&network).ok_or(Refusal::NoNetwork(network));
            found.and_then(|n| notify::apply(n, host, event, key, value, ops))
        } else {
            Err(Refusal::OtherTable(table.to_owned()))
        };
        counters.count(&outcome);
        outcome.map(|_| ())
    }

    /// Returns the next kernel operation. After any other planner call, poll until `None`.
    pub fn poll_output(&mut self) -> Option<KernelOp> {
        self.ops.pop_front()
    }

    /// Compares the kernel state with the desired state. Drain and execute [`Self::poll_output`]
    /// before observing, or pending operations count as drift.
    pub fn reconcile(&self, observed: &Observed, sync_state: SyncState) -> Repair {
        self.reconcile_without(observed, sync_state, &BTreeSet::new())
    }

    /// Like [`Self::reconcile`], but keeps the kernel entries for `unreachable` hosts whose records
    /// have not arrived, because a host's containers keep running while its agent is down.
    pub fn reconcile_without(
        &self,
        observed: &Observed,
        sync_state: SyncState,
        unreachable: &BTreeSet<IpAddr>,
    ) -> Repair {
        reconcile::reconcile(&self.networks, self.wireguard(), observed, (sync_state, unreachable))
    }

    /// Loads the neighbour entries from before an agent restart, and announces changed MACs to
    /// local endpoints, which may have cached the old MACs. Call it once, after all endpoints
    /// rejoin.
    pub fn restore_neighbours(&mut self, before: &Observed) {
        let Self { networks, ops, .. } = self;
        for network in networks.values_mut().filter(|network| network.is_built()) {
            let Some(there) = before.namespaces.get(&network.namespace) else { continue };
            let devices: Vec<_> = network.segments.iter().map(|s| s.vxlan.name.clone()).collect();
            for (index, device) in devices.iter().enumerate() {
                let Some(vxlan) = there.vxlans.get(device) else { continue };
                let (peers, entries) = network.peers_and_entries();
                peers.restore_neighbours(index, vxlan.neighbours.iter(), |change| {
                    ops.push_back(entries.op(change));
                });
            }
        }
    }

    /// Finds endpoints whose veth pair, handed to a container engine, was deleted with the
    /// container. Such endpoints cannot be repaired: remove them with [`Self::leave`] before
    /// [`Self::reconcile`], which ignores them. Read `observed` as for `reconcile`.
    pub fn vanished(&self, observed: &Observed) -> Vec<(NetworkId, EndpointId)> {
        let gone = self.networks.values().flat_map(|network| {
            let there = observed.namespaces.get(&network.namespace);
            let handed =
                network.joined().filter(|(_, _, far)| matches!(far, ContainerEnd::Handed(_)));
            handed
                .filter(move |(id, ..)| {
                    !there.is_some_and(|n| n.ports.contains_key(&names::port(*id)))
                })
                .map(|(id, ..)| (network.id, id))
        });
        gone.collect()
    }

    /// Lists the addresses and MACs that several endpoints claim.
    pub fn conflicts(&self) -> Vec<Conflict> {
        self.networks.values().flat_map(|n| n.peers.conflicts(n.id)).collect()
    }

    /// Returns the counts of rejected and ignored events.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    fn network(&self, id: NetworkId) -> Result<&Network, PlanError> {
        self.networks.get(&id).ok_or(PlanError::NoNetwork(id))
    }

    fn network_mut(&mut self, id: NetworkId) -> Result<&mut Network, PlanError> {
        self.networks.get_mut(&id).ok_or(PlanError::NoNetwork(id))
    }
}

#[cfg(test)]
mod tests;
