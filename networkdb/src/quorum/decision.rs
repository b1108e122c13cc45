//! The values on which the voters agree.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_api::NodeId;

use super::{TARGETS_MAX, VOTERS_MAX};

/// A position in the sequence of decisions. The default precedes the first decision.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Epoch {
    /// The number of forced decisions.
    pub resets: u64,
    /// The author of the last forced decision, which orders concurrent ones.
    pub reset_by: Option<NodeId>,
    /// The number of decisions.
    pub number: u64,
}

impl Epoch {
    pub(super) const fn next(self) -> Self {
        Self { number: self.number.saturating_add(1), ..self }
    }

    pub(super) const fn reset(self, by: NodeId) -> Self {
        Self { resets: self.resets.saturating_add(1), reset_by: Some(by), ..self.next() }
    }
}

/// The reason to believe that an unreachable node has stopped permanently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Evidence {
    /// An operator ran `weft forget`.
    Operator,
    /// The Swarm has removed the node.
    Swarm,
    /// The node is disposable, and has been unreachable for the time that it declared.
    Expired,
    /// The node has left or was removed outside this protocol, but its ranges have no successor.
    Departed,
}

/// A change that a node can propose.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Change {
    /// Selects the first voters. Every member must accept.
    Enable,
    /// Makes a live node a voter.
    Promote(NodeId),
    /// Takes the vote from a node that has been failed for some time, or whose rank is too low. It
    /// remains a member.
    Demote(NodeId),
    /// Passes a vote to a live node, from a node that has failed or is less preferred.
    Replace {
        /// The voter, which remains a member.
        old: NodeId,
        /// The new voter.
        new: NodeId,
    },
    /// Takes the vote from a node that is leaving or has left.
    Leave(NodeId),
    /// Removes failed nodes permanently. The decision's author becomes their successor.
    Remove {
        /// The nodes to remove.
        targets: BTreeSet<NodeId>,
        /// The reason.
        evidence: Evidence,
    },
    /// Selects new voters after half of them have departed. Every member must accept.
    Reelect {
        /// A hash of the member list, which must be the same on every member.
        members: u64,
    },
}

/// A change and its result.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Decision {
    /// The epoch that the decision starts.
    pub epoch: Epoch,
    /// The node that first proposed the change. Another node may have completed the proposal.
    pub author: NodeId,
    /// The change.
    pub change: Change,
    /// The nodes that make the next decision.
    pub voters: BTreeSet<NodeId>,
}

impl Decision {
    /// Lists the nodes that the decision removes.
    pub fn removed(&self) -> impl Iterator<Item = NodeId> + '_ {
        let targets =
            if let Change::Remove { targets, .. } = &self.change { Some(targets) } else { None };
        targets.into_iter().flatten().copied()
    }

    pub(super) fn is_within_limits(&self) -> bool {
        (1..=VOTERS_MAX).contains(&self.voters.len()) && self.removed().count() <= TARGETS_MAX
    }
}
