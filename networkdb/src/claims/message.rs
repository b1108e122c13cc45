//! Messages between a node that proposes a claim (the claimant) and the peers that accept or refuse
//! the claim (the acceptors).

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
        /// The network. Its stamp (Lamport time) is set when the claim is submitted.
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
    /// Replaces the primary cluster key. The claim contains only key fingerprints, not the keys.
    Rotate {
        /// The new key.
        key: Fingerprint,
        /// The number of this rotation, which is one more than that of the previous rotation.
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
    /// All nodes, including failed ones, except removed nodes and the nodes to forget.
    ///
    /// No node can then miss the new key. Every address range that a node to forget gave to another
    /// node is also reported, because all possible recipients reply.
    Everyone,
    /// Only the nodes that are not declared failed.
    ///
    /// Address ranges that a node to forget gave to a failed node then stay unknown, and a node
    /// that misses the new key may have to rejoin with a token.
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
    /// Another pending claim, which the acceptor already stores, has the same name, pool or
    /// network.
    Pending { claim: ClaimId, body: ClaimBody },
    /// The network was deleted; its id is never reused.
    Deleted,
    /// These nodes have attachments or endpoints in the network. The acceptor lists only itself and
    /// nodes that are not live.
    InUse(Vec<NodeId>),
    /// The acceptor holds the maximum number of claims.
    Full,
    /// The definition is invalid, or the claimant proposes to forget itself.
    Invalid,
    /// These nodes cannot be forgotten: the acceptor considers them alive, or is one of them.
    Answers(Vec<NodeId>),
    /// All nodes to forget are already removed.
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
    /// Acceptor to claimant: the claim is accepted and fsynced. `members` lists the nodes that the
    /// acceptor considers alive.
    Accepted { claim: ClaimId, round: u32, subject: Subject, members: Vec<NodeId> },
    /// Acceptor to claimant: the claim is refused.
    Refused { claim: ClaimId, refusal: Refusal },
    /// Acceptor to claimant: requests the outcome.
    Inquire { claim: ClaimId, subject: Subject },
    /// Claimant to acceptor: reports the outcome.
    Settled { claim: ClaimId, verdict: Verdict },
    /// From the node that admits a new node, to the new node: all pending claims.
    Pending { claims: Vec<(ClaimId, ClaimBody)> },
    /// Acceptor to the claimant of a `Forget` claim: one part of the acceptor's address ownership
    /// records, read after the acceptance.
    ///
    /// The acceptance counts only when all parts have arrived. `answer` identifies the reply that a
    /// part belongs to.
    Ceded { claim: ClaimId, answer: u64, part: u32, parts: u32, facts: Vec<WireFact> },
}
