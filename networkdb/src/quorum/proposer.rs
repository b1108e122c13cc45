//! The proposing side of the protocol.

use std::collections::BTreeSet;

use weft_api::NodeId;

use super::{Ballot, Body, Change, Decision, Members, Output, Quorum, Refusal, rules};

/// This node's attempt to make the next decision. A restart abandons it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Attempt {
    pub(super) ballot: Ballot,
    decision: Decision,
    /// The change that the acceptors check in the first phase.
    change: Option<Change>,
    phase: Phase,
    acceptors: BTreeSet<NodeId>,
    /// The number of replies that complete a phase.
    needed: usize,
    replied: BTreeSet<NodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
    /// `adopted` is the greatest ballot of an accepted proposal in the promises so far.
    Prepare {
        adopted: Option<Ballot>,
    },
    Accept,
}

impl Attempt {
    fn expects(&self, from: NodeId, ballot: Ballot) -> bool {
        self.ballot == ballot && self.acceptors.contains(&from)
    }

    /// Counts a reply, and returns whether the phase is complete.
    fn count(&mut self, from: NodeId) -> bool {
        self.replied.insert(from);
        self.replied.len() >= self.needed
    }
}

impl Quorum {
    /// Starts an attempt to decide a change, in place of this node's previous attempt.
    ///
    /// The next [`Output::Decided`] may be for another proposal; the caller then proposes again. A
    /// proposal cannot be withdrawn: it may be decided after the caller has stopped waiting.
    ///
    /// # Errors
    /// [`Refusal`] if the change is not allowed.
    pub fn propose(&mut self, change: Change, members: &Members) -> Result<(), Refusal> {
        let decision = rules::apply(&self.history, self.node, change.clone(), members)?;
        self.prepare(decision, Some(change), members);
        Ok(())
    }

    /// Tests a change without proposing it.
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub fn check(&self, change: Change, members: &Members) -> Result<(), Refusal> {
        rules::apply(&self.history, self.node, change, members).map(|_| ())
    }

    /// Starts an attempt to complete the proposal that this node has accepted, if there is one. Its
    /// proposer may have failed.
    pub fn resume(&mut self, members: &Members) {
        if let Some((_, decision)) = self.vote.accepted.clone() {
            self.prepare(decision, None, members);
        }
    }

    fn prepare(&mut self, decision: Decision, change: Option<Change>, members: &Members) {
        // Only a faulty peer can exhaust the rounds.
        let Some(round) = self.vote.promised.round.checked_add(1) else { return };
        let ballot = Ballot { round, node: self.node };
        // A proposer without a vote also stores its ballot, so that it never reuses one.
        self.promise(ballot);
        let is_election = matches!(decision.change, Change::Reelect { .. });
        let voters = self.history.voters().filter(|_| !is_election);
        let acceptors = voters.cloned().unwrap_or_else(|| members.participants().collect());
        let needed = voters.map_or(acceptors.len(), |voters| voters.len() / 2 + 1);
        // A node without a vote may have accepted an election, which the voters need not know of.
        let (adopted, accepted) = self.vote.accepted.clone().unzip();
        let decision = accepted.unwrap_or(decision);
        let (phase, replied) = (Phase::Prepare { adopted }, BTreeSet::new());
        self.attempt =
            Some(Attempt { ballot, decision, change, phase, acceptors, needed, replied });
        self.ask_acceptors(members);
    }

    pub(super) fn on_promise(
        &mut self,
        from: NodeId,
        ballot: Ballot,
        accepted: Option<(Ballot, Decision)>,
        members: &Members,
    ) {
        let Some(attempt) = self.attempt.as_mut().filter(|own| own.expects(from, ballot)) else {
            return;
        };
        let Phase::Prepare { adopted } = &mut attempt.phase else { return };
        if let Some((earlier, decision)) = accepted.filter(|(one, _)| Some(*one) > *adopted) {
            (*adopted, attempt.decision) = (Some(earlier), decision);
        }
        if attempt.count(from) {
            attempt.phase = Phase::Accept;
            attempt.replied.clear();
            self.ask_acceptors(members);
        }
    }

    pub(super) fn on_accepted(&mut self, from: NodeId, ballot: Ballot, members: &Members) {
        if let Some(attempt) = &mut self.attempt
            && attempt.expects(from, ballot)
            && attempt.phase == Phase::Accept
            && attempt.count(from)
        {
            let decision = attempt.decision.clone();
            self.decide(decision, members);
        }
    }

    pub(super) fn on_objection(&mut self, from: NodeId, ballot: Ballot) {
        let is_in_time =
            |own: &mut Attempt| own.expects(from, ballot) && own.phase != Phase::Accept;
        if self.attempt.take_if(is_in_time).is_some() {
            self.outputs.push_back(Output::Objected(from));
        }
    }

    /// Returns whether an attempt of this node is waiting for replies.
    pub const fn is_proposing(&self) -> bool {
        self.attempt.is_some()
    }

    /// Sends the current attempt's request to the acceptors that have not replied.
    pub fn ask_acceptors(&mut self, members: &Members) {
        let Some(attempt) = self.attempt.clone() else { return };
        let Attempt { ballot, change, decision, .. } = attempt;
        let body = match attempt.phase {
            Phase::Prepare { .. } => Body::Prepare { ballot, change },
            Phase::Accept => Body::Accept { ballot, decision },
        };
        // This node's own reply completes a phase only if there is no other acceptor.
        for &to in attempt.acceptors.difference(&attempt.replied) {
            self.deliver(to, body.clone(), members);
        }
    }
}
