//! `/services`: virtual IP addresses that balance load across the containers that share a DNS name.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::control::ContainerResource;
use crate::id::NetworkId;

/// `POST /services`: creates a service, or returns an identical existing one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
}

/// Query of `GET /services`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServiceQuery {
    /// Filters by network. The default is all networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
}

/// A load-balanced service, created either through Weft or by Docker Swarm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceResource {
    /// The service's name.
    pub name: String,
    /// Name of its network.
    pub network: String,
    /// Id of its network.
    pub network_id: NetworkId,
    /// The service's virtual IP addresses, IPv4 first.
    pub addresses: Vec<IpAddr>,
    /// TCP port for health checks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The backends that receive connections. Known only if this node is attached to the network.
    pub containers: Vec<ContainerResource>,
}
