//! The outputs of the node's state machine.

use std::net::SocketAddr;

use weft_api::{Definition, NetworkId, NodeId, Write};
use weft_networkdb::{
    JoinRefusal, KeyRing, MemberEvent, RolledBackBy, StreamId, TableEvent, WatchId,
};

use crate::endpoints::{Answer, Call, Work, WorkId};

/// What a node wants done.
#[derive(Debug, Clone, PartialEq)]
#[must_use]
#[non_exhaustive]
pub enum Effect {
    /// Commit before the rest of this drain.
    Persist(Write),
    /// Send a datagram.
    Datagram {
        /// To whom.
        to: SocketAddr,
        /// Sealed bytes.
        bytes: Vec<u8>,
    },
    /// Dial a stream.
    OpenStream {
        /// Its name.
        stream: StreamId,
        /// To whom.
        to: SocketAddr,
    },
    /// Send a frame.
    StreamFrame {
        /// On which stream.
        stream: StreamId,
        /// Plain bytes.
        bytes: Vec<u8>,
    },
    /// Close a stream after what is queued.
    CloseStream {
        /// Which.
        stream: StreamId,
    },
    /// An entry changed.
    Table(TableEvent),
    /// An entry that a watch follows changed.
    Watch {
        /// Which watch.
        id: WatchId,
        /// What happened.
        event: TableEvent,
    },
    /// A member changed.
    Member(MemberEvent),
    /// A claim ended.
    Claim {
        /// Which.
        id: weft_networkdb::ClaimId,
        /// How.
        outcome: weft_networkdb::Outcome,
        /// Whether others were asked to accept it.
        asked: bool,
    },
    /// A request to ipam ended.
    Granted {
        /// Which.
        ticket: weft_ipam::Ticket,
        /// How.
        result: Result<weft_ipam::Granted, weft_ipam::Error>,
    },
    /// Who is at the other ends of encrypted tunnels may have changed:
    /// [`encrypted_peers`](crate::tunnel_ends::encrypted_peers).
    TunnelEnds,
    /// A network is in force, however learnt.
    Defined(Definition),
    /// A network is deleted, however learnt.
    Deleted(NetworkId),
    /// The join asked for succeeded.
    Joined,
    /// The join asked for failed.
    JoinFailed(JoinRefusal),
    /// All ranges were handed over, but for what these members have not acknowledged.
    HandedOver(Vec<NodeId>),
    /// The leave is told.
    Left,
    /// Allocation may begin.
    Ready,
    /// This disk was rolled back or cloned.
    RolledBack(RolledBackBy),
    /// Other keys open or seal from now on, and streams are made with them.
    Keys(KeyRing),
    /// Another member's agent has a word for this one's. It may be lost, as any datagram.
    PeerMessage {
        /// Whose.
        from: NodeId,
        /// What it says.
        bytes: Vec<u8>,
    },
    /// Something for the operator.
    Alarm(String),
    /// A bound was met; counted, and said once a drain.
    Overflow(String),
    /// A driver has something to do; [`Node::worked`](crate::Node::worked) hears what came of it.
    Operation {
        /// Which.
        id: WorkId,
        /// What.
        operation: Box<Work>,
    },
    /// A call about endpoints, engines' networks or addresses is answered.
    Answered {
        /// Which.
        call: Call,
        /// How.
        answer: Box<Answer>,
    },
}
