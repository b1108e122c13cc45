//! The messages of Docker's plugin protocol: JSON over HTTP, with one POST per call.
//!
//! The agent uses these types both to serve Docker Engine and to call third-party plugins. Field
//! names follow libnetwork's `drivers/remote/api` and `ipams/remote/api`. As in Go, a missing or
//! `null` field gets its zero value, and unknown fields are ignored. Ids are strings: 64
//! hexadecimal digits from an engine, or 25 letters and digits from a Swarm.
//!
//! ```
//! use weft_api::plugin::network::{JoinRequest, PATH};
//!
//! let body = r#"{"NetworkID":"a","EndpointID":"b","SandboxKey":"/run/c","Options":null}"#;
//! let join: JoinRequest = serde_json::from_str(body).unwrap();
//! assert_eq!((join.endpoint_id.as_str(), join.options.len()), ("b", 0));
//! assert_eq!(format!("{PATH}Join"), "/NetworkDriver.Join");
//! ```

pub mod ipam;
pub mod network;

use serde::{Deserialize, Deserializer, Serialize};

/// The media type of requests and responses.
pub const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";
/// The path of the call that returns a plugin's manifest. The request body is empty.
pub const ACTIVATE: &str = "/Plugin.Activate";

/// The interfaces that a plugin implements.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Manifest {
    /// [`NETWORK_PLUGIN_ENDPOINT_TYPE`](crate::driver::NETWORK_PLUGIN_ENDPOINT_TYPE),
    /// [`PLUGIN_ENDPOINT_TYPE`](crate::ipam::PLUGIN_ENDPOINT_TYPE) or others.
    #[serde(deserialize_with = "nullable")]
    pub implements: Vec<String>,
}

/// An empty response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Empty {}

/// Deserialises `null` as the default value. Go writes `null` for a nil map or slice.
pub fn nullable<'de, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: Deserialize<'de> + Default,
    D: Deserializer<'de>,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[cfg(test)]
mod tests;
