//! The protocol's messages, and the vote that each node stores.

use serde::{Deserialize, Serialize};
use weft_api::NodeId;

use super::{Change, Decision, Epoch};

/// Identifies one attempt to make an epoch's next decision. A greater ballot preempts a lesser one.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Ballot {
    /// Starts at 1 in each epoch.
    pub round: u64,
    /// The proposer.
    pub node: NodeId,
}

/// A node's durable commitments for the next decision.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Vote {
    /// The epoch in which the node voted.
    pub epoch: Epoch,
    /// The node accepts no lesser ballot, and proposes only greater ones.
    pub promised: Ballot,
    /// The last proposal that the node accepted.
    pub accepted: Option<(Ballot, Decision)>,
}

impl Vote {
    pub(super) fn new(epoch: Epoch) -> Self {
        Self { epoch, promised: Ballot::default(), accepted: None }
    }
}

/// A message between two nodes.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Message {
    /// The sender's epoch or, for [`Body::Decisions`], the epoch that the decisions follow.
    pub epoch: Epoch,
    /// The content.
    pub body: Body,
}

/// The content of a [`Message`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Body {
    /// Only reports the epoch.
    Status,
    /// Decisions in order. No removal before the last of them is omitted.
    Decisions(Vec<Decision>),
    /// Asks a voter to reject lesser ballots.
    Prepare {
        /// The attempt.
        ballot: Ballot,
        /// The change for the voter to check, or `None` to complete an earlier proposal.
        change: Option<Change>,
    },
    /// The voter supports the change, and has stored the ballot.
    Promise {
        /// The attempt.
        ballot: Ballot,
        /// The last proposal that the voter accepted in this epoch.
        accepted: Option<(Ballot, Decision)>,
    },
    /// Asks a voter to store a proposal.
    Accept {
        /// The attempt.
        ballot: Ballot,
        /// The proposal.
        decision: Decision,
    },
    /// The voter has stored the proposal.
    Accepted {
        /// The attempt.
        ballot: Ballot,
    },
    /// The voter has promised a greater ballot.
    Preempted {
        /// That ballot.
        by: Ballot,
    },
    /// The voter's member list contradicts the change.
    Objection {
        /// The attempt.
        ballot: Ballot,
    },
}
