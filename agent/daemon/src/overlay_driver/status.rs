//! How the data path is, for whoever asks.

use std::collections::BTreeMap;
use std::time::Instant;

use weft_overlay::netlink::fast_path;
use weft_overlay::{Conflict, Kind};

/// How the data path is.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DataPathStatus {
    /// Repairs since the start, by kind: `fdb_missing` and the like.
    pub repairs: BTreeMap<String, u64>,
    /// When something was missing or wrong at last. Strays are what an earlier start left.
    pub repaired_at: Option<Instant>,
    /// Operations the kernel refused since the start.
    pub failed_operations: u64,
    /// The last refusal.
    pub last_failure: Option<String>,
    /// Announcements the kernel refused since the start.
    pub failed_announcements: u64,
    /// Announcements there was no room for since the start.
    pub dropped_announcements: u64,
    /// The last announcement's refusal.
    pub last_announcement_failure: Option<String>,
    /// Events the planner refused, by cause.
    pub refused: BTreeMap<String, u64>,
    /// Addresses and MACs that two endpoints claim.
    pub conflicts: Vec<Conflict>,
    /// How the shortcut is; nothing where there is none.
    pub shortcut: Option<fast_path::Status>,
    /// Why there is none, though it was asked for.
    pub shortcut_failure: Option<String>,
}

/// What drifted, as the counters of `weft status` have it.
pub(super) const fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Namespace => "namespace",
        Kind::Bridge => "bridge",
        Kind::Wireguard => "wireguard",
        Kind::Vxlan => "vxlan",
        Kind::Port => "port",
        Kind::Limits => "limits",
        Kind::Handed => "handed",
        Kind::WayOut => "wayout",
        Kind::Published => "published",
        Kind::Fdb => "fdb",
        Kind::Neighbour => "neighbour",
    }
}
