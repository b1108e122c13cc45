//! The addresses and DNS names at which a node can be reached outside of WireGuard.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use weft_api::NodeId;
use weft_api::mesh::{is_global, is_mesh_address};
use weft_collections::SortedSet;

use super::{Candidate, CandidateKind, Contact, contacts, own_contact};
use crate::records::{DIALLED_MAX, LOCAL_MAX};
pub use crate::records::{Endpoint, Origin};
use crate::state::State;
use crate::state::mesh::Names;

/// The number of addresses of each IP version that are kept for one name.
const ADDRESSES_PER_NAME_MAX: usize = 2;

/// A gossip port outside of WireGuard, to which an introduction can be sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// The address and the TCP port.
    pub address: SocketAddr,
    /// The DNS name that resolved to the address.
    pub name: Option<String>,
}

impl Destination {
    /// Returns whether a program such as SSH forwards the connection, so that the address says
    /// nothing about the receiver.
    pub fn is_forwarded(&self) -> bool {
        self.address.ip().to_canonical().is_loopback()
    }
}

/// Lists a node's endpoints with each of their addresses. A direct node's advertised address is
/// one of them.
fn resolve(contact: &Contact, names: &Names) -> Vec<(Endpoint, IpAddr, CandidateKind)> {
    let (advertised, is_direct) = (contact.address.ip(), !is_mesh_address(contact.address.ip()));
    let own = is_direct.then(|| Endpoint {
        origin: Origin::Local,
        host: advertised.to_string(),
        port: contact.port,
        gossip_port: contact.address.port(),
    });
    let mut all = Vec::new();
    for endpoint in contact.endpoints.iter().chain(&own) {
        for ip in names.addresses(endpoint) {
            let is_public = match endpoint.origin {
                Origin::Configured => true,
                Origin::Dialled => is_direct || is_global(ip),
                // Most homes have global IPv6 addresses, behind a router that accepts only replies.
                Origin::Local => is_global(ip) && (is_direct || ip.is_ipv4()),
            };
            let kind = if is_public { CandidateKind::Public } else { CandidateKind::Local };
            all.push((endpoint.clone(), ip, kind));
        }
    }
    all
}

pub(super) fn candidates(contact: &Contact, names: &Names) -> Vec<Candidate> {
    let mut all: Vec<Candidate> = Vec::new();
    for (Endpoint { port, .. }, ip, kind) in resolve(contact, names) {
        let endpoint = SocketAddr::new(ip, port);
        if all.iter().all(|known| known.endpoint != endpoint) {
            all.push(Candidate { endpoint, kind });
        }
    }
    all
}

/// It resolves no name, because all nodes must select the same relays whatever their DNS returns.
pub(super) fn relay_offer(contact: &Contact) -> RelayOffer {
    if contact.no_relay {
        return RelayOffer::default();
    }
    let mut public = candidates(contact, &Names::default());
    public.retain(|it| it.kind == CandidateKind::Public);
    RelayOffer {
        has_ipv4: public.iter().any(|it| it.endpoint.is_ipv4()),
        has_ipv6: public.iter().any(|it| it.endpoint.is_ipv6()),
        has_name: contact.endpoints.iter().any(|it| it.name().is_some()),
    }
}

/// Lists each peer of a mesh pair with the gossip ports at its public and advertised addresses.
pub fn destinations(state: &State) -> Vec<(NodeId, Vec<Destination>)> {
    let of = |contact: &Contact| (contact.node, destinations_of(contact, &state.mesh.names));
    contacts(state).iter().map(of).filter(|(_, all)| !all.is_empty()).collect()
}

fn destinations_of(contact: &Contact, names: &Names) -> Vec<Destination> {
    let mut all: Vec<Destination> = Vec::new();
    for (endpoint, ip, kind) in resolve(contact, names) {
        let address = SocketAddr::new(ip, endpoint.gossip_port);
        let is_expected = kind == CandidateKind::Public || address == contact.address;
        if is_expected && all.iter().all(|known| known.address != address) {
            all.push(Destination { address, name: endpoint.name().map(str::to_owned) });
        }
    }
    all
}

/// Lists this node's own public gossip ports.
pub fn own_destinations(state: &State) -> Vec<Destination> {
    own_contact(state).map(|own| destinations_of(&own, &state.mesh.names)).unwrap_or_default()
}

/// Lists this node's endpoints for an invitation. The dialled ones matter only to mesh nodes.
pub fn for_invitation(state: &State) -> impl Iterator<Item = &Endpoint> {
    let (own, has_mesh_nodes) = (&state.mesh.own, super::members(state).next().is_some());
    own.configured.iter().chain(own.dialled.iter().filter(move |_| has_mesh_nodes))
}

/// Lists the DNS names among the endpoints of this node and of its peers in mesh pairs.
pub fn names(state: &State) -> Vec<String> {
    let all = Vec::from_iter(contacts(state).into_iter().chain(own_contact(state)));
    let names = all.iter().flat_map(|it| &it.endpoints).filter_map(Endpoint::name);
    SortedSet::from_iter(names.map(str::to_owned)).into_iter().collect()
}

/// Returns the names with new addresses for one of them, and without those that no endpoint has any
/// more. Returns `None` if the addresses are not new.
pub(crate) fn with_resolved(state: &State, name: &str, addresses: &[IpAddr]) -> Option<Names> {
    let sorted = SortedSet::from_iter(addresses.iter().map(IpAddr::to_canonical));
    let of = |is_ipv4| sorted.iter().filter(move |ip| ip.is_ipv4() == is_ipv4).copied();
    let [v4, v6] = [true, false].map(|is_ipv4| of(is_ipv4).take(ADDRESSES_PER_NAME_MAX));
    let addresses: Vec<IpAddr> = v4.chain(v6).collect();
    if addresses.is_empty() || state.mesh.names.0.get(name) == Some(&addresses) {
        return None;
    }
    let (used, mut all) = (names(state), state.mesh.names.clone());
    all.0.retain(|known, _| used.contains(known));
    all.0.insert(name.to_owned(), addresses);
    Some(all)
}

/// Returns the endpoints at the addresses of the host's uplink.
pub(crate) fn local(state: &State, addresses: &[IpAddr]) -> Option<Vec<Endpoint>> {
    let Contact { address, port, .. } = own_contact(state)?;
    let gossip_port = address.port();
    let endpoint =
        |ip: &IpAddr| Endpoint { origin: Origin::Local, host: ip.to_string(), port, gossip_port };
    let others = addresses.iter().filter(|ip| **ip != address.ip());
    Some(others.take(LOCAL_MAX).map(endpoint).collect())
}

/// Returns the WireGuard port at the address where a peer has reached this node.
pub(crate) fn port_at(state: &State, own: &Contact, dialled: &Destination) -> u16 {
    configured_at(state, dialled).map_or(own.port, |configured| configured.port)
}

fn configured_at<'a>(state: &'a State, dialled: &Destination) -> Option<&'a Endpoint> {
    state.mesh.own.configured.iter().find(|known| {
        dialled.name.as_ref() == Some(&known.host)
            || state.mesh.names.addresses(known).contains(&dialled.address.ip().to_canonical())
    })
}

/// Returns this node's dialled endpoints after a peer has reached it at `dialled`, if they change.
pub(crate) fn with_dialled(
    state: &State,
    own: &Contact,
    dialled: &Destination,
) -> Option<Vec<Endpoint>> {
    let (ip, gossip_port) = (dialled.address.ip().to_canonical(), dialled.address.port());
    let host = dialled.name.clone().unwrap_or_else(|| ip.to_string());
    let new = Endpoint { origin: Origin::Dialled, host, port: own.port, gossip_port };
    let is_advertised = dialled.name.is_none() && dialled.address == own.address && is_global(ip);
    let mut all = state.mesh.own.dialled.clone();
    let is_known = is_advertised || configured_at(state, dialled).is_some() || all.contains(&new);
    if is_known || !new.is_valid() {
        return None;
    }
    // A join from the LAN must not displace the address that remote nodes depend on.
    let is_private = |it: &Endpoint| it.host.parse().is_ok_and(|ip| !is_global(ip));
    all.insert(0, new);
    if all.len() > DIALLED_MAX {
        all.remove(all.iter().rposition(is_private).unwrap_or(DIALLED_MAX));
    }
    Some(all)
}

/// The kinds of a node's public endpoints. It has none if the node does not relay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RelayOffer {
    /// An IPv4 address.
    pub has_ipv4: bool,
    /// An IPv6 address.
    pub has_ipv6: bool,
    /// A DNS name, which may have addresses of either family.
    pub has_name: bool,
}

impl RelayOffer {
    /// Whether the node has a public endpoint, and is willing to relay.
    pub const fn exists(self) -> bool {
        self.has_ipv4 || self.has_ipv6 || self.has_name
    }

    pub(crate) const fn may_serve(self, is_ipv4: bool) -> bool {
        self.has_name || if is_ipv4 { self.has_ipv4 } else { self.has_ipv6 }
    }

    /// Only a relay with both families connects all hosts.
    pub(crate) const fn rank(self) -> u8 {
        if self.has_ipv4 && self.has_ipv6 {
            0
        } else if self.has_name {
            1
        } else {
            2
        }
    }
}
