//! Container traffic between hosts.

use serde::{Deserialize, Serialize};

/// Container traffic between hosts, measured for one second starting when the request arrives.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TrafficReport {
    /// One flow per pair of hosts, the busiest first.
    pub flows: Vec<TrafficFlow>,
    /// The members that did not report how much traffic their hosts received. Traffic sent to these
    /// members is therefore missing from `flows`.
    pub untold: Vec<String>,
}

/// The traffic from one host's containers to another host's containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficFlow {
    /// The member whose containers send.
    pub from: String,
    /// The member whose containers receive.
    pub to: String,
    /// The rate in bytes per second.
    pub bytes_per_second: u64,
}
