//! Cluster keys. The nodes agree on a new key through a proposal, an old key is retired through a
//! cluster-wide record, and the keys themselves are sent on streams.

use std::time::Instant;

use rand::seq::SliceRandom;
use weft_api::NodeId;

use crate::db::{NetworkDb, lockout, parts};
use crate::keys::{
    self, Fingerprint, Key, KeyRing, KeysMessage, RING_SUBJECT, RingState, UseState,
};
use crate::membership::dialer::Target;
use crate::output::{Output, StreamId};
use crate::proposals::{self, ProposalBody, ProposalId, Reach, Subject, View};
use crate::records::RecordKind;
use crate::sync::Carrier;
use crate::sync::message::{Relay, WireRecord};
use crate::wire::Message;
use crate::wire::streams::Phase;

/// Number of peers that this node asks when it lacks an active key.
const ASKED_FOR_KEYS: usize = 8;

/// The role of a key in the ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyRole {
    /// Used for encryption, and included in new tokens.
    Primary,
    /// The previous primary key, still accepted for decryption.
    Accepted,
    /// Proposed by a rotation. It is accepted for decryption, but may still be withdrawn.
    Pending,
}

/// A key of the ring, as this node knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyStatus {
    /// The key's fingerprint.
    pub id: Fingerprint,
    /// The key's role.
    pub role: KeyRole,
    /// The rotation that introduced the key; 0 for the cluster's original key.
    pub rotation: u64,
    /// For a pending key, the node that proposed it.
    pub proposer: Option<NodeId>,
    /// The nodes that still have to confirm, sorted.
    ///
    /// For a pending key, these are the nodes that have not accepted it yet, which only the
    /// proposing node knows. For other keys, they are the nodes that have not confirmed that they
    /// encrypt with the primary key.
    pub missing: Vec<NodeId>,
}

/// The reason why a key cannot be retired. Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RetireError {
    /// No key has this fingerprint.
    #[error("key {0} is not one of the cluster's keys")]
    Unknown(Fingerprint),
    /// The key is the primary key. The caller must rotate to a new key first.
    #[error("key {0} is the primary key")]
    Primary(Fingerprint),
    /// The key's rotation is still in progress.
    #[error("key {0} is not active yet")]
    Pending(Fingerprint),
    /// These nodes have not confirmed that they encrypt with the primary key, so retiring the old
    /// key could disconnect them.
    #[error("{} nodes have not confirmed that they use the primary key", .0.len())]
    Unconfirmed(Vec<NodeId>),
}

impl NetworkDb {
    /// Proposes to all peers that `key`, 32 fresh random bytes, become the primary key. The current
    /// primary key remains valid for decryption, and its predecessor is retired. Ends with
    /// [`Output::Proposal`]; [`Outcome::Rotated`](crate::Outcome::Rotated) means that every
    /// required node has the key.
    ///
    /// The proposal is sent once the current key has been primary for
    /// [`Timing::key_rest`](crate::Timing::key_rest).
    pub fn rotate_key(&mut self, key: Key, reach: Reach, now: Instant) -> ProposalId {
        let (rotation, base) = self.keyring.state().primary();
        let named = self.keyring.name(key);
        let key = named.key.fingerprint();
        if !self.proposals.is_rotating() {
            self.keyring.propose(named);
        }
        let rotation = rotation.saturating_add(1);
        self.submit(ProposalBody::Rotate { key, rotation, base, reach }, now)
    }

    /// Permanently retires a former primary key, so that no node accepts it.
    ///
    /// # Errors
    /// [`RetireError`]. With [`Reach::Present`], missing confirmations are ignored.
    pub fn retire_key(
        &mut self,
        key: Fingerprint,
        reach: Reach,
        now: Instant,
    ) -> Result<(), RetireError> {
        let state = self.keyring.state();
        if state.primary().1 == key {
            return Err(RetireError::Primary(key));
        }
        if self.keyring.pending().any(|pending| pending == key) && !state.contains(key) {
            return Err(RetireError::Pending(key));
        }
        if !state.contains(key) {
            return Err(RetireError::Unknown(key));
        }
        let state = state.without_others().encode();
        let missing = self.unconfirmed();
        if reach == Reach::Everyone && !missing.is_empty() {
            return Err(RetireError::Unconfirmed(missing));
        }
        self.sync.put_decided(RecordKind::KEYS, RING_SUBJECT, &state, now);
        self.settle(now);
        Ok(())
    }

    /// Returns this node's keys. The first is the primary key, used for encryption and tokens.
    pub fn key_ring(&self) -> &KeyRing {
        self.keyring.ring()
    }

    /// Lists the keys of the ring, the primary first.
    pub fn keys(&self) -> Vec<KeyStatus> {
        let state = self.keyring.state();
        let (latest, primary) = state.primary();
        let missing = self.unconfirmed();
        let in_force = state.keys().iter().rev().map(|(rotation, id)| KeyStatus {
            id: *id,
            role: if *id == primary { KeyRole::Primary } else { KeyRole::Accepted },
            rotation: *rotation,
            proposer: None,
            missing: missing.clone(),
        });
        let view = self.view();
        let rotations = self.proposals.rotations().filter(|(_, id)| !state.contains(*id));
        let pending = rotations.map(|(proposal, id)| KeyStatus {
            id,
            role: KeyRole::Pending,
            rotation: latest.saturating_add(1),
            proposer: Some(proposal.node),
            missing: self.proposals.unanswered(&Subject::Rotate(id), &view),
        });
        in_force.chain(pending).collect()
    }

    /// Adds a key from an operator, to reach a cluster that rotated its keys while this node was
    /// unreachable. Call [`NetworkDb::join`] next. The key is kept until a peer sends the ring,
    /// until [`NetworkDb::end_join`], or until a restart.
    ///
    /// If either side has retired a key, the join fails with
    /// [`JoinRefusal::WrongKey`](crate::JoinRefusal::WrongKey), because one side may have records
    /// of an evicted node. Start again with an empty database then.
    pub fn readmit(&mut self, key: Key, now: Instant) {
        lockout::end(self, now);
        self.lockout.key = Some(key.clone());
        self.keyring.lend(Some(key));
        self.settle(now);
    }

    fn view(&self) -> parts::PartsView<'_> {
        let Self { membership, sync, definitions, keyring, .. } = self;
        let definition_rule = self.definition_rule;
        parts::PartsView { membership, sync, definitions, keyring, definition_rule }
    }

    /// Returns the nodes that have not confirmed that they encrypt with the primary key.
    fn unconfirmed(&self) -> Vec<NodeId> {
        let (latest, _) = self.keyring.state().primary();
        let mut members = self.view().members();
        members.retain(|node| {
            let key_use = self.sync.record(RecordKind::KEY_USE, node.as_bytes());
            let key_use = key_use.and_then(|bytes| UseState::decode(bytes).ok());
            latest > 0 && key_use.is_none_or(|key_use| key_use.rotation < latest)
        });
        members
    }

    /// If `message` proposes a key rotation, first sends the new key on the stream to the peer.
    ///
    /// Returns the transport for `message`: a rotation proposal follows its key on that stream, and
    /// any other message uses a datagram.
    pub(super) fn send_key_ahead(
        &mut self,
        to: NodeId,
        message: &proposals::Message,
        now: Instant,
    ) -> Carrier {
        let proposals::Message::Propose { body: ProposalBody::Rotate { key, .. }, .. } = message
        else {
            return Carrier::Datagram;
        };
        if let Some(named) = self.keyring.named(*key).cloned() {
            self.post(to, &Message::Keys(KeysMessage::Next(named)), Carrier::Stream, now);
        }
        Carrier::Stream
    }

    /// Sends the key ring to a peer, unless the cluster has never rotated its key.
    pub(super) fn send_ring(&mut self, stream: StreamId) {
        if !self.keyring.is_unrotated() {
            self.put_frame(stream, &Message::Keys(self.keyring.message()));
        }
    }

    /// Handles a key message. `from` is `None` until the peer has identified itself.
    pub(super) fn on_keys_message(
        &mut self,
        from: Option<NodeId>,
        message: KeysMessage,
        now: Instant,
    ) {
        match message {
            KeysMessage::Next(named) => self.keyring.receive(vec![named]),
            KeysMessage::Ring { state, keys } => {
                let before = self.keyring.state().clone();
                let peer_keys = keys.iter().map(|named| named.key.fingerprint()).collect();
                let lacked = self.keyring.lacks_any();
                self.keyring.receive(keys);
                let filled = lacked && !self.keyring.lacks_any();
                let peer_ring = RingState::decode(&state).ok();
                if peer_ring.is_some() {
                    let subject = RING_SUBJECT.to_vec();
                    let record = WireRecord { kind: RecordKind::KEYS, subject, state };
                    self.sync.take_cluster_records(Relay::New, vec![record], now);
                    self.settle(now);
                }
                let after = self.keyring.state().clone();
                if filled
                    || after != before && peer_ring.is_some_and(|peer_ring| peer_ring != after)
                {
                    // Send the keys to all peers in two cases. First, a key that this node lacked
                    // has arrived, and peers may have requested that key. Second, the sides of a
                    // partition rotated separately, so some peers lack the primary key of the
                    // merged ring.
                    self.send_ring_to_peers(usize::MAX, now);
                } else if let Some(from) = from
                    && self.keyring.has_more_than(&peer_keys)
                {
                    let message = Message::Keys(self.keyring.message());
                    self.post(from, &message, Carrier::Stream, now);
                }
            }
        }
    }

    fn send_ring_to_peers(&mut self, most: usize, now: Instant) {
        let mut to: Vec<NodeId> = self.membership.alive().map(|member| member.id).collect();
        to.shuffle(&mut self.rng);
        to.truncate(most);
        let message = Message::Keys(self.keyring.message());
        self.post_all(&to, &message, Carrier::Stream, now);
    }

    /// Handles a change of the cluster-wide record that lists the active cluster keys.
    pub(super) fn on_keys_record(&mut self, kind: RecordKind, state: &[u8], now: Instant) {
        if kind != RecordKind::KEYS {
            return;
        }
        self.keyring.on_state(state, now);
        self.with_proposals(|proposals, view| proposals.on_keys(view, now));
        if self.keyring.lacks_any() {
            // Request the missing key by sending this node's key ring to some peers. A peer that
            // has the key replies with its own ring.
            self.send_ring_to_peers(ASKED_FOR_KEYS, now);
        }
    }

    pub(super) fn route_keys(&mut self, output: keys::Output, now: Instant) {
        match output {
            keys::Output::Persist(write) => self.writes.push_back(write),
            keys::Output::Changed(ring) => {
                self.outdated = None;
                self.outputs.push_back(Output::Keys(ring));
            }
            keys::Output::Switched { .. } => {
                self.streams.outdate();
                self.publish_key_use(now);
            }
        }
    }

    /// Publishes which key this node encrypts with, in its cluster-wide `KeyUse` record.
    fn publish_key_use(&mut self, now: Instant) {
        let (rotation, key) = self.keyring.sealing();
        let state = UseState { rotation, key }.encode();
        let own = self.config.node;
        self.sync.put_decided(RecordKind::KEY_USE, own.as_bytes(), &state, now);
    }

    /// At startup, activates the stored keys, and deletes those that are neither active nor needed
    /// by a pending rotation.
    pub(super) fn start_keys(&mut self, now: Instant) {
        self.keyring.refresh();
        if !self.keyring.is_unrotated() {
            self.outputs.push_back(Output::Keys(self.keyring.ring().clone()));
        }
        let key_use = self.sync.record(RecordKind::KEY_USE, self.config.node.as_bytes());
        if key_use.is_none() && self.keyring.sealing().0 > 0 {
            self.publish_key_use(now);
        }
        self.settle(now);
    }

    /// Handles a dialled peer that rejected all of this node's keys.
    pub(super) fn on_key_refused(&mut self, stream: StreamId, now: Instant) {
        self.counters.streams_failed += 1;
        match self.streams.phase(stream) {
            // Count the probe as answered. The rejection proves that an agent of this cluster
            // listens at the address, which is all that the probe checks. A node that missed a key
            // rotation rejects the current key until it has been admitted.
            Some(Phase::Probing) => return self.on_probe_reply(stream, &[], now),
            // Do not fail the join yet, because a peer at another join address may accept the key.
            Some(Phase::Opening(Target::Seed(_))) => self.wrong_key = true,
            Some(Phase::Opening(Target::Node(node))) => lockout::report_rejected_keys(self, node),
            Some(
                Phase::Opening(_)
                | Phase::Greeting(_)
                | Phase::Awaiting
                | Phase::Held
                | Phase::Up(_),
            )
            | None => {}
        }
        self.on_broken(stream, "the other side does not accept our key", now);
    }
}
