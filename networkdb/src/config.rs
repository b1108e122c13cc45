//! Configuration of a [`NetworkDb`](crate::NetworkDb).

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use weft_api::{Boot, ClusterId, NodeId};

use crate::keys::KeyRing;
use crate::records::{Join, RecordKind};
use crate::sync;

/// The settings that a database is created with.
pub struct Config {
    /// The cluster's id, which every datagram carries unencrypted.
    pub cluster: ClusterId,
    /// This node.
    pub node: NodeId,
    /// Identifies this run of the process. The caller must fsync it before executing the first
    /// output.
    pub boot: Boot,
    /// The node's label; at most 128 bytes.
    pub name: String,
    /// The address at which peers reach this node, for datagrams and streams.
    pub advertise: SocketAddr,
    /// The key to start with: the cluster's original key, a join token's key, or the last primary
    /// key. Keys from rotations are restored from the stored records.
    pub keys: KeyRing,
    /// Seeds all random choices, so behaviour is deterministic. It must be fresh entropy at each
    /// start, because nonces are derived from it.
    pub seed: [u8; 32],
    /// Merge functions for the kinds of cluster-wide records that other crates define. Those for
    /// network definitions, network deletions and node removals are built in.
    pub joins: BTreeMap<RecordKind, Box<dyn Join>>,
    /// Limits of queues, tables and packets.
    pub limits: Limits,
    /// Intervals and timeouts.
    pub timing: Timing,
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("cluster", &self.cluster)
            .field("node", &self.node)
            .field("boot", &self.boot)
            .field("name", &self.name)
            .field("advertise", &self.advertise)
            .finish_non_exhaustive()
    }
}

/// Limits. Anything that exceeds one is refused or dropped, counted, and reported as
/// [`Output::Overflow`](crate::Output::Overflow).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of a datagram on the wire, envelope included; 1400.
    pub datagram_bytes: usize,
    /// Bytes of a stream frame; 1 MiB.
    pub frame_bytes: usize,
    /// Maximum number of live and failed nodes; 4096.
    ///
    /// The same limit applies separately to removed nodes whose name and address are kept. The ids
    /// of all removed nodes are kept.
    pub members: usize,
    /// Open streams above which an incoming stream is refused; 1024.
    pub incoming_streams: usize,
    /// Bytes queued for one peer while its stream opens; 8 MiB.
    pub stream_queue_bytes: usize,
    /// Limits of tables and records.
    pub sync: sync::Limits,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            datagram_bytes: 1400,
            frame_bytes: 1 << 20,
            members: 4096,
            incoming_streams: 1024,
            stream_queue_bytes: 8 << 20,
            sync: sync::Limits::default(),
        }
    }
}

/// Intervals and timeouts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timing {
    /// Interval between probes of a random peer; 1 s.
    pub probe_period: Duration,
    /// Timeout for a direct reply, after which other peers are asked to probe; 500 ms.
    pub probe_rtt: Duration,
    /// Time that a node suspected of failure has to refute the suspicion; 3.5 s. The time is longer
    /// in clusters of more than 10 nodes.
    pub suspicion: Duration,
    /// Initial backoff between connection attempts to an unreachable peer; 500 ms.
    pub greet_first: Duration,
    /// Maximum backoff between connection attempts to an unreachable peer; 4 s.
    pub greet_longest: Duration,
    /// Timeout for opening a stream and exchanging hellos; 10 s.
    pub stream_patience: Duration,
    /// Idle time after which a cached stream is closed; 30 s.
    pub stream_idle: Duration,
    /// How long a departing node waits for its peers' acknowledgements; 3 s.
    pub leave_patience: Duration,
    /// Time after which a proposed cluster-wide change is withdrawn if the peers have not accepted
    /// it; 5 s.
    pub proposal_timeout: Duration,
    /// Minimum time between key rotations; 2 s. It must exceed the longest time for which a message
    /// encrypted with the previous key can be in flight.
    pub key_rest: Duration,
    /// Timing of dissemination and anti-entropy.
    pub sync: sync::Timing,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            probe_period: Duration::from_secs(1),
            probe_rtt: Duration::from_millis(500),
            suspicion: Duration::from_millis(3500),
            greet_first: Duration::from_millis(500),
            greet_longest: Duration::from_secs(4),
            stream_patience: Duration::from_secs(10),
            stream_idle: Duration::from_secs(30),
            leave_patience: Duration::from_secs(3),
            proposal_timeout: Duration::from_secs(5),
            key_rest: Duration::from_secs(2),
            sync: sync::Timing::default(),
        }
    }
}
