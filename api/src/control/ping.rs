//! `/members/{member}/ping`: sends one packet through the tunnel to a member and back.

use serde::{Deserialize, Serialize};

use crate::id::NodeId;

/// `POST /members/{member}/ping`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PingRequest {
    /// Packet size in bytes, as a container would send it; defaults to the maximum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<u32>,
    /// If there is no reply, sends further probes to diagnose the cause. This takes a few seconds.
    #[serde(default)]
    pub explain: bool,
}

/// The result of a ping.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PingResource {
    /// The member's node id.
    pub node: NodeId,
    /// The member's name.
    pub name: String,
    /// The member's tunnel endpoint: its address, and the UDP port that this node sends to.
    pub address: std::net::SocketAddr,
    /// Packet size in bytes.
    pub size: u32,
    /// Round-trip time in microseconds; `None` if there was no reply.
    pub time_us: Option<u64>,
    /// Why there was no reply, if `explain` was set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The suggested fix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}
