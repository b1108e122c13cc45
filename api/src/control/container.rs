//! `/containers`: the containers attached to networks, on all hosts.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::id::{EndpointId, NetworkId, NodeId};

/// A container attached to a network, on any host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerResource {
    /// The display name: the first of `names`, or a prefix of the endpoint id if the container's
    /// host publishes no name.
    pub name: String,
    /// The container's DNS names. Each resolves both as `NAME` and as `NAME.NETWORK`.
    pub names: Vec<String>,
    /// Name of the network.
    pub network: String,
    /// Id of the network.
    pub network_id: NetworkId,
    /// The container's endpoint in the network.
    pub endpoint: EndpointId,
    /// Name of the member whose host runs the container.
    pub host: String,
    /// Id of the member whose host runs the container.
    pub node: NodeId,
    /// The container's addresses in the network, IPv4 first.
    pub addresses: Vec<IpAddr>,
    /// When the container was attached, in seconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_s: Option<u64>,
    /// Addresses of the services for which the container is a backend.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub serves: Vec<IpAddr>,
}

/// Query of `GET /containers`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerQuery {
    /// Filters by network. The default is all networks that this node is attached to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Filters by DNS name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}
