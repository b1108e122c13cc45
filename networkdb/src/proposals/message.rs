//! Messages between a proposer and the peers that accept or refuse
//! the proposal (the acceptors).

use std::fmt;

use serde::{Deserialize, Serialize};
use weft_api::{Definition, NetworkId, NodeId};

use crate::keys::Fingerprint;
use crate::sync::message::WireRecord;

/// Identifies one attempt of a proposed cluster-wide change. An id is never reused, because the
/// proposing node fsyncs its attempt counter together with the proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProposalId {
    /// The proposer.
    pub node: NodeId,
    /// Counts the proposing node's attempts across restarts.
    pub number: u64,
}

impl fmt::Display for ProposalId {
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

/// A cluster-wide change that a node proposes to its peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProposalBody {
    /// Defines a network.
    Define {
        /// The network to create. Its `stamp` (Lamport time) is set when the proposal is submitted.
        definition: Definition,
        /// For each subnet of `definition.subnets`, in order: whether the user or Weft chose it. A
        /// missing item counts as chosen by the user (`Asked`).
        origins: Vec<Origin>,
    },
    /// Deletes a network permanently.
    Delete(NetworkId),
    /// Removes nodes that have stopped permanently.
    Forget {
        /// The nodes to remove. They are sorted and deduplicated when the proposal is submitted.
        victims: Vec<NodeId>,
        /// The nodes that must accept the proposal.
        reach: Reach,
    },
    /// Replaces the primary cluster key. The proposal contains only key fingerprints, not the keys.
    Rotate {
        /// The new key.
        key: Fingerprint,
        /// The number of this rotation, which is one more than that of the previous rotation.
        rotation: u64,
        /// The current primary key.
        base: Fingerprint,
        /// The nodes that must accept the proposal.
        reach: Reach,
    },
}

/// The nodes that must accept a proposal to remove nodes or to rotate the cluster key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reach {
    /// Every member must accept, even failed ones, except the nodes that are being removed.
    ///
    /// In a key rotation, no node can then miss the new key. In a removal, every address range that
    /// a removed node gave away is reported, because all possible recipients reply.
    Everyone,
    /// Only the members that are not declared failed must accept.
    ///
    /// In a removal, address ranges that a removed node gave to a failed node then stay unknown. In
    /// a key rotation, a node that misses the new key may have to rejoin with a token.
    Present,
}

impl ProposalBody {
    pub(crate) fn subject(&self) -> Subject {
        match self {
            Self::Define { definition, .. } => Subject::Definition(definition.id),
            Self::Delete(id) => Subject::Delete(*id),
            Self::Forget { victims, .. } => Subject::Forget(victims.clone()),
            Self::Rotate { key, .. } => Subject::Rotate(*key),
        }
    }
}

/// The object that a proposed cluster-wide change applies to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Subject {
    Definition(NetworkId),
    Delete(NetworkId),
    /// The complete list of nodes to remove. A proposal to remove only some of them counts as
    /// applying to a different object.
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

/// The reason why a peer refuses a proposed cluster-wide change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Refusal {
    /// An existing network has the name or an overlapping pool.
    InForce(Definition),
    /// The peer already stores another pending proposal for the same name, pool or network.
    Pending { proposal: ProposalId, body: ProposalBody },
    /// The network was deleted; its id is never reused.
    Deleted,
    /// These nodes have attachments or endpoints in the network. The refusing peer lists only
    /// itself and nodes that are not live.
    InUse(Vec<NodeId>),
    /// The peer already stores the maximum number of pending proposals.
    Full,
    /// The definition is invalid, or a node proposes its own removal.
    Invalid,
    /// These nodes cannot be removed: the refusing peer considers them alive, or is one of them.
    Answers(Vec<NodeId>),
    /// All nodes that the proposal would remove are already removed.
    Gone,
    /// Another key rotation took effect instead of the proposed rotation.
    Rotated,
}

/// The outcome of a proposal, as reported by the proposing node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    InForce,
    Withdrawn,
}

/// A message of the protocol by which nodes agree on cluster-wide changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// From the proposing node to all peers: proposes a cluster-wide change. Retransmitted with a
    /// higher `round` until answered.
    Propose { proposal: ProposalId, round: u32, body: ProposalBody },
    /// From a peer to the proposing node: the peer has accepted the proposal and fsynced it.
    /// `members` lists the nodes that the peer considers alive.
    Accepted { proposal: ProposalId, round: u32, subject: Subject, members: Vec<NodeId> },
    /// From a peer to the proposing node: the proposal is refused.
    Refused { proposal: ProposalId, refusal: Refusal },
    /// From a peer that stores a pending proposal to the proposing node: requests the outcome.
    Inquire { proposal: ProposalId, subject: Subject },
    /// From the proposing node to a peer: reports the outcome of the proposal.
    Settled { proposal: ProposalId, verdict: Verdict },
    /// From the node that admits a new node, to the new node: all pending proposals.
    Pending { proposals: Vec<(ProposalId, ProposalBody)> },
    /// From a peer that accepted a node removal to the proposing node: one part of the peer's
    /// address ownership records, read after the acceptance.
    ///
    /// The acceptance counts only when all parts have arrived. `answer` identifies the reply that a
    /// part belongs to.
    Ceded { proposal: ProposalId, answer: u64, part: u32, parts: u32, records: Vec<WireRecord> },
}
