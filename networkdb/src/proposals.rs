//! Proposals: the leaderless protocol that creates cluster-wide records which must be unique.
//!
//! The proposing node (the proposer) fsyncs a proposal and sends it to all peers (the acceptors).
//! The proposal takes effect once every required node has accepted it. An acceptor accepts the
//! first proposal for each subject (a name, overlapping pools, a network to delete, a node to
//! forget), and refuses conflicting proposals until the proposer reports the outcome.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use weft_api::{Definition, NetworkId, NodeId, Write};
use weft_collections::SortedMap;

use crate::keys::{Fingerprint, RING_SUBJECT, RingState};
use crate::records::RecordKind;

mod acceptor;
mod conflict;
mod definition_record;
mod expiry;
mod forget;
mod message;
mod outcome;
mod proposer;
mod record;
mod rotate;
mod view;

use acceptor::HeldProposals;
use proposer::{Own, Phase};
use record::{Meta, Record};

pub(crate) use crate::sync::MemberChange;
pub(crate) use definition_record::{
    Change as DefinitionsChange, DefinitionJoin, Definitions, DeletedJoin, GoneJoin, Networks,
    TOMBSTONE, encrypted_record,
};
pub(crate) use message::Message;
pub(crate) use message::Subject;
pub use message::{Origin, ProposalBody, ProposalId, Reach};
#[cfg(test)]
pub(crate) use message::{Refusal, Verdict};
pub use outcome::{Outcome, ProposalError};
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
    Cede { to: NodeId, proposal: ProposalId, answer: u64 },
    /// Stores a cluster-wide record. Its disk write is committed with the same batch of outputs.
    PutRecord { kind: RecordKind, subject: Vec<u8>, value: Vec<u8> },
    /// Reports the outcome of a proposed cluster-wide change to the caller that submitted it.
    Decided { id: ProposalId, outcome: Outcome, asked: bool },
    /// Starts accepting this key for decryption.
    KeepKey(Fingerprint),
    /// The key is no longer needed for a pending rotation, because that rotation was withdrawn or
    /// has completed.
    ReleaseKey(Fingerprint),
}

/// The reason for the next deadline of the protocol that agrees on cluster-wide changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// A proposal times out.
    Deadline,
    /// A proposal is due for retransmission.
    Retransmit,
    /// A proposal that a peer refused is due for a retry.
    Retry,
    /// This node is due to ask a peer for the outcome of that peer's pending proposal.
    Inquire,
}

/// The state of the protocol by which nodes agree on cluster-wide changes: this node's own
/// proposals, and those of its peers that it has accepted.
#[derive(Debug)]
pub(crate) struct Proposals {
    node: NodeId,
    /// A proposal that has not been accepted is withdrawn after this time.
    timeout: Duration,
    rng: ChaCha8Rng,
    meta: Meta,
    leaving: bool,
    own: SortedMap<u64, Own>,
    /// This node's proposals that have succeeded, but whose resulting cluster-wide records are not
    /// visible through `View` yet.
    finished: SortedMap<ProposalId, ProposalBody>,
    held: HeldProposals,
    outputs: VecDeque<Output>,
}

impl Proposals {
    /// Restores the state from the keys and values of `Space::Proposals`.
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
        let mut proposals = Self {
            node,
            timeout,
            rng: ChaCha8Rng::from_seed(seed),
            meta: Meta::default(),
            leaving: false,
            own: SortedMap::new(),
            finished: SortedMap::new(),
            held: HeldProposals::new(),
            outputs: VecDeque::new(),
        };
        for (key, value) in restored {
            match record::read(key, value)? {
                Record::Meta(meta) => proposals.meta = meta,
                Record::Own(number, _) => {
                    proposals.outputs.push_back(Output::Persist(record::remove_own(number)));
                }
                Record::Held(proposal, held) => proposals.hold(proposal, held, now),
            }
        }
        Ok(proposals)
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
            Message::Propose { proposal, round, body } if proposal.node == from => {
                self.on_propose(proposal, round, body, view, now);
            }
            Message::Settled { proposal, verdict } if proposal.node == from => {
                self.on_settled(proposal, verdict, view);
            }
            Message::Accepted { proposal, round, subject, members }
                if proposal.node == self.node =>
            {
                self.on_accepted(from, (proposal, subject), (round, members), view, now);
            }
            Message::Refused { proposal, refusal } if proposal.node == self.node => {
                self.on_refused(from, (proposal, refusal), view, now);
            }
            Message::Inquire { proposal, subject } if proposal.node == self.node => {
                self.settle(from, proposal, subject, view);
            }
            Message::Ceded { proposal, answer, part, parts, records: _ }
                if proposal.node == self.node =>
            {
                self.on_ceded(from, proposal, (answer, part, parts), view, now);
            }
            Message::Pending { proposals } => self.on_pending(proposals, view, now),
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
    pub(crate) fn on_record(&mut self, network: NetworkId, view: &dyn View, now: Instant) {
        self.finished.retain(|_, body| !acceptor::is_done(&body.subject(), view));
        self.release_done(network, view);
        self.on_view_changed(view, now);
    }

    /// Handles expired timers.
    pub(crate) fn handle_timeout(&mut self, view: &dyn View, now: Instant) {
        self.proposals_due(view, now);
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

    /// Returns whether this node has proposed or accepted a network's deletion.
    pub(crate) fn is_barred(&self, network: NetworkId) -> bool {
        self.barred().any(|barred| barred == network)
    }

    pub(crate) fn barred(&self) -> impl Iterator<Item = NetworkId> {
        let held = self.held.values().map(|held| &held.record.body);
        let bodies = self.open_proposals().map(|(_, body)| body).chain(held);
        bodies.filter_map(|body| {
            if let Subject::Delete(network) = body.subject() { Some(network) } else { None }
        })
    }

    fn bar(&mut self, body: &ProposalBody) {
        self.outputs.extend(self.key_alone(body).map(Output::KeepKey));
    }

    fn unbar(&mut self, body: &ProposalBody) {
        self.outputs.extend(self.key_alone(body).map(Output::ReleaseKey));
    }

    /// Returns the new key of a proposed key rotation, unless another pending proposal needs that
    /// key.
    fn key_alone(&self, body: &ProposalBody) -> Option<Fingerprint> {
        let ProposalBody::Rotate { key, .. } = body else { return None };
        self.rotations().all(|(_, other)| other != *key).then_some(*key)
    }

    fn put_record(&mut self, body: &ProposalBody) {
        match body {
            ProposalBody::Define { definition, .. } => self.put_definition(definition),
            ProposalBody::Delete(network) => self.put_deleted(*network),
            ProposalBody::Forget { victims, .. } => {
                for victim in victims {
                    self.put(RecordKind::FORGOTTEN, victim.as_bytes(), TOMBSTONE.to_vec());
                }
            }
            ProposalBody::Rotate { key, rotation, base, .. } => {
                let ring = RingState::rotated((*rotation, *key), *base);
                self.put(RecordKind::KEYS, RING_SUBJECT, ring.encode());
            }
        }
    }

    fn put_definition(&mut self, definition: &Definition) {
        self.put(RecordKind::DEFINITION, definition.id.as_bytes(), record::encode(definition));
    }

    fn put_deleted(&mut self, network: NetworkId) {
        self.put(RecordKind::DELETED, network.as_bytes(), TOMBSTONE.to_vec());
    }

    fn put(&mut self, kind: RecordKind, subject: &[u8], value: Vec<u8>) {
        self.outputs.push_back(Output::PutRecord { kind, subject: subject.to_vec(), value });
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

/// A record of `Space::Proposals` cannot be decoded. Contains its key in hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("proposal record {0} is damaged")]
pub(crate) struct RestoreError(pub(crate) String);

#[cfg(test)]
mod tests;
