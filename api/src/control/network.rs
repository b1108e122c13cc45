//! `/networks`: the cluster's networks, as known to this node.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::control::{EncryptedTunnel, EndpointResource};
use crate::definition::Subnet;
use crate::id::{EndpointId, Mac, NetworkId, NodeId};

fn overlay() -> String {
    "overlay".to_owned()
}

fn weft() -> String {
    "weft".to_owned()
}

/// The query of list requests: libnetwork's `?name=` and `?partial-id=`. If both are given, both
/// must match. If neither is given, everything is listed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListFilter {
    /// Selects objects with exactly this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Selects objects whose id has this prefix.
    #[serde(default, rename = "partial-id", skip_serializing_if = "Option::is_none")]
    pub partial_id: Option<String>,
}

impl ListFilter {
    /// Returns whether an object with this id and name matches the filter.
    pub fn matches(&self, id: &str, name: &str) -> bool {
        self.name.as_deref().is_none_or(|wanted| wanted == name)
            && self.partial_id.as_deref().is_none_or(|prefix| id.starts_with(prefix))
    }
}

/// `POST /networks`: creates a network. If a network with the same name and settings exists, that
/// network is used instead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkCreate {
    /// The network's name: unique in the cluster, 1 to 128 bytes.
    pub name: String,
    /// Network driver; `overlay` by default.
    #[serde(default = "overlay", rename = "type")]
    pub driver: String,
    /// IPAM driver; `weft` by default.
    #[serde(default = "weft")]
    pub ipam: String,
    /// Explicit subnets. If empty, one IPv4 subnet is allocated from the default pool.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subnets: Vec<SubnetRequest>,
    /// Adds an IPv6 subnet from the default pool, unless `subnets` contains an IPv6 subnet.
    #[serde(default)]
    pub ipv6: bool,
    /// Disables egress from the network.
    #[serde(default)]
    pub internal: bool,
    /// Endpoint MTU in bytes; defaults to each host's uplink MTU minus the encapsulation overhead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// Driver options.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    /// Options of the IPAM driver; the built-in one takes none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ipam_options: BTreeMap<String, String>,
}

impl NetworkCreate {
    /// Creates a request for a network with this name and default settings.
    pub fn named(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            driver: overlay(),
            ipam: weft(),
            subnets: Vec::new(),
            ipv6: false,
            internal: false,
            mtu: None,
            options: BTreeMap::new(),
            ipam_options: BTreeMap::new(),
        }
    }
}

/// Query of `POST /networks`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkCreateQuery {
    /// Creates the network even if one of its subnets overlaps a network that is directly connected
    /// to a member's host.
    #[serde(default)]
    pub force: bool,
}

/// `GET /networks/{network}/overlaps`: an overlap between a host's route and a network's subnet.
/// The route takes precedence, so that host cannot reach endpoints in the overlapping range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkOverlap {
    /// The subnet.
    pub subnet: IpNetwork,
    /// The member's name.
    pub member: String,
    /// The destination of the member's overlapping route.
    pub route: IpNetwork,
    /// Whether `route` is a subnet that the host is directly connected to, or the address of one of
    /// the host's DNS servers. `false` for any other route, which goes through a gateway.
    pub on_link: bool,
}

/// A requested subnet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubnetRequest {
    /// The subnet's address range.
    pub pool: IpNetwork,
    /// The gateway; defaults to the first address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<IpAddr>,
    /// The range for dynamic allocation; defaults to the whole pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<IpNetwork>,
    /// Reserved addresses, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub auxiliary: BTreeMap<String, IpAddr>,
}

impl SubnetRequest {
    /// Creates a request for `pool` with default settings.
    pub const fn of(pool: IpNetwork) -> Self {
        Self { pool, gateway: None, range: None, auxiliary: BTreeMap::new() }
    }
}

/// A network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkResource {
    /// The network's name.
    pub name: String,
    /// The network's id.
    pub id: NetworkId,
    /// The network driver.
    #[serde(rename = "type")]
    pub driver: String,
    /// The IPAM driver.
    pub ipam: String,
    /// The network's subnets.
    pub subnets: Vec<Subnet>,
    /// Driver options, as given at creation.
    pub options: BTreeMap<String, String>,
    /// The requested MTU, in bytes.
    pub mtu: Option<u32>,
    /// Whether the network has no egress.
    pub internal: bool,
    /// The node that created the network.
    pub creator: NodeId,
    /// Whether the network is frozen, which means that only its current hosts can add endpoints.
    ///
    /// This happens when two networks with the same name or overlapping pools were created on
    /// different sides of a network partition. Once the partition heals, one takes precedence and
    /// the other is frozen.
    pub frozen: bool,
    /// The network's endpoints on this node.
    pub endpoints: Vec<EndpointResource>,
    /// Attached nodes and their endpoints; only set with `?verbose=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<NetworkDetail>,
}

/// The additional output of `inspect --verbose`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NetworkDetail {
    /// The nodes attached to the network.
    pub nodes: Vec<AttachedNode>,
    /// The network's endpoints on all nodes, from the overlay driver's replicated table of
    /// endpoints.
    pub peers: Vec<NetworkPeer>,
}

/// A node attached to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedNode {
    /// The node's id.
    pub id: NodeId,
    /// The node's name.
    pub name: String,
    /// The node's underlay address, if known.
    pub address: Option<IpAddr>,
    /// The encrypted tunnel to the node, if the network is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<EncryptedTunnel>,
}

/// An endpoint on any node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkPeer {
    /// The endpoint's id.
    pub endpoint: EndpointId,
    /// The endpoint's addresses.
    pub addresses: Vec<IpNetwork>,
    /// The endpoint's MAC address.
    pub mac: Option<Mac>,
    /// The VXLAN tunnel endpoint (VTEP) address of the endpoint's host.
    pub vtep: Option<IpAddr>,
    /// The node that owns the endpoint.
    pub node: NodeId,
}
