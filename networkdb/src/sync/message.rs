//! Messages that replicate tables and cluster-wide records.

use serde::{Deserialize, Serialize};
use weft_api::{NetworkId, NodeId};

use crate::records::RecordKind;
use crate::table::log::Extent;
use crate::table::record::Record;

/// A message that replicates tables or cluster-wide records between two nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// New records.
    Push {
        /// The network; zero for attachments.
        network: NetworkId,
        /// Whether the receiver relays the records that are new to it.
        relay: Relay,
        /// The records, grouped by owner.
        logs: Vec<Pushed>,
    },
    /// New records.
    PushRecords {
        /// Whether the receiver relays the cluster-wide records that are new to it.
        relay: Relay,
        /// The cluster-wide records, or the parts of them that are new.
        records: Vec<WireRecord>,
    },
    /// An anti-entropy check: one hash of the cluster-wide records and of all table logs that both
    /// nodes replicate. The receiver replies if its own hash differs, or if `wish` requests a
    /// reply.
    Check {
        /// One hash of all state that both nodes replicate: the hash of the cluster-wide records
        /// plus the hash of each network that both nodes are attached to.
        hash: u64,
        /// Whether the receiver also replies when the hashes match.
        wish: ReplyMode,
    },
    /// The reply to a `Check` whose hash matched: both nodes have the same state.
    Same,
    /// The reply to a `Check` whose hash differed. It has separate hashes for the cluster-wide
    /// records and for each network, to locate the difference.
    Hashes {
        /// Root hash of the records.
        records: u64,
        /// The hash of each network that both nodes replicate.
        networks: Vec<(NetworkId, u64)>,
    },
    /// The sequence numbers that the sender has received of each log of one network.
    ///
    /// The receiver replies with the records that the sender lacks ([`Message::Deltas`]), and with
    /// a [`Message::Pull`] for the records that the receiver lacks.
    Heads {
        /// The network; zero for attachments.
        network: NetworkId,
        /// Each log's owner and received sequence numbers, sorted by owner.
        extents: Vec<(NodeId, Extent)>,
    },
    /// The latest sequence numbers (heads) of logs that have grown. A receiver that lacks the
    /// records requests them.
    Announce {
        /// The network; zero for attachments.
        network: NetworkId,
        /// Each log's owner, and the sequence number up to which the sender has the log.
        heads: Vec<(NodeId, u64)>,
        /// Whether a receiver that has the records replies with [`Message::Held`].
        wish: ReplyMode,
    },
    /// Acknowledges an `Announce`: the sender already has the announced records.
    Held {
        /// The network.
        network: NetworkId,
        /// Each log's owner, and the announced sequence number that is acknowledged.
        heads: Vec<(NodeId, u64)>,
    },
    /// Requests the parts of these logs that the sender lacks.
    Pull {
        /// The network; zero for attachments.
        network: NetworkId,
        /// For each log, the sequence numbers that the sender has already received.
        extents: Vec<(NodeId, Extent)>,
    },
    /// Parts of logs. Each part has all current records in an interval of sequence numbers.
    Deltas {
        /// The network; zero for attachments.
        network: NetworkId,
        /// The parts, in the order in which to apply them.
        deltas: Vec<Delta>,
        /// Whether the reply was truncated, so that the receiver must ask again.
        rest: Rest,
    },
    /// The hash of each bucket of the sender's cluster-wide records.
    RecordBuckets {
        /// One hash for each bucket.
        buckets: Vec<u64>,
    },
    /// The hash of each cluster-wide record in the hash buckets that differ between the two nodes.
    RecordDigest {
        /// The buckets, ascending.
        buckets: Vec<u8>,
        /// (hash of the key, hash of the state), ascending.
        items: Vec<(u64, u64)>,
    },
    /// Cluster-wide records that the receiver lacks, or for which it has a different value.
    Records {
        /// Whole states.
        records: Vec<WireRecord>,
        /// Whether more cluster-wide records follow, or remain to be compared.
        rest: Rest,
        /// The key hashes of the cluster-wide records that the sender requests.
        pull: Vec<u64>,
    },
}

/// Whether and how a receiver relays a push.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relay {
    /// Relay the items that are new to the receiver.
    New,
    /// Do not relay.
    Never,
    /// For large groups: relay new items, and also forward all items, new or not, to the nodes that
    /// follow the receiver in id order (its arc).
    ///
    /// The receiver divides that arc into parts, and sends to the first node of each part.
    Arc {
        /// The last node to forward to, in id order. The order wraps around after the highest id.
        until: NodeId,
    },
}

/// When the receiver of a check or an announcement must reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplyMode {
    /// Reply only if the state differs.
    Difference,
    /// The receiver replies even if its replicated state matches the sender's.
    Word,
}

/// Whether a reply is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rest {
    /// Nothing follows.
    Nothing,
    /// The reply is incomplete: more items follow, or the receiver must request them.
    More,
}

/// New records of one owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pushed {
    /// The log's owner.
    pub owner: NodeId,
    /// The records, in any order.
    pub records: Vec<Record>,
}

/// All current records of a log whose sequence numbers are in the interval (`from`, `to`]. Records
/// that the delta omits have been superseded in the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delta {
    /// The log's owner.
    pub owner: NodeId,
    /// The sequence number up to which the sender has received the log without gaps.
    pub head: u64,
    /// The highest sequence number whose tombstone the sender may have garbage collected.
    pub floor: u64,
    /// The start of the interval, exclusive.
    pub from: u64,
    /// The end of the interval, inclusive.
    pub to: u64,
    /// How to interpret omitted records.
    pub kind: DeltaKind,
    /// The records whose seq is in the interval, ascending.
    pub records: Vec<Record>,
}

/// How to interpret records that a delta omits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeltaKind {
    /// If the delta omits a sequence number of its interval, that record was replaced by a newer
    /// record, which is in this delta or a later one.
    Since,
    /// An omitted record no longer exists at the sender, so the receiver drops it. This kind is
    /// used when the sender has dropped tombstones that the receiver lacks. The whole log is then
    /// sent as a series of deltas that starts at sequence number zero.
    Map,
}

/// A cluster-wide record, or a part of one, as it is sent to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireRecord {
    /// The record's kind.
    pub kind: RecordKind,
    /// Its subject.
    pub subject: Vec<u8>,
    /// Its state.
    pub state: Vec<u8>,
}
