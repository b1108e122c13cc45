//! The outputs of a `Sync`, and the membership changes that it receives.

use weft_api::{Boot, NetworkId, NodeId, Write};

use super::message::Message;
use crate::records::RecordKind;
use crate::table::TableEvent;
use crate::watch::WatchId;

/// An action for the caller to execute, or an event.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub enum Output {
    /// Send one message to one or several nodes: encode it once.
    Send {
        /// The receivers; never empty, never this node.
        to: Vec<NodeId>,
        /// The message.
        message: Message,
        /// The transport.
        carrier: Carrier,
    },
    /// Make a change durable before executing later outputs.
    Persist(Write),
    /// An event for network drivers: the winning record for a key changed, or the node that wrote
    /// the record failed or returned.
    Table(TableEvent),
    /// An event for one watch: a visible entry that matches the watch changed.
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
        state: Vec<u8>,
    },
    /// A record from an unknown owner arrived. Request the member record of `node` from `from`.
    PullMember {
        /// The unknown member.
        node: NodeId,
        /// The peer that sent the record.
        from: NodeId,
    },
    /// A problem that needs an operator's attention.
    Alarm(Alarm),
    /// A limit was reached, and the excess was dropped or refused. Anti-entropy or the caller must
    /// deliver it again.
    Overflow(Bound),
    /// A peer has a record that this node wrote, but that this node's disk lacks. The disk was
    /// rolled back or cloned.
    OwnRecordUnknown,
}

/// The transport for a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    /// In a datagram; it may be lost.
    Datagram,
    /// On the stream to the peer, in order.
    Stream,
}

/// A problem that needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Alarm {
    /// Two different records in a log have the same sequence number, so two nodes write under one
    /// `NodeId`.
    DuplicateIdentity {
        /// The log's owner.
        owner: NodeId,
        /// The network; zero for attachments.
        network: NetworkId,
        /// The duplicated sequence number.
        seq: u64,
    },
}

/// Identifies a limit in `Limits`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bound {
    /// Size of a record's table name, key or value.
    Record,
    /// The limit on the number of entries in a log, or on their total size.
    Log,
    /// The number of gaps in the sequence numbers received of one log.
    Gaps,
    /// Known members.
    Owners,
    /// The limit on the bytes of changes that wait to be sent to peers.
    PushQueue,
    /// The limit on the number of cluster-wide records, or on the size of one record.
    ClusterRecords,
    /// Open watches.
    Watches,
}

/// Counts of refused or dropped items, by cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Records refused because they are too large, or their sequence number or Lamport time is out
    /// of range.
    pub record_bound: u64,
    /// Records refused because a log is full.
    pub log_bound: u64,
    /// Records refused because a log has too many gaps.
    pub gap_bound: u64,
    /// Members refused because there are too many.
    pub owner_bound: u64,
    /// Pushes dropped because the queue was full.
    pub push_queue_bound: u64,
    /// Cluster-wide records refused because one was too large, or there were too many.
    pub fact_bound: u64,
    /// Watches refused.
    pub watch_bound: u64,
    /// Records that were not stored because the node that wrote them is unknown.
    pub unknown_owner: u64,
    /// Records refused because the node that wrote them has left or was removed from the cluster.
    pub gone_owner: u64,
    /// Cluster-wide records that are malformed or of an unknown kind.
    pub malformed_fact: u64,
    /// Messages that no correct peer sends.
    pub malformed_message: u64,
    /// Records that arrived and were known already.
    pub stale_record: u64,
    /// Records that arrived, known or new, pushed or pulled.
    pub records_in: u64,
}

/// A membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberChange {
    /// The node is alive: it joined, returned or restarted.
    Up {
        /// Identifies the current run of the node's process.
        boot: Boot,
    },
    /// The node failed; it may come back.
    Failed,
    /// It left permanently.
    Left,
    /// It was forgotten.
    Forgotten,
}

/// Why `handle_timeout` is to be called.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The batching delay has ended.
    Flush,
    /// Announced records did not arrive.
    Pull,
    /// Acknowledgements of this node's records are due to be requested.
    Confirm,
    /// A round of anti-entropy.
    Round,
    /// A failed member's entries are to be hidden.
    Hide,
    /// Tombstones are due for garbage collection.
    Collect,
}

/// The stored state cannot be decoded; nothing was started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// A record of a log.
    #[error("log record {0} is malformed")]
    Log(String),
    /// A cluster-wide record.
    #[error("cluster-wide record {0} is malformed")]
    Record(String),
}
