//! `/cluster/trace`: the path of a packet from one container to another, hop by hop.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::id::EndpointId;

/// `POST /cluster/trace`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TraceRequest {
    /// The source: a container's name or address, or an endpoint's id or id prefix.
    pub from: String,
    /// The destination: any form that `from` accepts, or an external address.
    pub to: String,
}

/// The source or destination of a trace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceEnd {
    /// The display name. For an external address, the address itself.
    pub name: String,
    /// The IP addresses of the trace's source or destination.
    pub addresses: Vec<IpAddr>,
    /// The host's name; `None` for an external address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Name of the network through which this source or destination is reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The endpoint's id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<EndpointId>,
}

/// The outcome of checking a hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HopState {
    /// No problem was found.
    Ok,
    /// Packets are dropped here, or the hop is misconfigured.
    Fault,
    /// The hop could not be checked.
    Unknown,
}
