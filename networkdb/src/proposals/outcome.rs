//! The outcome of a proposed cluster-wide change (a proposal), as reported to the caller.

use ipnetwork::IpNetwork;
use weft_api::{Definition, NetworkId, NodeId, Vni};

use crate::keys::Fingerprint;

/// How a proposal ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The network is defined, in the whole cluster.
    Defined(Definition),
    /// A network with the same name and configuration already exists (get-or-create).
    Joined(Definition),
    /// The network is deleted, in the whole cluster.
    Deleted(NetworkId),
    /// These nodes are removed from the whole cluster, and this node takes over their address
    /// ranges.
    Forgotten(Vec<NodeId>),
    /// Every required node has this key, and encrypts with it from now on.
    Rotated(Fingerprint),
    /// The proposed change failed, and nothing changed.
    Refused(ProposalError),
}

/// The reason why a proposed cluster-wide change failed. The proposal was withdrawn, and no state
/// changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposalError {
    /// A network with a different configuration has the name.
    #[error("network name `{name}` is used by network {id} with different settings")]
    NameTaken {
        /// The name.
        name: String,
        /// The existing network.
        id: NetworkId,
    },
    /// A pool overlaps another network's pool (libnetwork's `ErrPoolOverlap`). The caller must
    /// choose another pool.
    #[error("pool {pool} overlaps pool {other_pool} of network `{other}`")]
    PoolOverlap {
        /// The requested pool.
        pool: IpNetwork,
        /// The conflicting pool.
        other_pool: IpNetwork,
        /// The name of the network that has the conflicting pool.
        other: String,
    },
    /// An existing network has one of the VNIs. This happens if this node's disk was rolled back to
    /// before that network was created. The caller must choose another VNI.
    #[error("VNI {vni} is used by network `{other}`")]
    VniTaken {
        /// The VNI.
        vni: Vni,
        /// The name of the network that has the VNI.
        other: String,
    },
    /// The network does not exist, or was deleted.
    #[error("network {0} does not exist")]
    NoSuchNetwork(NetworkId),
    /// Nodes, failed ones included, have attachments or endpoints in the network.
    #[error("network {network} is in use on {}", list(.nodes))]
    InUse {
        /// The network.
        network: NetworkId,
        /// The nodes that use it.
        nodes: Vec<NodeId>,
    },
    /// Another node's conflicting proposal did not end in time. If that node has failed, its
    /// proposal keeps blocking until the node returns.
    #[error("node {node} has a conflicting operation in progress on `{what}`")]
    Contended {
        /// The other proposer.
        node: NodeId,
        /// What the conflicting operation applies to, such as a network's name or id.
        what: String,
    },
    /// Some nodes neither accepted nor refused in time.
    #[error("no answer from {}", list(.members))]
    Unanswered {
        /// The nodes that did not reply.
        members: Vec<NodeId>,
    },
    /// The definition's id or VNI is or was in use. Neither is ever reused.
    #[error("the id or VNI of network {0} was used before")]
    IdUsed(NetworkId),
    /// The definition has no name or no subnet, or exceeds a limit.
    #[error("invalid definition of network `{name}`: {what}")]
    Invalid {
        /// The network's name.
        name: String,
        /// The rule that it violates.
        what: &'static str,
    },
    /// A node that `weft forget` should remove is still alive. A running node must leave instead.
    #[error("{} still answers", list(.nodes))]
    Answers {
        /// The nodes that are alive.
        nodes: Vec<NodeId>,
    },
    /// The proposal would remove half of the nodes or more, and the caller did not force it.
    #[error("cannot forget {named} of {members} nodes: the remaining nodes are not a majority")]
    Half {
        /// The number of nodes to remove.
        named: usize,
        /// The number of nodes in the cluster, including the nodes to remove.
        members: usize,
    },
    /// The node was never a member.
    #[error("node {0} is not a member")]
    NoSuchMember(NodeId),
    /// All nodes that `weft forget` should remove have already left or been removed.
    #[error("{} has already left or been removed with `weft forget`", list(.nodes))]
    AlreadyGone {
        /// The nodes to forget.
        nodes: Vec<NodeId>,
    },
    /// The request lists no nodes to remove, or too many.
    #[error("{named} nodes were given to remove; expected 1 to {bound}")]
    Named {
        /// The number of nodes that the request lists for removal.
        named: usize,
        /// The maximum number of nodes that one proposal may remove.
        bound: usize,
    },
    /// Another key rotation took effect first. The caller decides whether to rotate again.
    #[error("another key rotation completed first")]
    Rotated,
    /// A rotation requested on this node is in progress.
    #[error("a key rotation is already in progress on this node")]
    Rotating,
    /// The cluster has no room for the network's records.
    #[error(
        "cannot create network `{name}`: the cluster has reached its limit of \
             cluster-wide records"
    )]
    ClusterFull {
        /// The network's name.
        name: String,
    },
    /// Too many proposals are in progress on this node or a peer.
    #[error("too many cluster-wide operations are in progress")]
    Full,
    /// The node is leaving the cluster.
    #[error("this node is leaving")]
    Leaving,
}

fn list(nodes: &[NodeId]) -> String {
    let names: Vec<String> = nodes.iter().map(NodeId::short).collect();
    if names.is_empty() { "no node".to_owned() } else { names.join(", ") }
}
