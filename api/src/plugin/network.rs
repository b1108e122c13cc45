//! Calls of a remote network driver (`POST /NetworkDriver.CALL`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::nullable;
use crate::discovery::NodeDiscoveryData;
use crate::driver::{IpamData, Options};

/// The path prefix of these calls.
pub const PATH: &str = "/NetworkDriver.";

/// An error response. Docker Engine shows `Err` to its user.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Failure {
    /// The error message; empty on success.
    pub err: String,
}

/// The response to `GetCapabilities`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Capabilities {
    /// The data scope: `local` or `global`.
    pub scope: String,
    /// The connectivity scope; empty means the same as `scope`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub connectivity_scope: String,
    /// Whether the driver supports `GwAllocCheck`, which Docker Engine 28 and later can call.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub gw_alloc_checker: bool,
}

/// `GwAllocCheck`: checks whether the network will need a gateway address.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GwAllocCheckRequest {
    /// The same options as in `CreateNetwork`.
    #[serde(deserialize_with = "nullable")]
    pub options: Options,
}

/// The response to `GwAllocCheck`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GwAllocCheckResponse {
    /// No IPv4 gateway is needed.
    #[serde(rename = "SkipIPv4")]
    pub skip_ipv4: bool,
    /// No IPv6 gateway is needed.
    #[serde(rename = "SkipIPv6")]
    pub skip_ipv6: bool,
}

/// `AllocateNetwork`, which is called only on a Swarm's leader.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AllocateNetworkRequest {
    /// The network's id, which is the same on all nodes.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// Driver options (`-o`), plus the options that an earlier `AllocateNetwork` response added.
    #[serde(rename = "Options", deserialize_with = "nullable")]
    pub options: BTreeMap<String, String>,
    /// IPv4 pools.
    #[serde(rename = "IPv4Data", deserialize_with = "nullable")]
    pub ipv4_data: Vec<IpamData>,
    /// IPv6 pools.
    #[serde(rename = "IPv6Data", deserialize_with = "nullable")]
    pub ipv6_data: Vec<IpamData>,
}

/// The response to `AllocateNetwork`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AllocateNetworkResponse {
    /// Options that are passed to `CreateNetwork` on each node.
    #[serde(deserialize_with = "nullable")]
    pub options: BTreeMap<String, String>,
}

/// The request of `FreeNetwork` and of `DeleteNetwork`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkRequest {
    /// The network's id.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
}

/// `CreateNetwork`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CreateNetworkRequest {
    /// The network's id.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// libnetwork's labels, including the driver options under `com.docker.network.generic`.
    #[serde(rename = "Options", deserialize_with = "nullable")]
    pub options: Options,
    /// IPv4 pools.
    #[serde(rename = "IPv4Data", deserialize_with = "nullable")]
    pub ipv4_data: Vec<IpamData>,
    /// IPv6 pools.
    #[serde(rename = "IPv6Data", deserialize_with = "nullable")]
    pub ipv6_data: Vec<IpamData>,
}

/// The request of `DeleteEndpoint`, `EndpointOperInfo`, `Leave` and `RevokeExternalConnectivity`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointRequest {
    /// The network's id.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The endpoint's id.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
}

/// The addresses of an endpoint's interface. An empty string means that the address is not
/// assigned.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointInterface {
    /// IPv4 address with the pool's prefix length.
    #[serde(rename = "Address", skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// IPv6 address with the pool's prefix length.
    #[serde(rename = "AddressIPv6", skip_serializing_if = "String::is_empty")]
    pub address_ipv6: String,
    /// MAC address, as six colon-separated octets.
    #[serde(rename = "MacAddress", skip_serializing_if = "String::is_empty")]
    pub mac_address: String,
}

/// `CreateEndpoint`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CreateEndpointRequest {
    /// The network's id.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The endpoint's id.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// The addresses that are already assigned.
    #[serde(rename = "Interface", deserialize_with = "nullable")]
    pub interface: EndpointInterface,
    /// libnetwork's labels and the endpoint's driver options.
    #[serde(rename = "Options", deserialize_with = "nullable")]
    pub options: Options,
}

/// The response to `CreateEndpoint`. It sets only the fields that the request left empty.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CreateEndpointResponse {
    /// The addresses that the driver assigned.
    #[serde(deserialize_with = "nullable")]
    pub interface: EndpointInterface,
}

/// The response to `EndpointOperInfo`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EndpointOperInfoResponse {
    /// Operational data, by label.
    #[serde(deserialize_with = "nullable")]
    pub value: Options,
}

/// The request of `Join` and of `ProgramExternalConnectivity`. The latter has no sandbox key.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinRequest {
    /// The network's id.
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    /// The endpoint's id.
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// Path of the sandbox's namespace, which may not exist yet.
    #[serde(rename = "SandboxKey", skip_serializing_if = "String::is_empty")]
    pub sandbox_key: String,
    /// Labels of the sandbox.
    #[serde(rename = "Options", deserialize_with = "nullable")]
    pub options: Options,
}

/// The names of the interface that Docker Engine moves into the sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InterfaceName {
    /// The interface's name on the host.
    pub src_name: String,
    /// The prefix of the interface's name in the sandbox; Docker Engine appends a number.
    pub dst_prefix: String,
}

/// A route of a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct StaticRoute {
    /// The destination prefix.
    pub destination: String,
    /// 0 for a route via `next_hop`, 1 for a directly connected route.
    pub route_type: i64,
    /// The next hop's address.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub next_hop: String,
}

/// The response to `Join`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinResponse {
    /// The interface to move.
    #[serde(deserialize_with = "nullable")]
    pub interface_name: Option<InterfaceName>,
    /// IPv4 default gateway. If empty, Docker Engine connects the container to external networks
    /// itself.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gateway: String,
    /// IPv6 default gateway.
    #[serde(rename = "GatewayIPv6", skip_serializing_if = "String::is_empty")]
    pub gateway_ipv6: String,
    /// Routes.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub static_routes: Vec<StaticRoute>,
    /// Whether Docker Engine must not add its own default gateway to the sandbox.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub disable_gateway_service: bool,
}

/// The request of `DiscoverNew` and of `DiscoverDelete`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiscoveryNotification {
    /// 1 for node discovery. Other types are not sent to remote drivers.
    pub discovery_type: i64,
    /// The node.
    #[serde(deserialize_with = "nullable")]
    pub discovery_data: NodeDiscoveryData,
}
