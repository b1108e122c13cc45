//! A voter gives up its vote before it leaves, because the others may need it for that decision.

use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::SortedMap;

use super::Voting;
use crate::{Effect, Node};

const RESIGNATION_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node that gave up its vote is not promoted again. No leave takes longer.
const PROMOTION_DELAY: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub(super) struct Leaving {
    /// If this node is leaving: when it stops waiting for the decision.
    pub(super) deadline: Option<Instant>,
    /// The content of the pending [`Effect::HandedOver`].
    handed_over: Option<Vec<NodeId>>,
    resigned_until: SortedMap<NodeId, Instant>,
}

impl Leaving {
    pub(super) fn note_resignation(&mut self, node: NodeId, now: Instant) {
        self.resigned_until.retain(|_, until| now < *until);
        self.resigned_until.insert(node, now + PROMOTION_DELAY);
    }

    pub(super) fn has_resigned(&self, node: NodeId, now: Instant) -> bool {
        self.resigned_until.get(&node).is_some_and(|until| now < *until)
    }
}

impl Voting {
    pub(crate) fn start_leaving(&mut self, now: Instant) {
        self.leaving.deadline = Some(now + RESIGNATION_TIMEOUT);
        self.proposals.reset();
        self.wake(now);
    }
}

impl Node {
    pub(crate) fn handed_over(&mut self, unacknowledged: Vec<NodeId>, now: Instant) {
        self.voting.leaving.handed_over = Some(unacknowledged);
        self.drive_leaving(now);
    }

    /// Returns whether this node is still waiting to give up its vote.
    pub(super) fn drive_leaving(&mut self, now: Instant) -> bool {
        let is_waiting = self.voting.leaving.deadline.is_some_and(|deadline| now < deadline)
            && !self.voting.is_stopped
            && self.voting.is_voter(self.id)
            && self.voting.voters().count() > 1
            && self.has_majority();
        let handed_over = self.voting.leaving.handed_over.take_if(|_| !is_waiting);
        self.outputs.extend(handed_over.map(Effect::HandedOver));
        is_waiting
    }
}
