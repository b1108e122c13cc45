//! Status reporting for the data path.

use std::collections::BTreeMap;
use std::time::Instant;

use weft_datapath::programs::fast_path;
use weft_planner::{Conflict, Kind};

/// The data path's status.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DataPathStatus {
    /// Repairs since startup, by kind, such as `fdb_missing`.
    pub repairs: BTreeMap<String, u64>,
    /// When a missing or wrong kernel object was last repaired. The removal of objects left over
    /// from before the agent's restart does not count.
    pub repaired_at: Option<Instant>,
    /// Kernel operations that failed since startup.
    pub failed_operations: u64,
    /// The last kernel error.
    pub last_failure: Option<String>,
    /// Announcements that failed since startup.
    pub failed_announcements: u64,
    /// Address announcements (ARP or neighbour advertisements) that were dropped since startup
    /// because their queue was full.
    pub dropped_announcements: u64,
    /// The last announcement error.
    pub last_announcement_failure: Option<String>,
    /// Counts, by cause, of the updates that the data path rejected, such as malformed records of
    /// remote endpoints.
    pub refused: BTreeMap<String, u64>,
    /// IP and MAC addresses that are assigned to more than one endpoint.
    pub conflicts: Vec<Conflict>,
    /// The eBPF fast path's status; `None` if it is not active.
    pub shortcut: Option<fast_path::Status>,
    /// Why the fast path is not active although it is enabled.
    pub shortcut_failure: Option<String>,
}

/// Returns two names for a kind of repaired kernel object: the name in the counters of
/// `weft status`, and the name in event texts.
pub(super) const fn kind_names(kind: Kind) -> (&'static str, &'static str) {
    match kind {
        Kind::Namespace => ("namespace", "network namespaces"),
        Kind::Bridge => ("bridge", "bridges"),
        Kind::Wireguard => ("wireguard", "WireGuard settings"),
        Kind::Vxlan => ("vxlan", "VXLAN devices"),
        Kind::Port => ("port", "container links"),
        Kind::Limits => ("limits", "bandwidth limits"),
        Kind::Handed => ("handed", "links of Docker containers"),
        Kind::WayOut => ("wayout", "egress routes and rules"),
        Kind::Published => ("published", "published ports"),
        Kind::Fdb => ("fdb", "FDB entries"),
        Kind::Neighbour => ("neighbour", "neighbour entries"),
    }
}
