//! What the data path reads from the planner besides its operations.

use std::borrow::Cow;
use std::net::IpAddr;

use weft_api::{EndpointId, Mac, NetworkId};

use super::Planner;
use crate::access::NetworkAccess;
use crate::names;
use crate::network::Network;
use crate::observed::Observed;
use crate::op::{Bridge, Limits, Vxlan};

/// An endpoint on this host that has joined a sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalEndpoint<'a> {
    /// The endpoint's id.
    pub id: EndpointId,
    /// The name of the endpoint's bridge.
    pub bridge: &'a str,
    /// The MAC address of the container's interface.
    pub mac: Mac,
    /// The addresses of the container's interface.
    pub addresses: Vec<IpAddr>,
    /// Whether the endpoint has bandwidth limits.
    pub is_limited: bool,
}

impl Planner {
    /// The host's own address on the underlay.
    pub fn local_address(&self) -> IpAddr {
        self.local.unwrap_or(self.host.vtep)
    }

    /// The networks that have a NAT gateway on this host.
    pub fn egress_networks(&self) -> impl Iterator<Item = &Network> {
        self.networks.values().filter(|network| network.is_built() && network.egress.is_some())
    }

    /// The IP addresses of an endpoint that is handed to a container engine.
    pub fn addresses_of(
        &self,
        namespace: &str,
        link: &crate::op::EngineLink,
    ) -> Option<Vec<IpAddr>> {
        let network = self.networks.values().find(|network| network.namespace == namespace)?;
        let mut candidates = network.endpoints.iter().filter(|(_, e)| e.peer.mac == link.mac);
        let (_, endpoint) = candidates.find(|(id, _)| names::port(**id) == link.port)?;
        Some(endpoint.peer.addresses().collect())
    }

    /// The exposed networks and those with published services, with their access settings. Only
    /// networks that have their devices and egress on this host are included.
    pub fn accessed_networks(&self) -> impl Iterator<Item = (&Network, &NetworkAccess)> {
        self.access.networks.iter().filter_map(|(id, access)| {
            let network = self.networks.get(id)?;
            (network.is_built() && network.egress.is_some()).then_some((network, access))
        })
    }

    /// The networks that have their devices on this host.
    pub fn built_networks(&self) -> impl Iterator<Item = &Network> {
        self.networks.values().filter(|network| network.is_built())
    }

    /// Whether this host must have a WireGuard device.
    pub fn needs_wireguard(&self) -> bool {
        self.wireguard().is_some()
    }

    /// Omits the kernel objects of endpoints that are not restored yet, so that a repair does not
    /// remove them as orphans. An unused WireGuard device is not omitted, because it would keep the
    /// keys of evicted hosts.
    pub fn without_unrestored<'a>(
        &self,
        observed: &'a Observed,
        unrestored: &[(NetworkId, EndpointId)],
    ) -> Cow<'a, Observed> {
        let mut observed = Cow::Borrowed(observed);
        for &(network, id) in unrestored {
            let (observed, name) = (observed.to_mut(), names::namespace(network));
            let built = self.networks.get(&network).filter(|it| it.is_built());
            let joined = built.and_then(|it| it.endpoints.get(&id)).filter(|it| it.far.is_some());
            if !joined.is_some_and(|it| it.is_published()) {
                observed.published.remove(&id);
            }
            if joined.is_some() {
                continue;
            }
            observed.handed.remove(&names::handed(id));
            if built.is_none() {
                observed.namespaces.remove(&name);
                observed.host_links.remove(&name);
            } else if let Some(there) = observed.namespaces.get_mut(&name) {
                there.ports.remove(&names::port(id));
                there.shapers.remove(&names::shaper(id));
            }
        }
        observed
    }
}

impl Network {
    /// The joined endpoints.
    pub fn local_endpoints(&self) -> impl Iterator<Item = LocalEndpoint<'_>> {
        self.joined().map(|(id, endpoint, _)| LocalEndpoint {
            id,
            bridge: &self.segments[endpoint.peer.segment].bridge.name,
            mac: endpoint.peer.mac,
            addresses: endpoint.peer.addresses().collect(),
            is_limited: endpoint.limits != Limits::default(),
        })
    }

    /// The bridge and the VXLAN device of each segment.
    pub fn devices(&self) -> impl Iterator<Item = (&Bridge, &Vxlan)> {
        self.segments.iter().map(|segment| (&segment.bridge, &segment.vxlan))
    }

    /// Whether an endpoint of this network can have the address.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.place(ip).is_ok()
    }

    /// Whether an address is in the network's pools, and no container can have it.
    pub fn is_vacant(&self, ip: IpAddr) -> bool {
        self.place(ip).is_ok_and(|(segment, _)| {
            !self.segments[segment].vxlan.is_flooding()
                && self.peers.holder((segment, ip)).is_none()
        })
    }

    /// A number that increases whenever [`Self::next_hop`] may change for some address.
    pub const fn revision(&self) -> usize {
        self.peers.changes.0
    }

    /// Lists the addresses that have changed since a revision, unless they are too many.
    pub fn changed_since(&self, revision: usize) -> Option<impl Iterator<Item = IpAddr>> {
        let (count, last) = &self.peers.changes;
        Some(last.range(last.len().checked_sub(count.checked_sub(revision)?)?..).copied())
    }

    /// The MAC to which a client in the subnet of `from` sends packets for the endpoint at `to`.
    /// `None` if no known endpoint has that address.
    pub fn next_hop(&self, from: IpAddr, to: IpAddr) -> Option<Mac> {
        let (segment, _) = self.place(to).ok()?;
        let mac = self.peers.holder((segment, to))?;
        let is_routed = self.place(from).is_ok_and(|(other, _)| other != segment);
        Some(if is_routed { self.mac } else { mac })
    }
}
