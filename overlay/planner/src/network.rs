//! One network on this node, and the desired state of its namespace.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_api::cidr::default_prefix;
use weft_api::{Definition, EndpointId, Mac, NetworkId, NodeId};
use weft_collections::SortedMap;

use crate::endpoint::{Addresses, ContainerEnd, DefaultRoute, Endpoint, Sandbox};
use crate::error::PlanError;
use crate::mtu;
use crate::names;
use crate::op::{
    Egress, EndpointLink, EngineLink, HandOver, KernelOp, Limits, Origin, Place, Route,
};
use crate::peer_db::{Change, PeerDb, SegmentIndex};
use crate::planner::Host;
use crate::segment::{self, Misplaced, Pool, Segment};

/// The option that marks a network of a Docker Swarm.
const SWARM_NETWORK_OPTION: &str = "weft.swarm.network";

/// A network that this node knows.
#[derive(Debug)]
pub struct Network {
    /// The network's id.
    pub id: NetworkId,
    /// The name of the network's namespace.
    pub namespace: String,
    /// The gateway's MAC address.
    pub mac: Mac,
    pub(crate) mtu: u32,
    pub(crate) segments: Vec<Segment>,
    /// The network's egress (NAT gateway); `None` if the network is internal or has no gateway.
    pub egress: Option<Egress>,
    pub(crate) endpoints: SortedMap<EndpointId, Endpoint>,
    pub(crate) joined: usize,
    /// Whether to keep the network's namespace even while no endpoint is joined.
    pub(crate) kept: bool,
    /// Whether this host forwards traffic into the network. If so, the network's namespace exists
    /// even while no endpoint is joined.
    pub(crate) forwards: bool,
    /// The other hosts that forward traffic into the network. Each also has an entry in `peers`.
    pub(crate) hosts: BTreeMap<NodeId, IpAddr>,
    pub(crate) peers: PeerDb,
    /// The MTU in the definition.
    requested_mtu: Option<u32>,
    minimum_mtu: u32,
    internal: bool,
    /// Traffic to other hosts goes through WireGuard.
    pub(crate) encrypted: bool,
    pub(crate) is_swarms: bool,
    vtep: IpAddr,
}

impl Network {
    pub(crate) fn new(definition: &Definition, host: &Host) -> Result<Self, PlanError> {
        let id = definition.id;
        if definition.subnets.is_empty() {
            return Err(PlanError::NoSubnet(id));
        }
        let has_ipv6 = definition.subnets.iter().any(|s| s.pool.is_ipv6());
        let minimum_mtu = if has_ipv6 { mtu::MINIMUM_V6 } else { mtu::MINIMUM_V4 };
        let encrypted = definition.is_encrypted();
        let mtu = mtu::of_network(definition.mtu, minimum_mtu, mtu::largest(host, encrypted))?;
        let mac = gateway_mac(id);
        let segments = segment::of_definition(definition, host, mac, mtu)?;
        let pools: Vec<_> = segments
            .iter()
            .flat_map(|s| &s.pools)
            .filter(|p| p.gateway.is_some())
            .map(|p| p.net)
            .collect();
        let egress = (!definition.internal && !pools.is_empty()).then(|| Egress {
            host_link: names::host_link(id),
            network_link: names::network_link(id),
            mtu,
            pools,
        });
        Ok(Self {
            id,
            namespace: names::namespace(id),
            mac,
            mtu,
            segments,
            egress,
            endpoints: SortedMap::new(),
            joined: 0,
            kept: false,
            forwards: false,
            hosts: BTreeMap::new(),
            peers: PeerDb::new(definition.is_floating()),
            requested_mtu: definition.mtu,
            minimum_mtu,
            internal: definition.internal,
            encrypted,
            is_swarms: definition.options.contains_key(SWARM_NETWORK_OPTION),
            vtep: host.vtep,
        })
    }

    /// Sets the source address of unencrypted tunnels. A host behind NAT needs this, because its
    /// own address differs from the address that it advertises.
    pub(crate) fn send_from(&mut self, local: IpAddr) {
        for segment in self.segments.iter_mut().filter(|s| s.vxlan.origin == Origin::Host) {
            segment.vxlan.local = local;
        }
    }

    /// Moves the tunnels into WireGuard, and lowers the MTU unless the definition sets one.
    pub(crate) fn encrypt(&mut self, host: &Host) {
        self.encrypted = true;
        for segment in &mut self.segments {
            (segment.vxlan.origin, segment.vxlan.local) = (Origin::Wireguard, host.vtep);
        }
        self.update_mtu(host);
    }

    /// Returns the MTU that the network has once it is encrypted.
    pub(crate) fn encrypted_mtu(&self, host: &Host) -> Result<u32, PlanError> {
        mtu::of_network(self.requested_mtu, self.minimum_mtu, mtu::largest(host, true))
    }

    /// Recomputes the network's MTU from the uplink's, unless the definition sets an MTU. Returns
    /// whether the MTU changed.
    pub(crate) fn update_mtu(&mut self, host: &Host) -> bool {
        let maximum = mtu::largest(host, self.encrypted);
        let Ok(mtu) = mtu::of_network(self.requested_mtu, self.minimum_mtu, maximum) else {
            return false;
        };
        for segment in &mut self.segments {
            segment.bridge.mtu = mtu;
            segment.vxlan.mtu = mtu;
        }
        if let Some(egress) = &mut self.egress {
            egress.mtu = mtu;
        }
        std::mem::replace(&mut self.mtu, mtu) != mtu
    }

    /// Whether the network's namespace and devices should exist on this host. They should while an
    /// endpoint is joined, while they are kept for an endpoint that is about to join, or while the
    /// host forwards traffic into the network.
    pub(crate) fn is_built(&self) -> bool {
        self.joined > 0 || self.kept || self.forwards
    }

    /// Finds the subnet that contains an address, and the bridge and VXLAN device that serve it.
    pub(crate) fn place(&self, ip: IpAddr) -> Result<(SegmentIndex, Pool), Misplaced> {
        let mut why = Misplaced::Outside;
        for (index, segment) in self.segments.iter().enumerate() {
            for pool in &segment.pools {
                match pool.place(ip) {
                    Ok(()) => return Ok((index, *pool)),
                    Err(Misplaced::Gateway) => why = Misplaced::Gateway,
                    Err(Misplaced::Outside) => {}
                }
            }
        }
        Err(why)
    }

    /// Whether an interface in this network may use the MAC.
    pub(crate) fn admits(&self, mac: Mac) -> bool {
        mac.is_unicast() && mac != self.mac
    }

    /// Checks an endpoint's addresses against the network and its other endpoints on this node.
    pub(crate) fn admit(
        &self,
        id: EndpointId,
        addresses: Addresses,
    ) -> Result<Endpoint, PlanError> {
        if self.endpoints.keys().any(|other| names::endpoints_collide(*other, id)) {
            return Err(PlanError::EndpointExists(id));
        }
        if !self.admits(addresses.mac) {
            return Err(PlanError::BadMac(addresses.mac));
        }
        let placed = |ip| {
            self.place(ip).map_err(|why| match why {
                Misplaced::Outside => PlanError::AddressOutside { network: self.id, address: ip },
                Misplaced::Gateway => PlanError::AddressIsGateway(ip),
            })
        };
        let endpoint = Endpoint::new(id, addresses, self.vtep, placed)?;
        for (by, other) in &self.endpoints {
            if let Some(address) = endpoint.shares_address(other) {
                return Err(PlanError::AddressTaken { address, by: *by });
            }
            if other.peer.segment == endpoint.peer.segment && other.peer.mac == endpoint.peer.mac {
                return Err(PlanError::MacTaken { mac: endpoint.peer.mac, by: *by });
            }
        }
        Ok(endpoint)
    }

    /// The operations that create the namespace and its devices, without endpoints and peers.
    pub(crate) fn build(&self) -> impl Iterator<Item = KernelOp> {
        let namespace = &self.namespace;
        let bridges = self.segments.iter().map(|s| KernelOp::EnsureBridge {
            namespace: namespace.clone(),
            bridge: s.bridge.clone(),
        });
        let vxlans = self.segments.iter().map(|s| KernelOp::EnsureVxlan {
            namespace: namespace.clone(),
            vxlan: s.vxlan.clone(),
        });
        let egress = self.egress.iter().map(|egress| KernelOp::EnsureWayOut {
            namespace: namespace.clone(),
            way: egress.clone(),
        });
        std::iter::once(KernelOp::EnsureNamespace { name: namespace.clone() })
            .chain(bridges)
            .chain(vxlans)
            .chain(egress)
    }

    /// The operations that undo [`Self::build`]. VXLAN devices are removed before the namespace,
    /// because the kernel destroys a namespace asynchronously and their VNIs would stay in use
    /// until then.
    pub(crate) fn tear_down(&self) -> impl Iterator<Item = KernelOp> {
        let namespace = &self.namespace;
        let egress = self.egress.iter().map(|egress| KernelOp::RemoveWayOut {
            namespace: namespace.clone(),
            way: egress.clone(),
        });
        let vxlans = self.segments.iter().map(|s| KernelOp::RemoveLink {
            place: Place::Network(namespace.clone()),
            name: s.vxlan.name.clone(),
        });
        let last = KernelOp::RemoveNamespace { name: namespace.clone() };
        egress.chain(vxlans).chain(std::iter::once(last))
    }

    /// The operations that write the FDB and neighbour entries of all known peers.
    pub(crate) fn program_peers(&self) -> impl Iterator<Item = KernelOp> {
        let changes = (0..self.segments.len()).flat_map(move |at| {
            let fdb = self.peers.fdb(at).map(move |entry| Change::SetFdb(at, entry));
            fdb.chain(self.peers.neighbours(at).map(move |entry| Change::SetNeighbour(at, entry)))
        });
        changes.map(move |change| self.entry_op(change))
    }

    /// The operation that makes a change to an FDB or neighbour entry.
    pub(crate) fn entry_op(&self, change: Change) -> KernelOp {
        let Self { namespace, segments, endpoints, .. } = self;
        EntryPlanner { namespace, segments, endpoints }.op(change)
    }

    /// Borrows the peer database, and the `EntryPlanner` that turns its changes into operations.
    pub(crate) fn peers_and_entries(&mut self) -> (&mut PeerDb, EntryPlanner<'_>) {
        let Self { peers, namespace, segments, endpoints, .. } = self;
        (peers, EntryPlanner { namespace, segments, endpoints })
    }

    /// The joined endpoints and their container sides.
    pub(crate) fn joined(&self) -> impl Iterator<Item = (EndpointId, &Endpoint, &ContainerEnd)> {
        self.endpoints
            .iter()
            .filter_map(|(id, endpoint)| Some((*id, endpoint, endpoint.far.as_ref()?)))
    }

    /// The operation that creates a joined endpoint's veth pair.
    pub(crate) fn ensure_endpoint(&self, id: EndpointId) -> Option<KernelOp> {
        let endpoint = self.endpoints.get(&id)?;
        let namespace = self.namespace.clone();
        Some(match endpoint.far.as_ref()? {
            ContainerEnd::Placed(sandbox) => {
                KernelOp::EnsureEndpoint { namespace, link: self.link(id, endpoint, sandbox) }
            }
            ContainerEnd::Handed(hand_over) => {
                KernelOp::EnsureHanded { namespace, link: self.handed(id, endpoint, *hand_over) }
            }
        })
    }

    /// The operation that applies an endpoint's bandwidth limits, if it has any.
    pub(crate) fn ensure_limits(&self, id: EndpointId) -> Option<KernelOp> {
        let endpoint = self.endpoints.get(&id).filter(|e| e.limits != Limits::default())?;
        Some(KernelOp::EnsureLimits {
            namespace: self.namespace.clone(),
            port: names::port(id),
            shaper: names::shaper(id),
            limits: endpoint.limits,
        })
    }

    /// The operation that publishes an endpoint's ports, if it has any.
    pub(crate) fn ensure_published(&self, id: EndpointId) -> Option<KernelOp> {
        let endpoint = self.endpoints.get(&id).filter(|e| e.is_published())?;
        Some(KernelOp::EnsurePublished { endpoint: id, ports: endpoint.published.clone() })
    }

    /// Records that an endpoint's veth pair was passed to the container engine. Later operations
    /// then reuse the pair and never recreate it.
    pub(crate) fn settle(&mut self, id: EndpointId) {
        if let Some(Endpoint { far: Some(ContainerEnd::Handed(hand_over)), .. }) =
            self.endpoints.get_mut(&id)
        {
            *hand_over = HandOver::Adopted;
        }
    }

    fn handed(&self, id: EndpointId, endpoint: &Endpoint, hand_over: HandOver) -> EngineLink {
        EngineLink {
            port: names::port(id),
            bridge: self.segments[endpoint.peer.segment].bridge.name.clone(),
            host_link: names::handed(id),
            mac: endpoint.peer.mac,
            mtu: self.mtu,
            hand_over,
        }
    }

    fn link(&self, id: EndpointId, endpoint: &Endpoint, to: &Sandbox) -> EndpointLink {
        EndpointLink {
            port: names::port(id),
            bridge: self.segments[endpoint.peer.segment].bridge.name.clone(),
            sandbox: Place::Sandbox(to.path.clone()),
            ifname: to.ifname.clone(),
            mac: endpoint.peer.mac,
            mtu: self.mtu,
            addresses: endpoint.addresses().collect(),
            routes: self.routes(endpoint, to),
        }
    }

    /// Computes an endpoint's routes: the sandbox's static routes, plus either a default route
    /// through the gateway or routes to the network's other pools.
    ///
    /// Only gateways connect segments (VNIs). So an endpoint whose pool has no gateway, which is
    /// possible in an internal network, reaches only its own segment.
    fn routes(&self, endpoint: &Endpoint, to: &Sandbox) -> Vec<Route> {
        let default = match to.default_route {
            DefaultRoute::Gateway => !self.internal,
            DefaultRoute::Elsewhere => false,
        };
        let mut routes = to.routes.clone();
        for own in endpoint.pools() {
            if default && let Some(gateway) = own.gateway {
                routes.push(Route { to: default_prefix(gateway), via: Some(gateway) });
                continue;
            }
            for (index, other) in self.pools().filter(|(_, p)| p.same_family(own) && p != &own) {
                if own.gateway.is_some() || index == endpoint.peer.segment {
                    routes.push(Route { to: other.net, via: own.gateway });
                }
            }
        }
        routes.sort_unstable();
        routes.dedup();
        routes
    }

    fn pools(&self) -> impl Iterator<Item = (SegmentIndex, &Pool)> {
        let segments = self.segments.iter().enumerate();
        segments.flat_map(|(index, s)| s.pools.iter().map(move |p| (index, p)))
    }
}

/// Turns changes to a network's FDB and neighbour entries into kernel operations.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EntryPlanner<'a> {
    namespace: &'a str,
    segments: &'a [Segment],
    endpoints: &'a SortedMap<EndpointId, Endpoint>,
}

impl EntryPlanner<'_> {
    pub(crate) fn op(self, change: Change) -> KernelOp {
        let namespace = self.namespace.to_owned();
        let device = |index: SegmentIndex| self.segments[index].vxlan.name.clone();
        let neighbour_device =
            |index: SegmentIndex| self.segments[index].vxlan.neighbours_on().to_owned();
        match change {
            Change::SetFdb(at, entry) => {
                KernelOp::ReplaceFdb { namespace, device: device(at), entry }
            }
            Change::RemoveFdb(at, entry) => {
                KernelOp::RemoveFdb { namespace, device: device(at), entry }
            }
            Change::SetNeighbour(at, entry) => {
                KernelOp::ReplaceNeighbour { namespace, device: neighbour_device(at), entry }
            }
            Change::RemoveNeighbour(at, entry) => {
                KernelOp::RemoveNeighbour { namespace, device: neighbour_device(at), entry }
            }
            Change::Announce(at, entry) => KernelOp::Announce {
                namespace,
                bridge: self.segments[at].bridge.name.clone(),
                ports: self.recipient_ports(at, entry.ip),
                entry,
            },
        }
    }

    /// The bridge ports that receive the announcement of `ip`: those of the VXLAN segment's joined
    /// endpoints. Endpoints that have `ip` themselves are skipped, because they would treat the
    /// announcement as an address conflict.
    fn recipient_ports(self, at: SegmentIndex, ip: IpAddr) -> Vec<String> {
        let is_recipient = |e: &Endpoint| {
            e.far.is_some() && e.peer.segment == at && !e.peer.addresses().any(|own| own == ip)
        };
        let recipients = self.endpoints.iter().filter(|(_, endpoint)| is_recipient(endpoint));
        recipients.map(|(id, _)| names::port(*id)).collect()
    }
}

/// Derives the gateway's MAC from the network id. The MAC is the same on every host, so an
/// endpoint's neighbour entry for the gateway stays valid when the endpoint moves. The prefix `0a`
/// is locally administered and differs from the prefix of derived endpoint MACs.
pub fn gateway_mac(network: NetworkId) -> Mac {
    let id = network.as_bytes();
    Mac::from_bytes([0x0a, id[0], id[1], id[2], id[3], id[4]])
}
