//! Calls of a remote IPAM driver (`POST /IpamDriver.CALL`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::nullable;

/// The path prefix of these calls.
pub const PATH: &str = "/IpamDriver.";

/// An error response. The field is named `Error`, whereas network drivers use `Err`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Failure {
    /// The error message; empty on success.
    pub error: String,
}

/// The response to `GetCapabilities`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Capabilities {
    /// Address requests for endpoints must include the endpoint's MAC address.
    #[serde(rename = "RequiresMACAddress")]
    pub requires_mac_address: bool,
    /// When Docker Engine starts, it must repeat its requests for the pools and addresses in use.
    #[serde(rename = "RequiresRequestReplay")]
    pub requires_request_replay: bool,
}

/// The response to `GetDefaultAddressSpaces`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AddressSpaces {
    /// The address space for local-scope networks.
    pub local_default_address_space: String,
    /// The address space for global-scope networks.
    pub global_default_address_space: String,
}

/// `RequestPool`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RequestPoolRequest {
    /// The address space to allocate from.
    pub address_space: String,
    /// The pool; empty lets the driver choose.
    pub pool: String,
    /// The range for dynamic allocation; empty means the whole pool.
    pub sub_pool: String,
    /// The user's `--ipam-opt` options, and libnetwork's labels.
    #[serde(deserialize_with = "nullable")]
    pub options: BTreeMap<String, String>,
    /// Whether to allocate an IPv6 pool, if `pool` is empty.
    pub v6: bool,
}

/// The response to `RequestPool`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestPoolResponse {
    /// The pool's id, used in all later calls.
    #[serde(rename = "PoolID")]
    pub pool_id: String,
    /// The pool.
    #[serde(rename = "Pool")]
    pub pool: String,
    /// Addresses reserved with the pool, by label.
    #[serde(rename = "Data", deserialize_with = "nullable")]
    pub data: BTreeMap<String, String>,
}

/// `ReleasePool`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReleasePoolRequest {
    /// The pool's id.
    #[serde(rename = "PoolID")]
    pub pool_id: String,
}

/// `RequestAddress`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestAddressRequest {
    /// The pool's id.
    #[serde(rename = "PoolID")]
    pub pool_id: String,
    /// The address, without a prefix length; empty lets the driver choose.
    #[serde(rename = "Address")]
    pub address: String,
    /// Options, such as the address's purpose.
    #[serde(rename = "Options", deserialize_with = "nullable")]
    pub options: BTreeMap<String, String>,
}

/// The response to `RequestAddress`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RequestAddressResponse {
    /// The address, with the pool's prefix length.
    pub address: String,
    /// Additional metadata, by label.
    #[serde(deserialize_with = "nullable")]
    pub data: BTreeMap<String, String>,
}

/// `ReleaseAddress`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReleaseAddressRequest {
    /// The pool's id.
    #[serde(rename = "PoolID")]
    pub pool_id: String,
    /// The address, without a prefix length.
    #[serde(rename = "Address")]
    pub address: String,
}
