//! Messages between claimants and acceptors.

use std::fmt;

use serde::{Deserialize, Serialize};
use weft_api::{Definition, NetworkId, NodeId};

use crate::keys::Fingerprint;
use crate::sync::message::WireFact;

/// Identifies one attempt of a claim. An id is never reused, because the claimant fsyncs its
/// attempt counter together with the claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClaimId {
    /// The claimant.
    pub node: NodeId,
    /// Counts the claimant's attempts across restarts.
    pub number: u64,
}

impl fmt::Display for ClaimId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.node.short(), self.number)
    }
}

/// Whether the user or Weft chose a subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// The user specified the pool, so a network with another pool does not match.
    Asked,
    /// Weft chose the subnet from the default pools, so an existing network with any other pool
    /// also satisfies the request.
    Default,
}

/// The change that a claim proposes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClaimBody {
    /// Defines a network.
    Define {
        /// The network. Its stamp is set by the claimant's node when the claim is submitted.
        definition: Definition,
        /// The origin of each subnet, in the order of `definition.subnets`. A missing item counts
        /// as `Asked`.
        origins: Vec<Origin>,
    },
    /// Deletes a network permanently.
    Delete(NetworkId),
    /// Removes nodes that have stopped permanently.
    Forget {
        /// The target nodes. They are sorted and deduplicated when the claim is submitted.
        victims: Vec<NodeId>,
        /// The nodes that must accept the claim.
        reach: Reach,
    },
    /// Replaces the primary key. The claim contains only fingerprints.
    Rotate {
        /// The new key.
        key: Fingerprint,
        /// Counts the cluster's rotations.
        rotation: u64,
        /// The current primary key.
        base: Fingerprint,
        /// The nodes that must accept the claim.
        reach: Reach,
    },
}

/// The nodes that must accept a `Forget` or `Rotate` claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reach {
    /// All nodes, including failed ones, except removed nodes and the nodes to forget. No node can
    /// then miss the new key, or own an unreported address range from a node to forget.
    Everyone,
    /// The nodes that are not declared failed. Ranges that a target transferred to a failed node
    /// are unknown, and a node that misses the new key may have to rejoin with a token.
    Present,
}

impl ClaimBody {
    pub(crate) fn subject(&self) -> Subject {
        match self {
            Self::Define { definition, .. } => Subject::Definition(definition.id),
            Self::Delete(id) => Subject::Delete(*id),
            Self::Forget { victims, .. } => Subject::Forget(victims.clone()),
            Self::Rotate { key, .. } => Subject::Rotate(*key),
        }
    }
}

/// The object that a claim applies to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Subject {
    Definition(NetworkId),
    Delete(NetworkId),
    /// The complete list of nodes to forget. A claim for only some of them is a different subject.
    Forget(Vec<NodeId>),
    /// The new key.
    Rotate(Fingerprint),
}

impl Subject {
    pub(crate) fn network(&self) -> Option<NetworkId> {
        match self {
            Self::Definition(network) | Self::Delete(network) => Some(*network),
            Self::Forget(_) | Self::Rotate(_) => None,
        }
    }
}

/// The reason why an acceptor refuses a claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Refusal {
    /// An existing network has the name or an overlapping pool.
    InForce(Definition),
    /// A previously accepted claim has the same name, pool or network.
    Pending { claim: ClaimId, body: ClaimBody },
    /// The network was deleted; its id is never reused.
    Deleted,
    /// These nodes have attachments or endpoints in the network. The acceptor lists only itself and
    /// nodes that are not live.
    InUse(Vec<NodeId>),
    /// The acceptor holds the maximum number of claims.
    Full,
    /// The definition is invalid, or the claimant is among its own targets.
    Invalid,
    /// These targets are alive according to the acceptor, or are the acceptor itself.
    Answers(Vec<NodeId>),
    /// All targets are already removed.
    Gone,
    /// Another rotation took effect instead of this one.
    Rotated,
}

/// A claim's outcome, as reported by its claimant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    InForce,
    Withdrawn,
}

/// A message of the claim protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Claimant to all peers: proposes the claim. Retransmitted with a higher round until answered.
    Propose { claim: ClaimId, round: u32, body: ClaimBody },
    /// Acceptor to claimant: accepted and fsynced. `members` lists the nodes it considers alive.
    Accepted { claim: ClaimId, round: u32, subject: Subject, members: Vec<NodeId> },
    /// Acceptor to claimant.
    Refused { claim: ClaimId, refusal: Refusal },
    /// Acceptor to claimant: requests the outcome.
    Inquire { claim: ClaimId, subject: Subject },
    /// Claimant to acceptor: reports the outcome.
    Settled { claim: ClaimId, verdict: Verdict },
    /// Seed to joining node: the pending claims.
    Pending { claims: Vec<(ClaimId, ClaimBody)> },
    /// Acceptor to the claimant of a `Forget` claim: its ownership facts after the acceptance. They
    /// count only when all parts have arrived; `answer` identifies the reply that a part belongs
    /// to.
    Ceded { claim: ClaimId, answer: u64, part: u32, parts: u32, facts: Vec<WireFact> },
}
