//! Mesh nodes, whose address exists only inside WireGuard (ADR 101).
//!
//! Two nodes form a *mesh pair* if either is a mesh node. Their gossip runs inside the tunnel, so
//! the tunnel cannot depend on gossip alone: an [`introduction`] sets it up.

pub mod endpoints;
pub mod host_addresses;
pub mod introduction;
pub mod schedule;

use std::net::{IpAddr, SocketAddr};

use weft_api::mesh::{is_mesh_address, is_mesh_pair};
use weft_api::{Definition, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::{Fingerprint, Key, KeyRing, Member};

use self::endpoints::{Endpoint, RelayOffer};
use crate::records::{Announcement, EncryptedEnd};
use crate::state::State;
pub use crate::state::mesh::{Contact, Settings};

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

/// Returns the endpoints and the flag `no_relay` for this node's tunnel record.
pub(crate) fn published(state: &State) -> (Vec<Endpoint>, bool) {
    let no_relay = state.mesh.settings.as_ref().is_some_and(|it| it.no_relay);
    (state.mesh.own.list(is_active(state)), no_relay)
}

/// Returns WireGuard's pre-shared key for the peer of a mesh pair. `lent` is an operator's key.
///
/// After an introduction, it derives from the cluster key that both ends have proved to have. If
/// one end has missed a rotation, it then receives the primary key in the tunnel.
pub(crate) fn preshared_key(
    state: &State,
    peer: NodeId,
    keys: &KeyRing,
    lent: Option<&Key>,
) -> [u8; 32] {
    let shared = state.mesh.introduced.get(&peer).and_then(|it| find_key(keys, it.key));
    lent.or(shared).unwrap_or(keys.primary().1).tunnel_secret()
}

/// Returns whether a network works on a mesh node. Weft cannot tell for a third-party driver,
/// which may have a transport of its own.
pub fn can_carry(network: &Definition) -> bool {
    network.is_encrypted() || !Definition::is_built_in(&network.driver)
}

/// Returns whether a network does not work on this node, because this is a mesh node.
pub fn is_unusable(state: &State, network: &Definition) -> bool {
    !can_carry(network) && is_mesh_node(state)
}

/// Returns whether this node is a mesh node.
pub fn is_mesh_node(state: &State) -> bool {
    own_address(state).is_some_and(|own| is_mesh_address(own.ip()))
}

/// Returns whether a member is a mesh node.
pub fn is_mesh_member(state: &State, id: NodeId) -> bool {
    state.member(id).is_some_and(|member| is_mesh_address(member.addr.ip()))
}

/// Lists the mesh nodes among the current members.
pub fn members(state: &State) -> impl Iterator<Item = &Member> {
    state.members().filter(|it| is_mesh_address(it.addr.ip()) && !it.state.is_gone())
}

/// Returns whether this node, a member or an introduced peer is a mesh node.
pub fn is_active(state: &State) -> bool {
    members(state).next().is_some() || introduced(state).next().is_some()
}

/// Lists the peers that form a mesh pair with this node, by id.
pub fn peers(state: &State) -> Vec<MeshPeer> {
    contacts(state).iter().map(|contact| describe(state, contact)).collect()
}

/// Like [`peers`], with the members that form no mesh pair with this node.
pub fn nodes(state: &State) -> Vec<MeshPeer> {
    all_contacts(state, |_, _| true).iter().map(|contact| describe(state, contact)).collect()
}

/// Describes this node as its peers see it. Returns `None` until it has a WireGuard key.
pub fn own(state: &State) -> Option<MeshPeer> {
    own_contact(state).map(|contact| describe(state, &contact))
}

fn own_address(state: &State) -> Option<SocketAddr> {
    state.member(state.id()).map(|own| own.addr)
}

pub(crate) fn own_contact(state: &State) -> Option<Contact> {
    let own = state.member(state.id())?;
    let Some(Settings { key, port, .. }) = state.mesh.settings else {
        return recorded_contact(state, own);
    };
    let (endpoints, no_relay) = published(state);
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

fn recorded_contact(state: &State, member: &Member) -> Option<Contact> {
    let EncryptedEnd { key, port, .. } = state.records.encrypted_end(member.id)?;
    let endpoints = state.records.mesh_endpoints(member.id);
    let no_relay = state.records.extension(member.id).is_some_and(|it| it.no_relay);
    let (node, boot, address) = (member.id, member.boot, member.addr);
    Some(Contact { node, boot, address, key, port, endpoints, no_relay })
}

/// Lists the introductions that no removal, eviction or key retirement has voided.
fn introduced(state: &State) -> impl Iterator<Item = &Contact> {
    state.mesh.introduced.values().filter(|it| it.is_valid).map(|it| &it.contact)
}

pub(crate) fn find_key(keys: &KeyRing, key: Fingerprint) -> Option<&Key> {
    keys.to_call_with().map(|(_, known)| known).find(|known| known.fingerprint() == key)
}

fn contacts(state: &State) -> Vec<Contact> {
    all_contacts(state, is_mesh_pair)
}

/// Combines the members' records with the introductions. An introduction never replaces a recorded
/// key, and replaces a member's address only if it comes from a later run of the agent.
fn all_contacts(state: &State, selects: fn(IpAddr, IpAddr) -> bool) -> Vec<Contact> {
    let Some(own) = own_address(state).map(|own| own.ip()) else { return Vec::new() };
    let is_wanted = |id, address: SocketAddr| id != state.id() && selects(own, address.ip());
    let mut all = SortedMap::new();
    for member in state.members().filter(|it| !it.state.is_gone() && is_wanted(it.id, it.addr)) {
        all.extend(recorded_contact(state, member).map(|contact| (member.id, contact)));
    }
    for contact in introduced(state).filter(|it| is_wanted(it.node, it.address)) {
        let recorded = state.member(contact.node).and_then(|it| recorded_contact(state, it));
        if recorded.is_none_or(|it| it.key == contact.key && it.boot < contact.boot) {
            all.insert(contact.node, contact.clone());
        }
    }
    // A host that lost its disk appears twice with one address, and WireGuard needs one owner.
    let is_failed = |id| state.member(id).is_some_and(|it| !it.state.is_live());
    let mut taken = SortedSet::from_iter([own]);
    let mut kept = SortedSet::new();
    for wants_failed in [false, true] {
        for contact in all.values().filter(|it| is_failed(it.node) == wants_failed) {
            kept.extend(taken.insert(contact.address.ip()).then_some(contact.node));
        }
    }
    all.into_values().filter(|contact| kept.contains(&contact.node)).collect()
}

fn describe(state: &State, contact: &Contact) -> MeshPeer {
    let candidates = endpoints::candidates(contact, &state.mesh.names);
    let link = state.mesh.links.get(&contact.node).copied().unwrap_or_default();
    MeshPeer {
        node: contact.node,
        address: contact.address.ip(),
        key: contact.key,
        port: contact.port,
        relay_offer: endpoints::relay_offer(contact),
        candidates,
        contact: link.contact,
        epoch: link.epoch,
        announced: state.records.announced_paths(contact.node),
        is_member: state.member(contact.node).is_some(),
    }
}
