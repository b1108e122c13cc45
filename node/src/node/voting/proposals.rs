//! Selects this node's next proposal, and paces its attempts.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_networkdb::quorum::{Change, Evidence, Members, TARGETS_MAX};

use crate::Node;

/// Every voter sees the same automatic changes. Each waits this much longer than the one before.
const STAGGER: Duration = Duration::from_secs(1);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_DOUBLINGS: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct Proposals {
    pub(super) enable_until: Option<Instant>,
    pub(super) swarm_removals: BTreeSet<NodeId>,
    /// Since when this node has had something to propose in the current epoch.
    pending_since: Option<Instant>,
    last_attempt: Option<Instant>,
    attempts: u32,
}

impl Proposals {
    pub(super) const fn reset(&mut self) {
        (self.pending_since, self.last_attempt, self.attempts) = (None, None, 0);
    }

    /// Returns a growing delay, which differs between nodes so that their attempts separate.
    fn backoff(&self, node: NodeId) -> Duration {
        let hash = xxhash_rust::xxh3::xxh3_64_with_seed(node.as_bytes(), self.attempts.into());
        let base = BACKOFF_MIN * (1 << (self.attempts / 2).min(BACKOFF_DOUBLINGS));
        base + base * u32::from(hash as u8) / 256
    }
}

impl Node {
    /// Returns whether this node has something to propose.
    pub(super) fn drive_proposals(&mut self, now: Instant) -> bool {
        let members = self.quorum_members(now);
        // Each attempt writes to disk, so skip those that cannot succeed.
        let are_all_live = members.participants().all(|node| members.can_vote(node));
        let is_feasible = |change: &Change| {
            let needs_all = matches!(change, Change::Enable | Change::Reelect { .. });
            (if needs_all { are_all_live } else { self.has_majority() })
                && self.voting.quorum.check(change.clone(), &members).is_ok()
        };
        let own = self.own_changes(now).into_iter().find(is_feasible);
        let mut shared = self.shared_changes(&members, now);
        shared.retain(is_feasible);
        let resumes = self.voting.quorum.is_undecided() && (are_all_live || self.has_majority());
        if own.is_none() && shared.is_empty() && !resumes {
            self.voting.proposals.reset();
            return false;
        }
        let turn = if own.is_some() { 0 } else { self.rank(&members) + u32::from(resumes) };
        let (proposals, quorum) = (&mut self.voting.proposals, &mut self.voting.quorum);
        let start = *proposals.pending_since.get_or_insert(now) + STAGGER * turn;
        let delay =
            if quorum.is_proposing() { ATTEMPT_TIMEOUT } else { proposals.backoff(self.id) };
        if proposals.last_attempt.is_some_and(|last| now < last + delay) {
            quorum.ask_acceptors(&members);
        } else if start <= now {
            // Take turns, so that a voter's objection to one change does not block the others.
            let changes: Vec<Change> = own.into_iter().chain(shared).collect();
            let index = proposals.attempts as usize % (changes.len() + usize::from(resumes));
            proposals.last_attempt = Some(now);
            proposals.attempts = proposals.attempts.wrapping_add(1);
            match changes.into_iter().nth(index) {
                // `is_feasible` has ruled out a refusal.
                Some(change) => _ = quorum.propose(change, &members),
                None => quorum.resume(&members),
            }
        }
        true
    }

    /// Lists the changes that an operator has requested on this node.
    fn own_changes(&self, now: Instant) -> Vec<Change> {
        if self.voting.leaving.deadline.is_some() {
            return vec![Change::Leave(self.id)];
        }
        let enables = self.voting.proposals.enable_until.is_some_and(|until| now < until);
        enables.then_some(Change::Enable).into_iter().chain(self.requested_removals()).collect()
    }

    /// Lists the automatic changes, which other nodes may propose too.
    fn shared_changes(&self, members: &Members, now: Instant) -> Vec<Change> {
        if self.voting.leaving.deadline.is_some() {
            return Vec::new();
        }
        let is_voter = self.voting.is_voter(self.id);
        let next = members.next_change(self.voting.quorum.history(), self.id);
        let next = next.filter(|change| is_voter || matches!(change, Change::Reelect { .. }));
        let has_failed = |node: &NodeId| self.voting.failures.duration(*node, now).is_some();
        let removed = self.voting.proposals.swarm_removals.iter().copied().filter(has_failed);
        let departed = self.voting.takeover.without_successor(now).filter(|_| is_voter);
        let removals = [
            (removed.take(TARGETS_MAX).collect(), Evidence::Swarm),
            (departed.take(TARGETS_MAX).collect(), Evidence::Departed),
        ];
        let removals = removals.map(|(targets, evidence)| Change::Remove { targets, evidence });
        let expiry = is_voter.then(|| members.expiry(self.voting.quorum.history()));
        next.into_iter().chain(expiry).chain(removals).collect()
    }

    /// Counts the live nodes that propose an automatic change before this node does.
    fn rank(&self, members: &Members) -> u32 {
        let has_majority = self.has_majority();
        let earlier = members.participants().take_while(|node| *node < self.id);
        let proposes = |node: &NodeId| self.voting.is_voter(*node) || !has_majority;
        earlier.filter(|node| members.can_vote(*node)).filter(proposes).count() as u32
    }
}
