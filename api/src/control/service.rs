//! `/services`: virtual IP addresses that balance load across the containers that share a DNS name.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::access::Publication;

/// `POST /services`: creates a service, or returns an identical existing one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceCreate {
    /// The DNS name that the backend containers share in the network.
    pub name: String,
    /// The network, by name, id or id prefix.
    pub network: String,
    /// TCP port for health checks. Without a port, containers are not checked and all of them
    /// receive connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Fixed virtual IPs, at most one per address family.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// Replaces the service's published ports. `None` leaves them unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<Publication>,
    /// Keeps the service on the first host that runs it (ADR 94).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub single: bool,
}

/// Query of `GET /cluster/services`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceQuery {
    /// Filters by network. The default is all networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
}
