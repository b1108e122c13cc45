//! Agreement on the voters and on the removal of nodes (ADR 54).
//!
//! The cluster makes a sequence of decisions. Each is one instance of single-decree Paxos among the
//! voters that the previous decision names, and any node can propose it.
//!
//! [`Quorum`] has no timers. At randomised intervals, its caller repeats [`Quorum::propose`] or
//! calls [`Quorum::resume`], and calls [`Quorum::announce`] for a random peer. After each call, the
//! caller drains the outputs, and commits their writes in one transaction before it sends anything.

mod decision;
mod history;
mod members;
mod message;
mod preference;
mod proposer;
mod rules;

use std::collections::{BTreeSet, VecDeque};

use weft_api::NodeId;
use weft_collections::SharedSort;

pub use decision::{Change, Decision, Epoch, Evidence};
pub use history::History;
pub use members::{DEMOTION_DELAY, Health, Member, Members};
pub use message::{Ballot, Body, Message, Vote};
pub use preference::Rank;
use proposer::Attempt;
pub use rules::{Refusal, TARGETS_MAX, VOTERS_MAX, VOTERS_MIN};

/// The maximum number of decisions in one message.
const PAGE: usize = 32;

/// An action for the caller.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[must_use]
pub enum Output {
    /// Replaces the stored vote.
    StoreVote(Vote),
    /// Stores a decision, which is final. Decisions that remove nodes are output once on every
    /// node, in order. A node that catches up may skip the others.
    Decided {
        /// The decision.
        decision: Decision,
        /// A stored decision to delete.
        obsolete: Option<Epoch>,
    },
    /// Sends a message, which may be lost, duplicated or reordered.
    Send {
        /// The recipient.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// The proposal has ended, because this voter's member list contradicts it.
    Objected(NodeId),
}

/// One node's part in the protocol.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Quorum {
    node: NodeId,
    history: History,
    /// Always belongs to the epoch of `history`.
    vote: Vote,
    attempt: Option<Attempt>,
    outputs: VecDeque<Output>,
}

impl Quorum {
    /// Starts from the stored decisions, in any order, and the stored vote.
    pub fn new(node: NodeId, mut decisions: Vec<Decision>, vote: Option<Vote>) -> Self {
        let mut history = History::default();
        decisions.shared_sort_by_key(|decision| decision.epoch);
        for decision in decisions {
            history.push(decision);
        }
        let epoch = history.epoch();
        let vote = vote.filter(|vote| vote.epoch == epoch).unwrap_or(Vote::new(epoch));
        Self { node, history, vote, attempt: None, outputs: VecDeque::new() }
    }

    /// Returns the decisions that this node knows.
    pub const fn history(&self) -> &History {
        &self.history
    }

    /// Returns whether this node has accepted a proposal whose outcome it does not know.
    pub const fn is_undecided(&self) -> bool {
        self.vote.accepted.is_some()
    }

    /// Returns the next output.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Sends this node's epoch to a peer. Whichever of the two is behind then catches up.
    pub fn announce(&mut self, to: NodeId) {
        self.send(to, Body::Status);
    }

    /// Removes nodes without a majority, and makes this node the only voter. The result overrides
    /// the old voters' later epochs, and has none of the protocol's guarantees.
    ///
    /// # Errors
    /// [`Refusal`] for any reason other than the number of voters.
    pub fn force(&mut self, targets: BTreeSet<NodeId>, members: &Members) -> Result<(), Refusal> {
        let decision = rules::forced(&self.history, self.node, targets, members)?;
        self.decide(decision, members);
        Ok(())
    }

    /// Handles a message from an authenticated peer.
    pub fn handle_message(&mut self, from: NodeId, message: Message, members: &Members) {
        let (Message { epoch, body }, own) = (message, self.history.epoch());
        match body {
            _ if epoch > own => self.announce(from),
            Body::Decisions(decisions) => self.on_decisions(from, decisions),
            _ if epoch < own => {
                let body = Body::Decisions(self.history.after(epoch).take(PAGE).cloned().collect());
                self.outputs.push_back(Output::Send { to: from, message: Message { epoch, body } });
            }
            Body::Status => {}
            Body::Prepare { ballot, change } => {
                let reply = self.on_prepare(ballot, change.as_ref(), members);
                self.deliver(from, reply, members);
            }
            Body::Accept { ballot, decision } => {
                if decision.epoch == own.next() && decision.is_within_limits() {
                    let reply = self.on_accept(ballot, decision);
                    self.deliver(from, reply, members);
                }
            }
            Body::Promise { ballot, accepted } => self.on_promise(from, ballot, accepted, members),
            Body::Accepted { ballot } => self.on_accepted(from, ballot, members),
            Body::Preempted { by } => self.promise(by),
            Body::Objection { ballot } => self.on_objection(from, ballot),
        }
    }

    fn on_prepare(&mut self, ballot: Ballot, change: Option<&Change>, members: &Members) -> Body {
        if ballot < self.vote.promised {
            return Body::Preempted { by: self.vote.promised };
        }
        if change.is_some_and(|change| !members.supports(change, ballot.node)) {
            return Body::Objection { ballot };
        }
        self.promise(ballot);
        Body::Promise { ballot, accepted: self.vote.accepted.clone() }
    }

    /// A voter cannot object at this stage, because a majority may have accepted already.
    fn on_accept(&mut self, ballot: Ballot, decision: Decision) -> Body {
        if ballot < self.vote.promised {
            return Body::Preempted { by: self.vote.promised };
        }
        self.store(Vote { promised: ballot, accepted: Some((ballot, decision)), ..self.vote });
        Body::Accepted { ballot }
    }

    fn promise(&mut self, ballot: Ballot) {
        if ballot > self.vote.promised {
            self.store(Vote { promised: ballot, ..self.vote.clone() });
        }
    }

    fn store(&mut self, vote: Vote) {
        if vote != self.vote {
            self.attempt.take_if(|attempt| attempt.ballot < vote.promised);
            self.vote = vote.clone();
            self.outputs.push_back(Output::StoreVote(vote));
        }
    }

    fn on_decisions(&mut self, from: NodeId, decisions: Vec<Decision>) {
        let (before, is_full) = (self.history.epoch(), decisions.len() >= PAGE);
        for decision in decisions.into_iter().take(PAGE).take_while(Decision::is_within_limits) {
            self.learn(decision);
        }
        if is_full && self.history.epoch() > before {
            self.announce(from);
        }
    }

    fn decide(&mut self, decision: Decision, members: &Members) {
        let node = self.node;
        for peer in members.current().filter(|peer| *peer != node) {
            self.send(peer, Body::Decisions(vec![decision.clone()]));
        }
        self.learn(decision);
    }

    fn learn(&mut self, decision: Decision) {
        if decision.epoch > self.history.epoch() {
            // The stored vote can stay, because `new` ignores a vote of an earlier epoch.
            (self.vote, self.attempt) = (Vote::new(decision.epoch), None);
            let obsolete = self.history.push(decision.clone());
            self.outputs.push_back(Output::Decided { decision, obsolete });
        }
    }

    /// Sends a message, or handles it at once if it is for this node.
    fn deliver(&mut self, to: NodeId, body: Body, members: &Members) {
        if to == self.node {
            self.handle_message(to, Message { epoch: self.history.epoch(), body }, members);
        } else {
            self.send(to, body);
        }
    }

    fn send(&mut self, to: NodeId, body: Body) {
        let message = Message { epoch: self.history.epoch(), body };
        self.outputs.push_back(Output::Send { to, message });
    }
}
