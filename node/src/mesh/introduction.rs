//! The one exchange of a mesh pair that runs outside of WireGuard: a request and its reply, on a
//! stream that the cluster key authenticates. It gives each end a WireGuard peer for the other.
//!
//! Both messages are JSON, and readers ignore unknown keys. An introduction changes no membership:
//! the handshake follows inside the tunnel, so a node without a tunnel never becomes a member.
//! Only that handshake passes on cluster keys, so the same rules apply as to a direct node.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weft_api::NodeId;
use weft_api::mesh::{Family, is_mesh_address, is_mesh_pair, mesh_address};
use weft_networkdb::{Fingerprint, MemberState};

use super::endpoints::{self, Destination, ENDPOINTS_MAX, Endpoint};
use super::{Contact, Introduced, has_key, own_contact};
use crate::capabilities::{self, Capability};
use crate::{Effect, Node, tunnel_ends};

/// The size of an encoded message, in bytes.
const MESSAGE_BYTES_MAX: usize = 32 << 10;
/// The number of peers that are known from recent introductions, and are not members.
pub const STRANGERS_MAX: usize = 64;
/// How long an introduced peer has to become a member.
pub const LIFETIME: Duration = Duration::from_secs(60);
/// The number of members that a refusal names.
pub const NAMED_MAX: usize = 16;

/// The dialling node's message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// `None` for a host that only asks whether it could join. Such a request changes nothing.
    pub sender: Option<Contact>,
    /// Where the sender has reached the receiver.
    pub dialled: Destination,
    /// An earlier introduction has not repaired the tunnel, so both ends re-create their peer.
    pub resets: bool,
}

/// The reason why a node does not add the sender as a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// These members lack [`Capability::Mesh`].
    #[error("some members do not support mesh nodes")]
    Unsupported(Vec<String>),
    /// These members cannot create a WireGuard device.
    #[error("some members cannot use WireGuard")]
    NoWireguard(Vec<String>),
    /// The cluster has removed the sender.
    #[error("the cluster has removed this node")]
    Forgotten,
    /// The sender has left.
    #[error("this node has left the cluster")]
    Left,
    /// An eviction excludes the sender, or has retired its key.
    #[error("an eviction is in progress")]
    Evicting,
    /// Another node has the sender's address or key, or the sender's id has another key.
    #[error("another node has this node's mesh address or WireGuard key")]
    Conflict,
    /// The receiver is starting, joining or leaving, or has too many introduced peers.
    #[error("the member cannot admit a node at the moment")]
    Busy,
    /// The request makes no sense.
    #[error("the member considers the request invalid")]
    Invalid,
}

/// The dialled node's message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// The dialled node.
    pub responder: Contact,
    /// The WireGuard port at the dialled address, or the refusal.
    pub verdict: Result<u16, Refusal>,
    /// Whether the cluster encrypts new networks by default. The caller sets it.
    pub encrypts: bool,
}

/// Encodes a [`Request`] or a [`Reply`].
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("all keys are text")
}

/// Decodes a [`Request`] or a [`Reply`]. Returns `None` for anything else.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    (bytes.len() <= MESSAGE_BYTES_MAX).then(|| serde_json::from_slice(bytes).ok())?
}

impl Request {
    /// Returns the request of a host that is not a node yet.
    pub const fn inquiry(dialled: Destination) -> Self {
        Self { sender: None, dialled, resets: false }
    }

    /// Returns this node's request for a stream that `key` has authenticated. Returns `None` if
    /// this node has no WireGuard key yet, or has retired `key` since the handshake.
    pub fn of(node: &Node, dialled: Destination, key: Fingerprint) -> Option<Self> {
        let sender = own_contact(node).filter(|_| has_key(node.db(), key))?;
        Some(Self { sender: Some(sender), dialled, resets: false })
    }

    /// Returns the request of a node whose keys the cluster has retired.
    pub fn of_locked_out(node: &Node, dialled: Destination) -> Option<Self> {
        Some(Self { sender: Some(own_contact(node)?), dialled, resets: true })
    }
}

/// Answers a request on a stream that `key` has authenticated. Returns `None` if this node has no
/// WireGuard key yet, or has retired `key` since the handshake.
pub fn handle_request(
    node: &mut Node,
    request: &Request,
    key: Fingerprint,
    now: Instant,
) -> Option<Reply> {
    let responder = own_contact(node).filter(|_| has_key(node.db(), key))?;
    let verdict = match &request.sender {
        Some(sender) => judge(node, &responder, sender),
        None => judge_new_node(node),
    };
    let verdict = verdict.map(|()| endpoints::port_at(node, &responder, &request.dialled));
    let (Ok(_), Some(sender)) = (&verdict, &request.sender) else {
        return Some(Reply { responder, verdict, encrypts: false });
    };
    add(node, sender, key, now);
    node.mesh.links.entry(sender.node).or_default().epoch += u64::from(request.resets);
    if reveals_address(node, &responder, sender, &request.dialled) {
        endpoints::note_dialled(node, &responder, &request.dialled, now);
    }
    Some(Reply { responder: own_contact(node)?, verdict, encrypts: false })
}

/// Returns whether an operator has chosen the dialled address or name, so that mesh nodes can
/// depend on it. A member's repair only repeats a published address, and during an eviction the
/// sender may be the evicted host.
fn reveals_address(node: &Node, own: &Contact, sender: &Contact, dialled: &Destination) -> bool {
    let is_published = dialled.address == own.address
        || endpoints::own_destinations(node).iter().any(|it| it.address == dialled.address);
    let is_repair = is_published && dialled.name.is_none() && is_member(node, sender.node);
    !is_repair && !dialled.is_forwarded() && node.db().unfinished_eviction().is_none()
}

/// Handles the reply to `request`, from a stream that `key` has authenticated.
///
/// # Errors
/// The responder has refused this node, or this node refuses the responder.
pub fn handle_reply(
    node: &mut Node,
    request: &Request,
    Reply { responder, verdict, .. }: &Reply,
    key: Fingerprint,
    now: Instant,
) -> Result<(), Refusal> {
    // The node may have taken a new identity since it sent the request.
    let own = own_contact(node).filter(|own| {
        request.sender.as_ref().is_some_and(|sent| (sent.node, sent.boot) == (own.node, own.boot))
    });
    let own = own.filter(|_| has_key(node.db(), key)).ok_or(Refusal::Busy)?;
    check_peer(node, &own, responder).map_err(|_| Refusal::Conflict)?;
    if *verdict == Err(Refusal::Forgotten) {
        node.with_db(now, |db| db.handle_removal_report(responder.node, responder.address));
    }
    let port = verdict.clone()?;
    check_room(node, responder.node)?;
    add(node, responder, key, now);
    endpoints::note_name(node, &request.dialled);
    let link = node.mesh.links.entry(responder.node).or_default();
    // Without an endpoint, this node waits for the responder's handshake.
    let contact = SocketAddr::new(request.dialled.address.ip(), port);
    link.contact = (!request.dialled.is_forwarded()).then_some(contact);
    link.epoch += u64::from(request.resets);
    Ok(())
}

/// Starts the handshake with an introduced peer. Call it once the data path has the peer.
pub fn greet(node: &mut Node, peer: &Contact, now: Instant) {
    let is_known = node.db().member(peer.node).is_some_and(|it| it.addr == peer.address);
    node.with_db(now, |db| {
        db.redial(now);
        if !is_known {
            db.dial_seeds(&[peer.address], now);
        }
    });
}

pub(super) fn add(node: &mut Node, contact: &Contact, key: Fingerprint, now: Instant) {
    let entry = Introduced { contact: contact.clone(), key, expires: now + LIFETIME };
    node.mesh.introduced.insert(contact.node, entry);
    node.outputs.push_back(Effect::TunnelEnds);
}

fn is_member(node: &Node, id: NodeId) -> bool {
    node.db().member(id).is_some_and(|member| !member.state.is_gone())
}

fn judge(node: &Node, own: &Contact, sender: &Contact) -> Result<(), Refusal> {
    check_peer(node, own, sender)?;
    match node.db().member(sender.node) {
        None => check_room(node, sender.node).and_then(|()| judge_new_node(node)),
        Some(_) => Ok(()),
    }
}

fn judge_new_node(node: &Node) -> Result<(), Refusal> {
    if node.db().unfinished_eviction().is_some() {
        return Err(Refusal::Evicting);
    }
    if !node.db().admits_new_nodes() {
        return Err(Refusal::Busy);
    }
    // The first mesh node has checked all members. Later, one that restarts must not delay a join.
    let lacking = if super::members(node).next().is_some() {
        Vec::from_iter(capabilities::members_lacking(node, Capability::Mesh))
    } else {
        Vec::from_iter(capabilities::members_without(node, Capability::Mesh))
    };
    let names = Vec::from_iter(lacking.iter().take(NAMED_MAX).map(|it| node.member_name(it.id)));
    if names.is_empty() { Ok(()) } else { Err(Refusal::Unsupported(names)) }
}

fn check_room(node: &Node, id: NodeId) -> Result<(), Refusal> {
    let strangers = node.mesh.introduced.keys().filter(|it| **it != id && !is_member(node, **it));
    let has_room = is_member(node, id) || strangers.count() < STRANGERS_MAX;
    has_room.then_some(()).ok_or(Refusal::Busy)
}

/// Checks that a peer may have a tunnel to this node, and takes nothing from another node.
fn check_peer(node: &Node, own: &Contact, peer: &Contact) -> Result<(), Refusal> {
    let (db, address) = (node.db(), peer.address.ip());
    let is_derived = address == mesh_address(peer.node, Family::of(address));
    let is_unicast = !address.is_unspecified() && !address.is_multicast();
    let is_valid = is_mesh_pair(own.address.ip(), address)
        && Family::of(address) == Family::of(own.address.ip())
        && (is_derived || (is_unicast && !is_mesh_address(address)))
        && peer.port != 0
        && peer.endpoints.len() <= ENDPOINTS_MAX
        && peer.endpoints.iter().all(Endpoint::is_valid);
    if !is_valid {
        return Err(Refusal::Invalid);
    }
    match db.standing(peer.node) {
        Some(MemberState::Forgotten) => return Err(Refusal::Forgotten),
        Some(MemberState::Left) => return Err(Refusal::Left),
        Some(MemberState::Alive | MemberState::Suspect | MemberState::Failed) | None => {}
    }
    if db.is_excluded_by_eviction(peer.node) {
        return Err(Refusal::Evicting);
    }
    let key_of = |id| tunnel_ends::end_of(db, id).map(|end| end.key);
    let members = db.members().filter(|it| !it.state.is_gone());
    let members = members.map(|it| (it.id, it.addr.ip(), key_of(it.id)));
    let introduced = super::introduced(node).chain([own]);
    let mut known = members.chain(introduced.map(|it| (it.node, it.address.ip(), Some(it.key))));
    let conflicts = known.any(|(id, known_address, key)| {
        if id == peer.node {
            id == own.node || key.is_some_and(|key| key != peer.key)
        } else {
            key == Some(peer.key) || (is_derived && known_address == address)
        }
    });
    if conflicts { Err(Refusal::Conflict) } else { Ok(()) }
}
