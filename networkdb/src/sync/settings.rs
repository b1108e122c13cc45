//! Configuration: random seed, merge functions, limits and timing.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use weft_api::NodeId;

use crate::records::{Join, RecordKind};

/// The configuration of a [`super::Sync`].
pub struct SyncConfig {
    /// This node.
    pub node: NodeId,
    /// Seeds the choice of peers.
    pub seed: [u8; 32],
    /// Size limits.
    pub limits: Limits,
    /// Intervals and timeouts.
    pub timing: Timing,
    /// The merge function for each kind of cluster-wide record. Records of other kinds are refused.
    pub joins: BTreeMap<RecordKind, Box<dyn Join>>,
}

impl fmt::Debug for SyncConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SyncConfig").field("node", &self.node).finish_non_exhaustive()
    }
}

/// Size limits. They must be equal on all nodes, so that every node can store anything that another
/// node accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of a table's name, in bytes. Default 64.
    pub table_name_bytes: usize,
    /// Maximum size of a table key, in bytes. Default 256.
    pub key_bytes: usize,
    /// Maximum size of a table entry's value, in bytes. Default 32 KiB.
    pub value_bytes: usize,
    /// Maximum number of undeleted entries that one node may write in one network. Default 65,536.
    pub entries_per_log: usize,
    /// Maximum bytes of keys and values that one node may write in one network. Default 16 MiB.
    pub bytes_per_log: usize,
    /// Maximum number of tombstones (deletion markers) per log. Beyond it, the oldest are garbage
    /// collected early. Default 4,096.
    pub tombstones_per_log: usize,
    /// Gaps in the received sequence numbers of one log. Records that would open more gaps are
    /// dropped. Default 256.
    pub gaps_per_log: usize,
    /// Maximum number of networks that this node can be attached to at once. Default 1,024.
    pub networks: usize,
    /// Maximum number of known nodes, excluding removed ones. Default 4,096.
    pub owners: usize,
    /// Maximum bytes of changes that wait to be sent to peers. Anti-entropy delivers any excess.
    /// Default 4 MiB.
    pub push_queue_bytes: usize,
    /// Payload of a message in a datagram, in bytes. Default 1,100.
    pub datagram_bytes: usize,
    /// Payload of a message on a stream, in bytes. Default 256 KiB.
    pub stream_bytes: usize,
    /// A batch of changes larger than this many bytes is sent on a stream instead of in datagrams.
    /// Default 16 KiB.
    pub burst_bytes: usize,
    /// Bytes of one reply to a pull; the rest is requested again. Default 2 MiB.
    pub answer_bytes: usize,
    /// Maximum number of stored cluster-wide records. Keys, deletions and the removals of nodes are
    /// stored even above it. Default 49,152.
    pub cluster_records: usize,
    /// Maximum size of a cluster-wide record's key, in bytes. Default 256.
    pub subject_bytes: usize,
    /// Maximum size of a cluster-wide record's value, in bytes. Default 512 KiB.
    pub cluster_record_bytes: usize,
    /// Open watches. Further watches receive no events. Default 1,024.
    pub watches: usize,
    /// Maximum number of attached peers that an owner pushes to directly. Default 32.
    pub push_to_all: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            table_name_bytes: 64,
            key_bytes: 256,
            value_bytes: 32 << 10,
            entries_per_log: 65_536,
            bytes_per_log: 16 << 20,
            tombstones_per_log: 4_096,
            gaps_per_log: 256,
            networks: 1_024,
            owners: 4_096,
            push_queue_bytes: 4 << 20,
            datagram_bytes: 1_100,
            stream_bytes: 256 << 10,
            burst_bytes: 16 << 10,
            answer_bytes: 2 << 20,
            cluster_records: 49_152,
            subject_bytes: 256,
            cluster_record_bytes: 512 << 10,
            watches: 1_024,
            push_to_all: 32,
        }
    }
}

/// Intervals and timeouts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timing {
    /// How long table records are batched after a send. Cluster-wide records always wait this long.
    /// Default 2 ms.
    pub coalesce: Duration,
    /// Interval between anti-entropy rounds, with 10% jitter. Default 1 s.
    pub round: Duration,
    /// Maximum delay from a change to the next anti-entropy round. Default 300 ms.
    pub soon: Duration,
    /// How long to wait for announced records before requesting them. Default 15 ms.
    pub pull_after: Duration,
    /// Initial interval between pulls of announced records; it doubles. Default 150 ms.
    pub pull_again: Duration,
    /// Delay after a push until the owner requests acknowledgements. Default 100 ms.
    pub confirm: Duration,
    /// Timeout for comparing state with one peer, after which another peer is asked. It is shorter
    /// than `soon`, the delay until the next anti-entropy round, so that a lost reply delays the
    /// repair by only one round. Default 250 ms.
    pub exchange: Duration,
    /// How long after a member failed its entries are hidden. Default 5 s.
    pub hide_after: Duration,
    /// How long tombstones are kept. Default 10 min.
    pub keep_tombstones: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            coalesce: Duration::from_millis(2),
            round: Duration::from_secs(1),
            soon: Duration::from_millis(300),
            pull_after: Duration::from_millis(15),
            pull_again: Duration::from_millis(150),
            confirm: Duration::from_millis(100),
            exchange: Duration::from_millis(250),
            hide_after: Duration::from_secs(5),
            keep_tombstones: Duration::from_secs(600),
        }
    }
}
