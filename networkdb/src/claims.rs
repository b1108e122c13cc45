//! Claims: the leaderless protocol that creates facts (replicated records) which must be unique.
//!
//! The proposing node (the claimant) fsyncs a claim and proposes it to all peers (the acceptors).
//! The claim takes effect once every required node has accepted it. An acceptor accepts the first
//! claim for each subject (a name, overlapping pools, a network to delete, a node to forget), and
//! refuses conflicting claims until the claimant reports the outcome.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use weft_api::{Definition, NetworkId, NodeId, Write};
use weft_collections::SortedMap;

use crate::facts::FactKind;
use crate::keys::{Fingerprint, RING_SUBJECT, RingState};

mod acceptor;
mod claimant;
mod conflict;
mod definition_fact;
mod expiry;
mod forget;
mod message;
mod outcome;
mod record;
mod rotate;
mod view;

use acceptor::HeldClaims;
use claimant::{Own, Phase};
use record::{Meta, Record};

pub(crate) use crate::sync::MemberChange;
pub(crate) use definition_fact::{
    Change as DefinitionsChange, DefinitionJoin, Definitions, DeletedJoin, GoneJoin, TOMBSTONE,
    encrypted_record,
};
pub(crate) use message::Message;
pub(crate) use message::Subject;
pub use message::{ClaimBody, ClaimId, Origin, Reach};
#[cfg(test)]
pub(crate) use message::{Refusal, Verdict};
pub use outcome::{ClaimError, Outcome};
pub(crate) use record::META_KEY;
pub(crate) use view::{RotationStatus, Standing, View};

/// Delay before the first retransmission; later ones wait twice as long.
const RETRANSMIT: Duration = Duration::from_millis(200);
/// Minimum backoff before a refused proposal is retried.
const PAUSE: Duration = Duration::from_millis(10);
/// Delay before a node that accepted a peer's proposal first asks that peer for the outcome. The
/// delay doubles with each request, up to 32 times this value.
const INQUIRE: Duration = Duration::from_secs(1);

/// An action that the protocol for agreeing on cluster-wide changes asks its caller to execute.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub(crate) enum Output {
    /// A write that must be durable before later outputs are executed.
    Persist(Write),
    /// Sends a message, best effort. An unknown recipient is skipped.
    Send { to: NodeId, message: Message },
    /// Sends this node's address ownership records (ranges and allocations) to a peer that proposed
    /// to remove dead nodes. Emitted after this node has accepted that proposal.
    Cede { to: NodeId, claim: ClaimId, answer: u64 },
    /// Stores a cluster-wide record. Its disk write is committed with the same batch of outputs.
    PutFact { kind: FactKind, subject: Vec<u8>, value: Vec<u8> },
    /// Reports the outcome of a proposed cluster-wide change to the caller that submitted it.
    Decided { id: ClaimId, outcome: Outcome, asked: bool },
    /// Starts accepting this key for decryption.
    KeepKey(Fingerprint),
    /// The key is no longer needed for a pending rotation, because that rotation was withdrawn or
    /// has completed.
    ReleaseKey(Fingerprint),
}

/// The reason for the next deadline of the protocol that agrees on cluster-wide changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// A claim times out.
    Deadline,
    /// A proposal is due for retransmission.
    Retransmit,
    /// A proposal that a peer refused is due for a retry.
    Retry,
    /// This node is due to ask a peer for the outcome of that peer's pending proposal.
    Inquire,
}

/// The state of the protocol by which nodes agree on cluster-wide changes: this node's own
/// proposals (claims), and those of its peers that it has accepted.
#[derive(Debug)]
pub(crate) struct Claims {
    node: NodeId,
    /// A proposal that has not been accepted is withdrawn after this time.
    timeout: Duration,
    rng: ChaCha8Rng,
    meta: Meta,
    leaving: bool,
    own: SortedMap<u64, Own>,
    /// This node's proposals that have succeeded, but whose resulting cluster-wide records are not
    /// visible through `View` yet.
    finished: SortedMap<ClaimId, ClaimBody>,
    held: HeldClaims,
    outputs: VecDeque<Output>,
}

impl Claims {
    /// Restores the state from the keys and values of `Space::Claims`.
    ///
    /// Peers' proposals that this node accepted remain accepted. This node's own proposals from
    /// before the restart are withdrawn, because their callers no longer wait. Peers that accepted
    /// those proposals learn of the withdrawal when they request the outcome.
    ///
    /// # Errors
    /// [`RestoreError`] when a record is damaged.
    pub(crate) fn new<'a>(
        node: NodeId,
        seed: [u8; 32],
        timeout: Duration,
        restored: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
        now: Instant,
    ) -> Result<Self, RestoreError> {
        let mut claims = Self {
            node,
            timeout,
            rng: ChaCha8Rng::from_seed(seed),
            meta: Meta::default(),
            leaving: false,
            own: SortedMap::new(),
            finished: SortedMap::new(),
            held: HeldClaims::new(),
            outputs: VecDeque::new(),
        };
        for (key, value) in restored {
            match record::read(key, value)? {
                Record::Meta(meta) => claims.meta = meta,
                Record::Own(number, _) => {
                    claims.outputs.push_back(Output::Persist(record::remove_own(number)));
                }
                Record::Held(claim, held) => claims.hold(claim, held, now),
            }
        }
        Ok(claims)
    }

    /// Handles a message from an authenticated peer.
    pub(crate) fn handle_message(
        &mut self,
        from: NodeId,
        message: Message,
        view: &dyn View,
        now: Instant,
    ) {
        if view.standing(from) == Standing::Gone {
            return;
        }
        match message {
            Message::Propose { claim, round, body } if claim.node == from => {
                self.on_propose(claim, round, body, view, now);
            }
            Message::Settled { claim, verdict } if claim.node == from => {
                self.on_settled(claim, verdict, view);
            }
            Message::Accepted { claim, round, subject, members } if claim.node == self.node => {
                self.on_accepted(from, (claim, subject), (round, members), view, now);
            }
            Message::Refused { claim, refusal } if claim.node == self.node => {
                self.on_refused(from, (claim, refusal), view, now);
            }
            Message::Inquire { claim, subject } if claim.node == self.node => {
                self.settle(from, claim, subject, view);
            }
            Message::Ceded { claim, answer, part, parts, facts: _ } if claim.node == self.node => {
                self.on_ceded(from, claim, (answer, part, parts), view, now);
            }
            Message::Pending { claims } => self.on_pending(claims, view, now),
            // Ignore misdirected messages. Only the node that made a proposal may send it, report
            // its outcome, or receive replies about it.
            Message::Propose { .. }
            | Message::Settled { .. }
            | Message::Accepted { .. }
            | Message::Refused { .. }
            | Message::Ceded { .. }
            | Message::Inquire { .. } => {}
        }
    }

    /// Handles a membership change, which `view` already reflects. A node's restart counts as `Up`.
    pub(crate) fn on_member(
        &mut self,
        node: NodeId,
        change: MemberChange,
        view: &dyn View,
        now: Instant,
    ) {
        match change {
            MemberChange::Up { .. } => {
                self.inquire_of(node, now);
            }
            MemberChange::Left => self.release_of(node),
            MemberChange::Forgotten => self.complete_of(node, view),
            // The failed node may have completed its proposals before it failed, so keep them. They
            // continue to block conflicting proposals, with the exception in `may_overtake`.
            MemberChange::Failed => {}
        }
        self.release_done_of(|subject| matches!(subject, Subject::Forget(_)), view);
        self.on_view_changed(view, now);
    }

    /// Handles a change of the cluster-wide record that defines or deletes a network. `view`
    /// already reflects the change.
    pub(crate) fn on_fact(&mut self, network: NetworkId, view: &dyn View, now: Instant) {
        self.finished.retain(|_, body| !acceptor::is_done(&body.subject(), view));
        self.release_done(network, view);
        self.on_view_changed(view, now);
    }

    /// Handles expired timers.
    pub(crate) fn handle_timeout(&mut self, view: &dyn View, now: Instant) {
        self.claims_due(view, now);
        self.inquire_due(view, now);
    }

    /// Returns when to call [`Self::handle_timeout`], and why.
    pub(crate) fn poll_timeout(&self) -> Option<(Instant, Reason)> {
        let own = self.own.values().flat_map(|own| {
            let next = match &own.phase {
                Phase::Proposed(proposed) => (proposed.resend_at, Reason::Retransmit),
                Phase::Backoff { until, .. } => (*until, Reason::Retry),
            };
            [next, (own.deadline, Reason::Deadline)]
        });
        let held = self.held.values().map(|held| (held.inquire_at, Reason::Inquire));
        own.chain(held).min()
    }

    /// Returns the next output.
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns whether a proposal to delete `network` is pending, from this node or from a peer.
    /// Such a proposal blocks attachments and allocations in the network.
    pub(crate) fn is_barred(&self, network: NetworkId) -> bool {
        let held = self.held.values().map(|held| &held.record.body);
        self.open_claims()
            .map(|(_, body)| body)
            .chain(held)
            .any(|body| body.subject() == Subject::Delete(network))
    }

    fn bar(&mut self, body: &ClaimBody) {
        self.outputs.extend(self.key_alone(body).map(Output::KeepKey));
    }

    fn unbar(&mut self, body: &ClaimBody) {
        self.outputs.extend(self.key_alone(body).map(Output::ReleaseKey));
    }

    /// Returns the new key of a proposed key rotation, unless another pending proposal needs that
    /// key.
    fn key_alone(&self, body: &ClaimBody) -> Option<Fingerprint> {
        let ClaimBody::Rotate { key, .. } = body else { return None };
        self.rotations().all(|(_, other)| other != *key).then_some(*key)
    }

    fn put_fact(&mut self, body: &ClaimBody) {
        match body {
            ClaimBody::Define { definition, .. } => self.put_definition(definition),
            ClaimBody::Delete(network) => self.put_deleted(*network),
            ClaimBody::Forget { victims, .. } => {
                for victim in victims {
                    self.put(FactKind::FORGOTTEN, victim.as_bytes(), TOMBSTONE.to_vec());
                }
            }
            ClaimBody::Rotate { key, rotation, base, .. } => {
                let ring = RingState::rotated((*rotation, *key), *base);
                self.put(FactKind::KEYS, RING_SUBJECT, ring.encode());
            }
        }
    }

    fn put_definition(&mut self, definition: &Definition) {
        self.put(FactKind::DEFINITION, definition.id.as_bytes(), record::encode(definition));
    }

    fn put_deleted(&mut self, network: NetworkId) {
        self.put(FactKind::DELETED, network.as_bytes(), TOMBSTONE.to_vec());
    }

    fn put(&mut self, kind: FactKind, subject: &[u8], value: Vec<u8>) {
        self.outputs.push_back(Output::PutFact { kind, subject: subject.to_vec(), value });
    }

    fn send(&mut self, to: NodeId, message: Message) {
        self.outputs.push_back(Output::Send { to, message });
    }

    fn send_all(&mut self, to: impl IntoIterator<Item = NodeId>, message: &Message) {
        for to in to {
            self.send(to, message.clone());
        }
    }
}

/// A record of `Space::Claims` cannot be decoded. Contains its key in hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("claim record {0} is damaged")]
pub(crate) struct RestoreError(pub(crate) String);

#[cfg(test)]
mod tests;
