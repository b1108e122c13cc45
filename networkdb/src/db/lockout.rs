//! Keeps a node's records out of a cluster that has retired all of the node's keys (ADR 75).
//!
//! Such a node may have synchronised with an evicted host. It must never use the cluster's new key
//! together with its old records, so the handshake with an operator's key only detects the lockout.

use std::time::Instant;

use weft_api::{NodeId, Space};

use crate::db::{NetworkDb, fence, history};
use crate::keys::{Key, Keyring, KeysMessage, RingState, UseState};
use crate::output::{Outdated, Output};
use crate::records::RecordKind;
use crate::table::durable;
use crate::wire::streams::Phase;

#[derive(Debug, Default)]
pub(super) struct Lockout {
    /// The operator's key. The keyring's copy does not suffice, because any peer can clear it.
    pub(super) key: Option<Key>,
    is_confirmed: bool,
}

impl Lockout {
    /// Returns whether a new stream may lead to a cluster that has locked this node out.
    pub(super) fn is_possible(&self, keyring: &Keyring) -> bool {
        self.key.as_ref().is_some_and(|key| !keyring.ring().contains(key))
    }

    /// Returns whether a dialled peer's key ring shows that a retirement separates the two nodes.
    /// The side that is behind is locked out.
    pub(super) fn separates(&mut self, keyring: &Keyring, message: &KeysMessage) -> bool {
        let KeysMessage::Ring { state, keys } = message else { return false };
        let own = keyring.state().progress();
        let peer = RingState::decode(state).map_or((0, 0), |state| state.progress());
        let shares_key = keys.iter().any(|named| keyring.ring().contains(&named.key));
        let is_separated = !shares_key && own.0.max(peer.0) > 0;
        self.is_confirmed |= is_separated && peer >= own;
        is_separated
    }
}

/// Returns the operator's key if the current join has shown that this node is locked out.
pub fn readmission_key(db: &NetworkDb) -> Option<&Key> {
    db.lockout.key.as_ref().filter(|_| db.lockout.is_confirmed)
}

/// Ends a join. Streams that are still opening may yet succeed with the operator's key.
pub(super) fn end(db: &mut NetworkDb, now: Instant) {
    if db.lockout.is_possible(&db.keyring) {
        let is_opening = |id: &_| matches!(db.streams.phase(*id), Some(Phase::Opening(_)));
        for stream in db.streams.ids().filter(is_opening).collect::<Vec<_>>() {
            db.drop_stream(stream, "the join has ended", now);
        }
    }
    db.lockout = Lockout::default();
}

/// Returns `false` for a stored record of this crate that a peer can have supplied.
pub fn is_own_record(node: NodeId, space: Space, key: &[u8]) -> bool {
    match space {
        Space::Records | Space::Keys => false,
        Space::Members => key == node.as_bytes(),
        Space::Logs => durable::owner(key) == Some(node),
        Space::Proposals => key == crate::proposals::META_KEY,
        Space::Node => key != fence::STORE_KEY && !key.starts_with(history::PEER_PREFIX),
        Space::Controller | Space::Ipam => true,
    }
}

/// Reports, once, that a member has rejected all of this node's keys.
pub fn report_rejected_keys(db: &mut NetworkDb, peer: NodeId) {
    if db.outdated.is_none() {
        db.outdated = Some(peer);
        db.outputs.push_back(Output::Outdated(outdated_side(db, peer)));
    }
}

/// Decides which side is outdated when `peer` rejects all of this node's keys. That other peers
/// respond proves little, because they may be evicted or locked out too.
fn outdated_side(db: &NetworkDb, peer: NodeId) -> Outdated {
    let oldest = db.keyring.state().keys().first().map_or(0, |(rotation, _)| *rotation);
    let key_use = db.sync.record(RecordKind::KEY_USE, peer.as_bytes());
    let confirmed = key_use.and_then(|bytes| UseState::decode(bytes).ok());
    let is_behind = confirmed.is_none_or(|key_use| key_use.rotation < oldest);
    // A peer that was restored from a backup can lack a key that it has confirmed.
    let is_outnumbered = db.membership.alive().count() * 2 >= db.membership.roster().present();
    if oldest > 0 && (is_behind || is_outnumbered) {
        Outdated::Other(peer)
    } else {
        Outdated::This(peer)
    }
}
