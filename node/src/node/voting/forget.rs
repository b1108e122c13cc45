//! `weft forget`, which is a decision of the voters if it can be, and otherwise a proposal to all
//! members.

use std::time::Instant;

use weft_api::NodeId;
use weft_collections::{SortedMap, SortedSet};
use weft_networkdb::quorum::{Change, Evidence, Refusal, TARGETS_MAX};
use weft_networkdb::{MemberState, Outcome, ProposalError, ProposalId, Reach};

use super::REQUEST_TIMEOUT;
use crate::{Effect, Node};

#[derive(Debug, Default)]
pub(super) struct Requests {
    count: u64,
    pending: SortedMap<ProposalId, Request>,
    /// The pending proposals of `weft forget --force`.
    forced: SortedSet<ProposalId>,
}

#[derive(Debug)]
struct Request {
    targets: Vec<NodeId>,
    deadline: Instant,
    has_objection: bool,
}

impl Requests {
    pub(super) fn note_objection(&mut self) {
        self.pending.values_mut().for_each(|request| request.has_objection = true);
    }

    /// Counts downwards, to avoid the ids of networkdb's proposals.
    const fn next_id(&mut self, node: NodeId) -> ProposalId {
        self.count += 1;
        ProposalId { node, number: u64::MAX - self.count }
    }
}

impl Node {
    /// Proposes to the cluster to forget (remove) members that are permanently down.
    /// [`Effect::Proposal`] reports the outcome.
    pub fn forget(&mut self, mut victims: Vec<NodeId>, reach: Reach, now: Instant) -> ProposalId {
        victims.sort_unstable();
        victims.dedup();
        if !self.voting.is_enabled() || reach == Reach::Present {
            return self.propose_to_members(victims, reach, now);
        }
        let id = self.voting.requests.next_id(self.id);
        if let Some(error) = self.check_targets(&victims) {
            let outcome = Outcome::Refused(error);
            self.outputs.push_back(Effect::Proposal { id, outcome, asked: false });
        } else {
            let deadline = now + REQUEST_TIMEOUT;
            let request = Request { targets: victims, deadline, has_objection: false };
            self.voting.requests.pending.insert(id, request);
            self.voting.proposals.reset();
            self.voting.wake(now);
        }
        id
    }

    /// The proposal also includes removed nodes that still own ranges and have no successor. Theirs
    /// may have failed before it replicated the takeover.
    fn propose_to_members(
        &mut self,
        mut nodes: Vec<NodeId>,
        reach: Reach,
        now: Instant,
    ) -> ProposalId {
        let mut owners = self.ipam.owners(|_| true);
        owners.retain(|owner| {
            let successor = self.voting.quorum.history().successor(*owner);
            self.db.standing(*owner) == Some(MemberState::Forgotten)
                && successor.is_none_or(|node| nodes.contains(&node) || self.is_gone(node))
        });
        nodes.extend(owners);
        let id = self.db.forget(nodes, reach, now);
        if reach == Reach::Present {
            self.voting.requests.forced.insert(id);
        }
        self.settle(now);
        id
    }

    /// After `weft forget --force`, makes this node the only voter if half of the voters are gone.
    /// Voters that are merely unreachable may be the majority of a partition.
    pub(crate) fn finish_forced_removal(
        &mut self,
        id: ProposalId,
        outcome: &Outcome,
        now: Instant,
    ) {
        if self.voting.requests.forced.remove(&id)
            && let Outcome::Forgotten(nodes) = outcome
            && !self.voting.is_majority(|voter| !self.is_gone(voter))
        {
            let history = self.voting.quorum.history();
            let targets = nodes.iter().copied().filter(|node| !history.is_removed(*node)).collect();
            let members = self.quorum_members(now);
            // This is refused without the quorum, or if the voters have just removed the nodes.
            #[expect(clippy::let_underscore_must_use, reason = "no removal is left to record")]
            let _ = self.voting.quorum.force(targets, &members);
            self.flush_quorum(now);
        }
    }

    fn check_targets(&self, targets: &[NodeId]) -> Option<ProposalError> {
        let is_live = |node: &NodeId| self.db.standing(*node).is_some_and(|state| state.is_live());
        if self.voting.leaving.deadline.is_some() || self.voting.is_stopped {
            Some(ProposalError::Leaving)
        } else if !(1..=TARGETS_MAX).contains(&targets.len()) {
            Some(ProposalError::Named { named: targets.len(), bound: TARGETS_MAX })
        } else if let Some(node) = targets.iter().find(|node| self.db.standing(**node).is_none()) {
            Some(ProposalError::NoSuchMember(*node))
        } else if targets.iter().any(is_live) {
            Some(ProposalError::Answers {
                nodes: targets.iter().copied().filter(is_live).collect(),
            })
        } else {
            let are_gone = targets.iter().all(|node| self.is_gone(*node));
            are_gone.then(|| ProposalError::AlreadyGone { nodes: targets.to_vec() })
        }
    }

    fn removal(&self, request: &Request) -> Change {
        let targets = request.targets.iter().copied().filter(|node| !self.is_gone(*node)).collect();
        Change::Remove { targets, evidence: Evidence::Operator }
    }

    pub(super) fn requested_removals(&self) -> impl Iterator<Item = Change> {
        self.voting.requests.pending.values().map(|request| self.removal(request))
    }

    /// Reports the requests that have ended, and returns whether any remain.
    pub(super) fn answer_removals(&mut self, now: Instant) -> bool {
        for (id, request) in std::mem::take(&mut self.voting.requests.pending) {
            match self.removal_outcome(&request, now) {
                Some(outcome) => {
                    self.outputs.push_back(Effect::Proposal { id, outcome, asked: true })
                }
                None => {
                    self.voting.requests.pending.insert(id, request);
                }
            }
        }
        !self.voting.requests.pending.is_empty()
    }

    fn removal_outcome(&self, request: &Request, now: Instant) -> Option<Outcome> {
        let (voting, targets) = (&self.voting, &request.targets);
        if targets.iter().all(|node| self.is_gone(*node)) {
            // The caller expects the addresses to be available.
            let waits = voting.takeover.is_collecting() && now < request.deadline + REQUEST_TIMEOUT;
            return (!waits).then(|| Outcome::Forgotten(targets.clone()));
        }
        if let Some(error) = self.check_targets(targets) {
            return Some(Outcome::Refused(error));
        }
        let (members, is_late) = (self.quorum_members(now), request.deadline <= now);
        let refusal = voting.quorum.check(self.removal(request), &members).err();
        let error = if refusal == Some(Refusal::TooFewVoters) {
            let may_change = self.has_majority()
                && members.next_change(voting.quorum.history(), self.id).is_some();
            let members = self.db.members().filter(|member| !member.state.is_gone()).count();
            (is_late || !may_change)
                .then_some(ProposalError::Half { named: targets.len(), members })
        } else if request.has_objection {
            is_late.then(|| ProposalError::Answers { nodes: targets.clone() })
        } else {
            let is_silent = |node: &NodeId| self.has_majority() || !self.can_vote(*node);
            let others = voting.voters().filter(|node| *node != self.id && !targets.contains(node));
            is_late
                .then(|| ProposalError::Unanswered { members: others.filter(is_silent).collect() })
        };
        error.map(Outcome::Refused)
    }
}
