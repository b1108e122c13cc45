//! The outputs of a `Sync`, and the membership changes that it receives.

use weft_api::{Boot, NetworkId, NodeId, Write};

use super::message::Message;
use crate::facts::FactKind;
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
    /// The winning record for a key changed, or its owner failed or returned. For drivers.
    Table(TableEvent),
    /// A visible entry changed. For one watch.
    Watch {
        /// The watch's id.
        id: WatchId,
        /// The change.
        event: TableEvent,
    },
    /// A fact changed on this node.
    Fact {
        /// Its kind.
        kind: FactKind,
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
    /// Facts were synchronised with this peer, for the first time since both nodes last came up.
    #[deprecated(note = "ask `Sync::facts_synced`")]
    FactsSynced(NodeId),
    /// A problem that needs an operator's attention.
    Alarm(Alarm),
    /// A limit was reached. Anti-entropy or the caller repairs the loss.
    Overflow(Bound),
    /// A peer holds a record by this node that its own disk lacks: rolled back or cloned.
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
    /// Two different records have the same seq in a log, so two nodes write under one NodeId.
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
    /// Entries or bytes of a log.
    Log,
    /// Gaps above a log's head.
    Gaps,
    /// Known members.
    Owners,
    /// Bytes that wait to be pushed.
    PushQueue,
    /// Facts, or the size of one.
    Facts,
    /// Open watches.
    Watches,
}

/// Counts of refused or dropped items, by cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Records refused for their size or numbers.
    pub record_bound: u64,
    /// Records refused because a log is full.
    pub log_bound: u64,
    /// Records refused because a log has too many gaps.
    pub gap_bound: u64,
    /// Members refused because there are too many.
    pub owner_bound: u64,
    /// Pushes dropped because the queue was full.
    pub push_queue_bound: u64,
    /// Facts refused for size or number.
    pub fact_bound: u64,
    /// Watches refused.
    pub watch_bound: u64,
    /// Records of unknown owners, not stored.
    pub unknown_owner: u64,
    /// Records of members that left or were forgotten, refused.
    pub gone_owner: u64,
    /// Facts that are malformed or of an unknown kind.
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
    /// It is alive (again, or in a new boot).
    Up {
        /// Its boot.
        boot: Boot,
    },
    /// It failed; it may come back.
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
    /// A fact.
    #[error("fact {0} is malformed")]
    Fact(String),
}
