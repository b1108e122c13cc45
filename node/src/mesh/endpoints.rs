//! The addresses and DNS names at which a node can be reached outside of WireGuard.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_api::mesh::{CONFIGURED_ENDPOINTS_MAX, HOST_BYTES_MAX, is_global, is_mesh_address};
use weft_api::{NodeId, Space, Write};
use weft_collections::SortedSet;

use super::{Candidate, CandidateKind, Contact, contacts, own_contact};
use crate::paths::RelayOffer;
use crate::{Effect, Node, tunnel_ends};

/// The number of endpoints in a tunnel record.
pub(crate) const ENDPOINTS_MAX: usize = CONFIGURED_ENDPOINTS_MAX + DIALLED_MAX + LOCAL_MAX;
const DIALLED_MAX: usize = 2;
const LOCAL_MAX: usize = 2;
/// The number of addresses of each IP version that are kept for one name.
const ADDRESSES_PER_NAME_MAX: usize = 2;
/// The key of the resolved names in [`Space::Node`].
pub(crate) const NAMES_KEY: &[u8] = b"mesh names";

/// How a node has learned one of its endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u8", into = "u8")]
pub enum Origin {
    /// From its interface. Readers treat the origins of later releases in the same way.
    Local,
    /// From the setting `endpoints`.
    Configured,
    /// From a peer, which has reached it there.
    Dialled,
}

impl From<u8> for Origin {
    fn from(code: u8) -> Self {
        match code {
            1 => Self::Configured,
            2 => Self::Dialled,
            _ => Self::Local,
        }
    }
}

impl From<Origin> for u8 {
    fn from(origin: Origin) -> Self {
        origin as Self
    }
}

/// An address or a name of a host, with Weft's ports there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Encoded", into = "Encoded")]
pub struct Endpoint {
    /// How the node has learned it.
    pub origin: Origin,
    /// An IP address or a DNS name.
    pub host: String,
    /// The UDP port of WireGuard.
    pub port: u16,
    /// The TCP port for introductions.
    pub gossip_port: u16,
}

/// A tunnel record has little room, so the fields have no names there.
type Encoded = (Origin, String, u16, u16);

impl From<Encoded> for Endpoint {
    fn from((origin, host, port, gossip_port): Encoded) -> Self {
        Self { origin, host, port, gossip_port }
    }
}

impl From<Endpoint> for Encoded {
    fn from(Endpoint { origin, host, port, gossip_port }: Endpoint) -> Self {
        (origin, host, port, gossip_port)
    }
}

impl Endpoint {
    /// Returns whether a peer may have sent this endpoint.
    pub(crate) fn is_valid(&self) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".:-_".contains(&byte);
        (1..=HOST_BYTES_MAX).contains(&self.host.len())
            && self.host.bytes().all(is_allowed)
            && self.port != 0
            && self.gossip_port != 0
    }

    fn name(&self) -> Option<&str> {
        self.host.parse::<IpAddr>().is_err().then_some(&self.host)
    }
}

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

/// This node's endpoints.
#[derive(Debug, Default)]
pub(super) struct OwnEndpoints {
    configured: Vec<Endpoint>,
    /// The most recently added first.
    dialled: Vec<Endpoint>,
    local: Vec<Endpoint>,
}

impl OwnEndpoints {
    /// Continues with the endpoints in this node's tunnel record.
    pub(super) fn restore(published: &[Endpoint]) -> Self {
        let of = |origin| published.iter().filter(|it| it.origin == origin).cloned().collect();
        Self {
            configured: of(Origin::Configured),
            dialled: of(Origin::Dialled),
            local: of(Origin::Local),
        }
    }

    pub(super) fn set_configured(&mut self, endpoints: &[Endpoint]) {
        self.configured = endpoints.iter().take(CONFIGURED_ENDPOINTS_MAX).cloned().collect();
    }

    /// Lists the endpoints, the most important first. Without mesh nodes, the host's own addresses
    /// are of no use.
    pub(super) fn list(&self, has_mesh_nodes: bool) -> Vec<Endpoint> {
        let local = self.local.iter().filter(|_| has_mesh_nodes);
        self.configured.iter().chain(&self.dialled).chain(local).cloned().collect()
    }
}

/// The last successful result for each DNS name. It is stored, because DNS may fail after a boot.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Names(BTreeMap<String, Vec<IpAddr>>);

impl Names {
    /// The names are resolved again soon, so an undecodable record only causes a delay.
    pub(super) fn restore(stored: Option<&[u8]>) -> Self {
        Self(stored.and_then(|bytes| serde_json::from_slice(bytes).ok()).unwrap_or_default())
    }

    fn addresses(&self, endpoint: &Endpoint) -> Vec<IpAddr> {
        let mut all = match endpoint.host.parse() {
            Ok(address) => vec![address],
            Err(_) => self.0.get(&endpoint.host).cloned().unwrap_or_default(),
        };
        all.retain(|ip| !is_mesh_address(*ip) && !ip.is_unspecified() && !ip.is_multicast());
        all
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
pub fn destinations(node: &Node) -> Vec<(NodeId, Vec<Destination>)> {
    let of = |contact: &Contact| (contact.node, destinations_of(contact, &node.mesh.names));
    contacts(node).iter().map(of).filter(|(_, all)| !all.is_empty()).collect()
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
pub fn own_destinations(node: &Node) -> Vec<Destination> {
    own_contact(node).map(|own| destinations_of(&own, &node.mesh.names)).unwrap_or_default()
}

/// Lists this node's endpoints for an invitation. Release 0.5.0 cannot read such an invitation, so
/// the dialled ones count only while mesh nodes keep that release out of the cluster.
pub fn for_invitation(node: &Node) -> impl Iterator<Item = &Endpoint> {
    let has_mesh_nodes = super::members(node).next().is_some();
    let OwnEndpoints { configured, dialled, .. } = &node.mesh.own;
    configured.iter().chain(dialled.iter().filter(move |_| has_mesh_nodes))
}

/// Lists the DNS names among the endpoints of this node and of its peers in mesh pairs.
pub fn names(node: &Node) -> Vec<String> {
    let all = Vec::from_iter(contacts(node).into_iter().chain(own_contact(node)));
    let names = all.iter().flat_map(|it| &it.endpoints).filter_map(Endpoint::name);
    SortedSet::from_iter(names.map(str::to_owned)).into_iter().collect()
}

/// Adds the address at which a name has just worked, unless the name has been resolved already.
pub(super) fn note_name(node: &mut Node, Destination { address, name }: &Destination) {
    if let Some(name) = name.as_ref().filter(|name| !node.mesh.names.0.contains_key(*name)) {
        set_resolved(node, name, &[address.ip()]);
    }
}

/// Stores the addresses of a name, and drops the names that no endpoint has any more.
pub fn set_resolved(node: &mut Node, name: &str, addresses: &[IpAddr]) {
    let sorted = SortedSet::from_iter(addresses.iter().map(IpAddr::to_canonical));
    let of = |is_ipv4| sorted.iter().filter(move |ip| ip.is_ipv4() == is_ipv4).copied();
    let [v4, v6] = [true, false].map(|is_ipv4| of(is_ipv4).take(ADDRESSES_PER_NAME_MAX));
    let addresses: Vec<IpAddr> = v4.chain(v6).collect();
    if addresses.is_empty() || node.mesh.names.0.get(name) == Some(&addresses) {
        return;
    }
    let used = names(node);
    node.mesh.names.0.retain(|known, _| used.contains(known));
    node.mesh.names.0.insert(name.to_owned(), addresses);
    let value = serde_json::to_vec(&node.mesh.names.0).expect("all keys are text");
    node.persist(Write { space: Space::Node, key: NAMES_KEY.to_vec(), value: Some(value) });
    node.outputs.push_back(Effect::TunnelEnds);
}

/// Sets the addresses of the host's uplink, and updates the tunnel record.
pub fn set_local_addresses(node: &mut Node, addresses: &[IpAddr], now: Instant) {
    let Some(Contact { address, port, .. }) = own_contact(node) else { return };
    let gossip_port = address.port();
    let endpoint =
        |ip: &IpAddr| Endpoint { origin: Origin::Local, host: ip.to_string(), port, gossip_port };
    let others = addresses.iter().filter(|ip| **ip != address.ip());
    node.mesh.own.local = others.take(LOCAL_MAX).map(endpoint).collect();
    republish(node, now);
}

/// Returns the WireGuard port at the address where a peer has reached this node.
pub(super) fn port_at(node: &Node, own: &Contact, dialled: &Destination) -> u16 {
    configured_at(node, dialled).map_or(own.port, |configured| configured.port)
}

fn configured_at<'a>(node: &'a Node, dialled: &Destination) -> Option<&'a Endpoint> {
    node.mesh.own.configured.iter().find(|known| {
        dialled.name.as_ref() == Some(&known.host)
            || node.mesh.names.addresses(known).contains(&dialled.address.ip().to_canonical())
    })
}

/// Records that a peer has reached this node at `dialled`.
pub(super) fn note_dialled(node: &mut Node, own: &Contact, dialled: &Destination, now: Instant) {
    let (ip, gossip_port) = (dialled.address.ip().to_canonical(), dialled.address.port());
    let host = dialled.name.clone().unwrap_or_else(|| ip.to_string());
    if configured_at(node, dialled).is_some() {
        return;
    }
    let new = Endpoint { origin: Origin::Dialled, host, port: own.port, gossip_port };
    let is_advertised = dialled.name.is_none() && dialled.address == own.address && is_global(ip);
    if !is_advertised && new.is_valid() && !node.mesh.own.dialled.contains(&new) {
        let all = &mut node.mesh.own.dialled;
        // A join from the LAN must not displace the address that remote nodes depend on.
        let is_private = |it: &Endpoint| it.host.parse().is_ok_and(|ip| !is_global(ip));
        all.insert(0, new);
        if all.len() > DIALLED_MAX {
            all.remove(all.iter().rposition(is_private).unwrap_or(DIALLED_MAX));
        }
        republish(node, now);
    }
}

pub(crate) fn republish(node: &mut Node, now: Instant) {
    if let Err(error) = tunnel_ends::republish(node, now) {
        let alarm = format!("cannot publish this node's endpoints: {error}");
        node.outputs.push_back(Effect::Alarm(alarm));
    }
}
