//! The outputs of the node's state machine.

use std::net::SocketAddr;

use weft_api::{Definition, NetworkId, NodeId, Write};
use weft_networkdb::{
    JoinRefusal, KeyRing, MemberEvent, RolledBackBy, StreamId, TableEvent, WatchId,
};

use crate::endpoints::{Answer, Call, Operation, OperationId};

/// An action or event that a node emits.
#[derive(Debug, Clone, PartialEq)]
#[must_use]
pub enum Effect {
    /// Commit this write before acting on any other effect of the same batch from `poll_effect`.
    Persist(Write),
    /// Send a datagram.
    Datagram {
        /// The destination.
        to: SocketAddr,
        /// The encrypted datagram.
        bytes: Vec<u8>,
    },
    /// Dial a stream.
    OpenStream {
        /// The stream's id.
        stream: StreamId,
        /// The destination.
        to: SocketAddr,
    },
    /// Send a frame.
    StreamFrame {
        /// The stream's id.
        stream: StreamId,
        /// The unencrypted frame.
        bytes: Vec<u8>,
    },
    /// Close a stream after sending its queued frames.
    CloseStream {
        /// The stream's id.
        stream: StreamId,
    },
    /// An entry changed.
    Table(TableEvent),
    /// A watched entry changed.
    Watch {
        /// The watch's id.
        id: WatchId,
        /// The change.
        event: TableEvent,
    },
    /// A member changed.
    Member(MemberEvent),
    /// A proposal (a cluster-wide change that the peers must accept, such as creating a network)
    /// succeeded or failed.
    Proposal {
        /// The proposal's id.
        id: weft_networkdb::ProposalId,
        /// The proposal's result.
        outcome: weft_networkdb::Outcome,
        /// Whether the proposal was sent to peers, which may then have stored it.
        asked: bool,
    },
    /// A request to the address allocator ended.
    Granted {
        /// The request's ticket.
        ticket: weft_ipam::Ticket,
        /// The request's result.
        result: Result<weft_ipam::Granted, weft_ipam::Error>,
    },
    /// The peers of encrypted tunnels may have changed; see
    /// [`Node::encrypted_peers`](crate::Node::encrypted_peers).
    TunnelEnds,
    /// A network became active, whether it was created here or on a peer, or became encrypted.
    Defined(Definition),
    /// A network was deleted, here or on a peer.
    Deleted(NetworkId),
    /// The requested join succeeded.
    Joined,
    /// The requested join failed.
    JoinFailed(JoinRefusal),
    /// This node, which is leaving, has handed over all its address ranges. The listed members have
    /// not acknowledged the handover.
    HandedOver(Vec<NodeId>),
    /// This node has announced to the cluster that it is leaving.
    Left,
    /// The node has synchronised with its peers, so it may allocate addresses.
    Ready,
    /// This node must stop using its node id: its disk was rolled back or cloned, or it was removed
    /// from the cluster with `weft forget`.
    RolledBack(RolledBackBy),
    /// The cluster's encryption keys changed. Use these keys for new connections to peers.
    Keys(KeyRing),
    /// A message from a peer's agent. Like any datagram, such messages may be lost.
    PeerMessage {
        /// The sender.
        from: NodeId,
        /// The payload.
        bytes: Vec<u8>,
    },
    /// The voters have removed members.
    Removed {
        /// The members.
        nodes: Vec<NodeId>,
        /// The reason.
        evidence: weft_networkdb::quorum::Evidence,
        /// The node that takes over their ranges.
        successor: NodeId,
    },
    /// A condition to report to the operator.
    Alarm(String),
    /// The named limit was reached, so data was dropped. The agent logs and counts each such event.
    Overflow(String),
    /// An operation for a driver. Pass its outcome to [`Node::worked`](crate::Node::worked).
    Operation {
        /// The operation's id.
        id: OperationId,
        /// The operation to perform.
        operation: Box<Operation>,
    },
    /// The response to a call about endpoints, engine networks or addresses.
    Answered {
        /// The call's id.
        call: Call,
        /// The call's result.
        answer: Box<Answer>,
    },
}
