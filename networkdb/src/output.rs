//! The inputs and outputs of a [`NetworkDb`](crate::NetworkDb).

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use weft_api::{Boot, Definition, NetworkId, NodeId, Write};

use crate::keys::KeyRing;
use crate::proposals::{Outcome, ProposalId};
use crate::records::RecordKind;
use crate::sync;
use crate::table::TableEvent;
use crate::watch::WatchId;

/// Identifies a stream to a peer. The database numbers outgoing streams and the caller numbers
/// incoming ones, in disjoint ranges.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(u64);

impl StreamId {
    pub(crate) const FIRST: Self = Self(0);
    pub(crate) const LAST: Self = Self(u64::MAX);

    /// Returns the id for a stream that the caller accepted. `serial` must never be reused.
    pub const fn accepted(serial: u64) -> Self {
        Self(serial.wrapping_mul(2) | 1)
    }

    pub(crate) const fn opened(serial: u64) -> Self {
        Self(serial.wrapping_mul(2))
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A stream event that the caller reports.
///
/// A stream is an authenticated, encrypted, ordered channel of frames. The caller completes the
/// cryptographic handshake before it reports a stream as open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamInput {
    /// A peer opened a stream to this node.
    Accepted {
        /// An id from [`StreamId::accepted`].
        stream: StreamId,
        /// The peer's address.
        from: SocketAddr,
    },
    /// A stream requested by [`Output::OpenStream`] is open.
    Connected {
        /// The id from the `OpenStream` output.
        stream: StreamId,
    },
    /// A complete frame arrived.
    Frame {
        /// The stream's id.
        stream: StreamId,
        /// Its bytes, decrypted.
        bytes: Vec<u8>,
    },
    /// The peer closed the stream, or it broke.
    Closed {
        /// The stream's id.
        stream: StreamId,
    },
    /// The dialled peer rejected all of this node's keys, so the stream did not open.
    KeyRefused {
        /// The stream's id.
        stream: StreamId,
    },
    /// The stream could not be opened.
    Failed {
        /// The stream's id.
        stream: StreamId,
        /// A human-readable reason.
        reason: String,
    },
}

/// A member's state, as seen by this node.
pub use weft_api::control::MemberState;

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its id.
    pub id: NodeId,
    /// The latest known run of the member's process.
    pub boot: Boot,
    /// Its label.
    pub name: String,
    /// Its advertised address.
    pub addr: SocketAddr,
    /// Its state.
    pub state: MemberState,
}

/// A membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberEvent {
    /// The node joined, returned or restarted.
    Up(Member),
    /// The node no longer responds.
    Failed(NodeId),
    /// The node left permanently.
    Left(NodeId),
    /// The node was forgotten.
    Forgotten(NodeId),
    /// The node changed its name or address.
    Renamed(Member),
}

/// The reason why a join failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum JoinRefusal {
    /// No seed could be reached.
    #[error("no seed answered: {0}")]
    Unreachable(String),
    /// This NodeId left the cluster: it must join as a new node.
    #[error("node {0} has left this cluster and cannot return under its old id")]
    Left(NodeId),
    /// This node id was removed with `weft forget`, so the host must join as a new node.
    #[error("node {0} was removed with `weft forget` and cannot return under its old id")]
    Forgotten(NodeId),
    /// The node at the join address belongs to another cluster.
    #[error("the node at the join address belongs to another cluster")]
    ForeignCluster,
    /// The node at the join address uses another protocol version.
    #[error(
        "the node at the join address uses protocol version {theirs}, but this node uses version \
         {ours}"
    )]
    Version {
        /// The seed's version.
        theirs: u8,
        /// The joining node's version.
        ours: u8,
    },
    /// The member list is full.
    #[error("the cluster has reached its limit of {0} nodes")]
    Full(u64),
    /// This node's disk was rolled back or cloned: peers know a later process start of this
    /// `NodeId`, or a different start with the same counter.
    #[error("peers have already seen start number {} of this node: its disk was rolled back or \
         cloned", .0.counter)]
    RolledBack(Boot),
    /// The node at the join address accepts none of the joining node's keys.
    #[error("the cluster does not accept this key: it was rotated out, or the token is wrong")]
    WrongKey,
}

/// Which of two nodes missed a key rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outdated {
    /// This node missed the rotation, or an eviction. Contains the peer that rejected its keys.
    This(NodeId),
    /// The given peer missed the rotation.
    Other(NodeId),
}

/// How this node detected that it must stop using its node id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RolledBackBy {
    /// A peer knows a process start of this `NodeId` that is not recorded on this disk.
    Boot(Boot),
    /// A peer has a record that this NodeId wrote, but that is missing from this disk.
    Record,
    /// This node id was removed with `weft forget`; the disk is intact.
    Forgotten,
}

/// The reason for the deadline of [`NetworkDb::poll_timeout`](crate::NetworkDb::poll_timeout).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The first readiness check after startup.
    Start,
    /// A probe, a suspicion or another timer of the membership protocol.
    Membership,
    /// A connection attempt to a join address or a failed peer is due.
    Join,
    /// This node's announcement that it is leaving is due for retransmission, or has timed out.
    Leave,
    /// A stream is due to be closed, because it is idle or its handshake has timed out.
    Streams,
    /// Dissemination or anti-entropy.
    Sync,
    /// A proposal's timeout or backoff.
    Proposals,
}

impl Reason {
    /// All reasons.
    pub const ALL: [Self; 7] = [
        Self::Start,
        Self::Membership,
        Self::Join,
        Self::Leave,
        Self::Streams,
        Self::Sync,
        Self::Proposals,
    ];
}

/// A limit that was reached. The excess was dropped or refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bound {
    /// [`Limits::members`](crate::Limits::members).
    Members,
    /// [`Limits::incoming_streams`](crate::Limits::incoming_streams).
    IncomingStreams,
    /// [`Limits::stream_queue_bytes`](crate::Limits::stream_queue_bytes).
    StreamQueue,
    /// [`Limits::frame_bytes`](crate::Limits::frame_bytes).
    Frame,
    /// A limit on table entries or cluster-wide records.
    Sync(sync::Bound),
}

/// An action for the caller to execute, or an event. An output has no effect by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Output {
    /// Commit this before executing any other output of the same batch.
    Persist(Write),
    /// Send a datagram.
    Datagram {
        /// The destination.
        to: SocketAddr,
        /// At most [`Limits::datagram_bytes`](crate::Limits::datagram_bytes).
        bytes: Vec<u8>,
    },
    /// Open a stream; answer with [`StreamInput::Connected`] or [`StreamInput::Failed`].
    OpenStream {
        /// The id of the new stream.
        stream: StreamId,
        /// The destination.
        to: SocketAddr,
    },
    /// Send a frame on an open stream.
    StreamFrame {
        /// The stream's id.
        stream: StreamId,
        /// At most [`Limits::frame_bytes`](crate::Limits::frame_bytes).
        bytes: Vec<u8>,
    },
    /// Flush the stream's queue, then close it. No further input about the stream is needed.
    CloseStream {
        /// The stream's id.
        stream: StreamId,
    },
    /// A member changed.
    Member(MemberEvent),
    /// A message from a component of another node's agent.
    App {
        /// Its sender.
        from: NodeId,
        /// Identifies the component.
        channel: u8,
        /// The payload.
        bytes: Vec<u8>,
    },
    /// An event for network drivers: the current value of a table key changed, or the node that
    /// wrote the value failed or returned.
    Table(TableEvent),
    /// A visible entry that matches a watch changed.
    Watch {
        /// The watch's id.
        id: WatchId,
        /// The change.
        event: TableEvent,
    },
    /// A cluster-wide record changed on this node.
    Record {
        /// Its kind.
        kind: RecordKind,
        /// Its subject.
        subject: Vec<u8>,
        /// The whole state.
        value: Vec<u8>,
    },
    /// A cluster-wide change that this node proposed has succeeded or failed.
    Proposal {
        /// The id that `define`, `undefine`, `forget` or `rotate_key` returned.
        id: ProposalId,
        /// The outcome.
        outcome: Outcome,
        /// Whether the proposal was sent to any peer.
        ///
        /// If so, the proposed network's VNIs must never be reused, even after a refusal. A peer
        /// that missed the withdrawal keeps the proposal until the peer reaches this node again,
        /// and creates the network if this node is removed with `weft forget` before that.
        asked: bool,
    },
    /// This node has learned of a new network, through its own proposal or by replication.
    Defined(Definition),
    /// This node has learned that a network is permanently deleted.
    Deleted(NetworkId),
    /// A problem that needs an operator's attention.
    Alarm(sync::Alarm),
    /// The requested join succeeded, and the member list has arrived.
    Joined,
    /// The requested join failed. It may be requested again.
    JoinFailed {
        /// The cause.
        reason: JoinRefusal,
    },
    /// This node is no longer a member: it has notified the reachable peers that it left the
    /// cluster, or it left before the last restart.
    LeftCluster,
    /// The cluster-wide records are synchronised with every live peer, so addresses may be
    /// allocated and transferred.
    Ready,
    /// The disk was rolled back or cloned, or this node was removed with `weft forget`. The node
    /// must stop and take a new node id.
    RolledBack {
        /// How this was detected.
        reason: RolledBackBy,
    },
    /// The key ring changed. Open new streams with these keys, and close streams that were opened
    /// with any other key.
    Keys(KeyRing),
    /// This node and a peer share no key, because one of the two was unreachable during key
    /// rotations. The outdated node must rejoin with a token:
    /// [`NetworkDb::readmit`](crate::NetworkDb::readmit).
    Outdated(Outdated),
    /// A limit was reached.
    Overflow(Bound),
}

/// Event counts since startup, by cause.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counters {
    /// Datagrams that were accepted.
    pub datagrams_in: u64,
    /// Datagrams that were sent.
    pub datagrams_out: u64,
    /// Bytes of datagrams that were sent.
    pub datagram_bytes_out: u64,
    /// Frames that were accepted.
    pub frames_in: u64,
    /// Frames that were sent.
    pub frames_out: u64,
    /// Bytes of frames that were sent.
    pub frame_bytes_out: u64,
    /// Datagrams and streams of another cluster.
    pub foreign_cluster: u64,
    /// Datagrams that failed authentication.
    pub bad_auth: u64,
    /// Datagrams that were replayed, or are older than the replay window.
    pub replayed: u64,
    /// Authentic datagrams from an unknown node, or from a different run of the sender's process
    /// than the one that this node knows.
    pub stale_boot: u64,
    /// Datagrams and frames that could not be decoded.
    pub undecodable: u64,
    /// Datagrams and frames above the size limit.
    pub too_large: u64,
    /// Datagrams of another protocol version.
    pub other_version: u64,
    /// Outgoing messages dropped because the peer's queue was full, or because the peer was
    /// unknown, unreachable or excluded by an eviction.
    pub dropped: u64,
    /// Joins refused.
    pub joins_refused: u64,
    /// Streams that could not be opened.
    pub streams_failed: u64,
    /// Messages ignored because their sender is being removed with `weft forget`, or is excluded by
    /// an eviction.
    pub from_named: u64,
}

/// The reason why the stored state could not be restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// A record of the store does not decode: the file is damaged or from a newer version.
    #[error("cannot decode a stored {what} record: damaged, or written by a newer version")]
    Undecodable {
        /// Which kind of record.
        what: &'static str,
    },
    /// A table log or cluster-wide record that is stored on disk cannot be decoded.
    #[error(transparent)]
    Sync(#[from] sync::RestoreError),
    /// A pending proposal that is stored on disk cannot be decoded.
    #[error("{0}")]
    Proposals(String),
}
