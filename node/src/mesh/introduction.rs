//! The one exchange of a mesh pair that runs outside of WireGuard: a request and its reply, on a
//! stream that the cluster key authenticates. It gives each end a WireGuard peer for the other.
//!
//! Both messages are JSON, and readers ignore unknown keys. An introduction changes no membership:
//! the handshake follows inside the tunnel, so a node without a tunnel never becomes a member.
//! Only that handshake passes on cluster keys, so the same rules apply as to a direct node.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weft_api::NodeId;
use weft_api::mesh::{Family, is_mesh_address, is_mesh_pair, mesh_address};
use weft_networkdb::{MemberState, NetworkDb};

use super::endpoints::{self, Destination, Endpoint};
use super::{Contact, own_contact};
use crate::records::ENDPOINTS_MAX;
use crate::state::State;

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
    /// These members run a release before 0.6.0, or a node of that release cannot tell yet.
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

    /// Returns the request of a node whose keys the cluster has retired.
    pub fn of_locked_out(state: &State, dialled: Destination) -> Option<Self> {
        Some(Self { sender: Some(own_contact(state)?), dialled, resets: true })
    }
}

/// Returns whether an operator has chosen the dialled address or name, so that mesh nodes can
/// depend on it. A member's repair only repeats a published address, and during an eviction the
/// sender may be the evicted host.
pub(crate) fn reveals_address(
    state: &State,
    db: &NetworkDb,
    own: &Contact,
    sender: &Contact,
    dialled: &Destination,
) -> bool {
    let is_published = dialled.address == own.address
        || endpoints::own_destinations(state).iter().any(|it| it.address == dialled.address);
    let is_repair = is_published && dialled.name.is_none() && is_member(state, sender.node);
    !is_repair && !dialled.is_forwarded() && db.unfinished_eviction().is_none()
}

fn is_member(state: &State, id: NodeId) -> bool {
    state.member(id).is_some_and(|member| !member.state.is_gone())
}

pub(crate) fn judge(
    state: &State,
    db: &NetworkDb,
    own: &Contact,
    sender: &Contact,
) -> Result<(), Refusal> {
    check_peer(state, db, own, sender)?;
    match state.member(sender.node) {
        None => check_room(state, sender.node).and_then(|()| judge_new_node(db)),
        Some(_) => Ok(()),
    }
}

pub(crate) fn judge_new_node(db: &NetworkDb) -> Result<(), Refusal> {
    if db.unfinished_eviction().is_some() {
        return Err(Refusal::Evicting);
    }
    db.admits_new_nodes().ok_or(Refusal::Busy)
}

pub(crate) fn check_room(state: &State, id: NodeId) -> Result<(), Refusal> {
    let strangers = state.mesh.introduced.keys().filter(|it| **it != id && !is_member(state, **it));
    let has_room = is_member(state, id) || strangers.count() < STRANGERS_MAX;
    has_room.then_some(()).ok_or(Refusal::Busy)
}

/// Checks that a peer may have a tunnel to this node, and takes nothing from another node.
pub(crate) fn check_peer(
    state: &State,
    db: &NetworkDb,
    own: &Contact,
    peer: &Contact,
) -> Result<(), Refusal> {
    let address = peer.address.ip();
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
    let key_of = |id| state.records.encrypted_end(id).map(|end| end.key);
    let members = db.members().filter(|it| !it.state.is_gone());
    let members = members.map(|it| (it.id, it.addr.ip(), key_of(it.id)));
    let introduced = super::introduced(state).chain([own]);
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
