//! Mesh nodes, whose address exists only inside WireGuard (ADR 101).
//!
//! Two nodes form a *mesh pair* if either is a mesh node. Their gossip runs inside the tunnel, so
//! the tunnel cannot depend on gossip alone: an [`introduction`] sets it up.

pub mod endpoints;
pub mod host_addresses;
pub mod introduction;
pub mod schedule;

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_api::mesh::{is_mesh_address, is_mesh_pair};
use weft_api::{Boot, Definition, NodeId, Space};
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::{Fingerprint, Key, Member, NetworkDb};

use crate::paths::{Announcement, RelayOffer};
use crate::{Effect, Node, tunnel_ends};
use endpoints::{Endpoint, NAMES_KEY, Names, OwnEndpoints};

/// Who can reach a [`Candidate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CandidateKind {
    /// An address of the host's own interface. Hosts on its LAN may reach it.
    Local,
    /// An address that is expected to accept packets from all nodes.
    Public,
}

/// A UDP endpoint at which a node's WireGuard device may be reachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    /// The address and the port.
    pub endpoint: SocketAddr,
    /// Who can reach it.
    pub kind: CandidateKind,
}

/// What the data path needs to know about one end of a mesh pair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MeshPeer {
    /// The node.
    pub node: NodeId,
    /// Its advertised address.
    pub address: IpAddr,
    /// Its WireGuard public key.
    pub key: [u8; 32],
    /// Its WireGuard port, before any NAT.
    pub port: u16,
    /// Its possible endpoints, with names resolved.
    pub candidates: Vec<Candidate>,
    /// How it can be reached as a relay.
    pub relay_offer: RelayOffer,
    /// The WireGuard endpoint at the address where this node's last introduction reached the peer.
    pub contact: Option<SocketAddr>,
    /// Changes when the WireGuard peer must be re-created, which clears its handshake timestamp.
    pub epoch: u64,
    /// What its path selection has published.
    pub announced: Announcement,
    /// False for a peer that is known only from an introduction.
    pub is_member: bool,
}

/// A node's identity and tunnel record, as an introduction carries them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// The node.
    pub node: NodeId,
    /// Its agent's current run.
    pub boot: Boot,
    /// Its advertised gossip address.
    pub address: SocketAddr,
    /// Its WireGuard public key.
    pub key: [u8; 32],
    /// Its WireGuard port.
    pub port: u16,
    /// Its further addresses.
    pub endpoints: Vec<Endpoint>,
    /// Whether it has opted out of relaying.
    pub no_relay: bool,
}

/// This node's settings for mesh pairs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// The WireGuard public key.
    pub key: [u8; 32],
    /// The WireGuard port.
    pub port: u16,
    /// The setting `endpoints`.
    pub endpoints: Vec<Endpoint>,
    /// The opposite of the setting `relay`.
    pub no_relay: bool,
}

#[derive(Debug)]
struct Introduced {
    contact: Contact,
    /// The cluster key that authenticated the introduction. Its retirement ends the entry.
    /// See also [`preshared_key`].
    key: Fingerprint,
    expires: Instant,
}

#[derive(Debug, Clone, Copy, Default)]
struct Link {
    contact: Option<SocketAddr>,
    epoch: u64,
}

/// A node's state for mesh pairs.
#[derive(Debug, Default)]
pub(crate) struct Mesh {
    /// `None` until [`configure`].
    settings: Option<Settings>,
    own: OwnEndpoints,
    names: Names,
    pub(crate) announcement: Announcement,
    introduced: SortedMap<NodeId, Introduced>,
    links: SortedMap<NodeId, Link>,
    /// The subnets of the host's interfaces.
    subnets: Vec<IpNetwork>,
    /// See [`lend_key`].
    lent: Option<Key>,
}

impl Mesh {
    pub(crate) fn restore(records: &[(Space, Vec<u8>, Vec<u8>)]) -> Self {
        let names =
            records.iter().find(|(space, key, _)| *space == Space::Node && key == NAMES_KEY);
        Self { names: Names::restore(names.map(|(.., value)| &value[..])), ..Self::default() }
    }

    /// Continues with the endpoints that this node has published in an earlier run.
    pub(crate) fn read_own_record(&mut self, db: &NetworkDb, id: NodeId) {
        self.own = OwnEndpoints::restore(&tunnel_ends::mesh_fields(db, id).0);
        self.announcement = tunnel_ends::announced_paths(db, id);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.introduced.values().map(|it| it.expires).min()
    }
}

/// Applies the settings. The next tunnel record has them.
pub fn configure(node: &mut Node, settings: Settings) {
    node.mesh.own.set_configured(&settings.endpoints);
    node.mesh.settings = Some(settings);
}

/// Returns the endpoints and the flag `no_relay` for this node's tunnel record.
pub(crate) fn published(node: &Node) -> (Vec<Endpoint>, bool) {
    let no_relay = node.mesh.settings.as_ref().is_some_and(|it| it.no_relay);
    (node.mesh.own.list(is_active(node)), no_relay)
}

/// Removes the introduced peers that have not become members in time.
pub(crate) fn handle_timeout(node: &mut Node, now: Instant) {
    if node.mesh.poll_timeout().is_none_or(|due| now < due) {
        return;
    }
    let (db, Mesh { introduced, links, .. }) = (&node.db, &mut node.mesh);
    introduced.retain(|_, it| now < it.expires);
    let is_member = |id: NodeId| db.member(id).is_some_and(|it| !it.state.is_gone());
    links.retain(|id, _| introduced.contains_key(id) || is_member(*id));
    node.outputs.push_back(Effect::TunnelEnds);
}

/// Derives WireGuard's pre-shared key from an operator's cluster key, and adds the member that has
/// accepted it at `endpoint`. A locked-out mesh node needs that tunnel to be readmitted.
pub fn lend_key(node: &mut Node, key: &Key, peer: &Contact, endpoint: SocketAddr, now: Instant) {
    node.mesh.lent = Some(key.clone());
    let own_key = node.db().key_ring().primary().1.fingerprint();
    introduction::add(node, peer, own_key, now);
    let link = node.mesh.links.entry(peer.node).or_default();
    *link = Link { contact: Some(endpoint), epoch: link.epoch + 1 };
}

/// Undoes [`lend_key`].
pub fn return_key(node: &mut Node) {
    if node.mesh.lent.take().is_some() {
        node.outputs.push_back(Effect::TunnelEnds);
    }
}

/// Returns WireGuard's pre-shared key for the peer of a mesh pair.
///
/// After an introduction, it derives from the cluster key that both ends have proved to have. If
/// one end has missed a rotation, it then receives the primary key in the tunnel.
pub(crate) fn preshared_key(node: &Node, peer: NodeId) -> [u8; 32] {
    let db = node.db();
    let shared = node.mesh.introduced.get(&peer).and_then(|it| find_key(db, it.key));
    node.mesh.lent.as_ref().or(shared).unwrap_or(db.key_ring().primary().1).tunnel_secret()
}

/// Returns whether a network works on a mesh node. Weft cannot tell for a third-party driver,
/// which may have a transport of its own.
pub fn can_carry(network: &Definition) -> bool {
    network.is_encrypted() || !Definition::is_built_in(&network.driver)
}

/// Returns whether a network does not work on this node, because this is a mesh node.
pub fn is_unusable(node: &Node, network: &Definition) -> bool {
    !can_carry(network) && is_mesh_node(node)
}

/// Returns whether this node is a mesh node.
pub fn is_mesh_node(node: &Node) -> bool {
    own_address(node).is_some_and(|own| is_mesh_address(own.ip()))
}

/// Returns whether a member is a mesh node.
pub fn is_mesh_member(node: &Node, id: NodeId) -> bool {
    node.db().member(id).is_some_and(|member| is_mesh_address(member.addr.ip()))
}

/// Lists the mesh nodes among the current members.
pub fn members(node: &Node) -> impl Iterator<Item = &Member> {
    node.db().members().filter(|it| is_mesh_address(it.addr.ip()) && !it.state.is_gone())
}

/// Returns whether this node, a member or an introduced peer is a mesh node.
pub fn is_active(node: &Node) -> bool {
    members(node).next().is_some() || introduced(node).next().is_some()
}

/// Lists the peers that form a mesh pair with this node, by id.
pub fn peers(node: &Node) -> Vec<MeshPeer> {
    contacts(node).iter().map(|contact| describe(node, contact)).collect()
}

/// Like [`peers`], with the members that form no mesh pair with this node.
pub fn nodes(node: &Node) -> Vec<MeshPeer> {
    all_contacts(node, |_, _| true).iter().map(|contact| describe(node, contact)).collect()
}

/// Describes this node as its peers see it. Returns `None` until it has a WireGuard key.
pub fn own(node: &Node) -> Option<MeshPeer> {
    own_contact(node).map(|contact| describe(node, &contact))
}

fn own_address(node: &Node) -> Option<SocketAddr> {
    node.db().member(node.id()).map(|own| own.addr)
}

fn own_contact(node: &Node) -> Option<Contact> {
    let own = node.db().member(node.id())?;
    let Some(Settings { key, port, .. }) = node.mesh.settings else {
        return recorded_contact(node, own);
    };
    let (endpoints, no_relay) = published(node);
    Some(Contact {
        node: own.id,
        boot: own.boot,
        address: own.addr,
        key,
        port,
        endpoints,
        no_relay,
    })
}

fn recorded_contact(node: &Node, member: &Member) -> Option<Contact> {
    let tunnel_ends::EncryptedEnd { key, port, .. } = tunnel_ends::end_of(node.db(), member.id)?;
    let (endpoints, no_relay) = tunnel_ends::mesh_fields(node.db(), member.id);
    let (node, boot, address) = (member.id, member.boot, member.addr);
    Some(Contact { node, boot, address, key, port, endpoints, no_relay })
}

/// Lists the introductions that no removal, eviction or key retirement has voided.
fn introduced(node: &Node) -> impl Iterator<Item = &Contact> {
    let db = node.db();
    let is_valid = move |it: &&Introduced| {
        has_key(db, it.key)
            && !db.is_excluded_by_eviction(it.contact.node)
            && !db.standing(it.contact.node).is_some_and(|state| state.is_gone())
    };
    node.mesh.introduced.values().filter(is_valid).map(|it| &it.contact)
}

fn has_key(db: &NetworkDb, key: Fingerprint) -> bool {
    find_key(db, key).is_some()
}

fn find_key(db: &NetworkDb, key: Fingerprint) -> Option<&Key> {
    db.key_ring().to_call_with().map(|(_, known)| known).find(|known| known.fingerprint() == key)
}

fn contacts(node: &Node) -> Vec<Contact> {
    all_contacts(node, is_mesh_pair)
}

/// Combines the members' records with the introductions. An introduction never replaces a recorded
/// key, and replaces a member's address only if it comes from a later run of the agent.
fn all_contacts(node: &Node, selects: fn(IpAddr, IpAddr) -> bool) -> Vec<Contact> {
    let Some(own) = own_address(node).map(|own| own.ip()) else { return Vec::new() };
    let is_wanted = |id, address: SocketAddr| id != node.id() && selects(own, address.ip());
    let mut all = SortedMap::new();
    for member in node.db().members().filter(|it| !it.state.is_gone() && is_wanted(it.id, it.addr))
    {
        all.extend(recorded_contact(node, member).map(|contact| (member.id, contact)));
    }
    for contact in introduced(node).filter(|it| is_wanted(it.node, it.address)) {
        let recorded = node.db().member(contact.node).and_then(|it| recorded_contact(node, it));
        if recorded.is_none_or(|it| it.key == contact.key && it.boot < contact.boot) {
            all.insert(contact.node, contact.clone());
        }
    }
    // A host that lost its disk appears twice with one address, and WireGuard needs one owner.
    let is_failed = |id| node.db().member(id).is_some_and(|it| !it.state.is_live());
    let mut taken = SortedSet::from_iter([own]);
    let mut kept = SortedSet::new();
    for wants_failed in [false, true] {
        for contact in all.values().filter(|it| is_failed(it.node) == wants_failed) {
            kept.extend(taken.insert(contact.address.ip()).then_some(contact.node));
        }
    }
    all.into_values().filter(|contact| kept.contains(&contact.node)).collect()
}

fn describe(node: &Node, contact: &Contact) -> MeshPeer {
    let candidates = endpoints::candidates(contact, &node.mesh.names);
    let link = node.mesh.links.get(&contact.node).copied().unwrap_or_default();
    MeshPeer {
        node: contact.node,
        address: contact.address.ip(),
        key: contact.key,
        port: contact.port,
        relay_offer: endpoints::relay_offer(contact),
        candidates,
        contact: link.contact,
        epoch: link.epoch,
        announced: tunnel_ends::announced_paths(node.db(), contact.node),
        is_member: node.db().member(contact.node).is_some(),
    }
}
