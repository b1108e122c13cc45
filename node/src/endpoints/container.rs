//! The additional data of a CNI container's endpoint.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::control::AttachmentKey;

/// The number of characters of the container id in an endpoint's name. Runtimes display short ids
/// of the same length.
const ID_CHARS: usize = 12;

/// The CNI container that an endpoint was created for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    /// The key by which the CNI runtime identifies this container's attachment to the network.
    pub key: AttachmentKey,
    /// The CNI configuration that created the endpoint.
    #[serde(default)]
    pub configuration: String,
    /// The explicitly requested addresses. Only release 0.1.0 reads them, to keep them reserved
    /// after the container exits.
    #[serde(default)]
    pub named: Vec<IpAddr>,
    /// The runtime's names for the container.
    #[serde(default)]
    pub names: Vec<String>,
}

impl Container {
    /// Returns a display name for the endpoint. The name is not necessarily unique: another
    /// container's endpoint may already have it.
    pub fn name(&self) -> String {
        format!("{}-{}", self.short_id(), self.key.ifname)
    }

    /// Returns the short id that runtimes display.
    pub fn short_id(&self) -> String {
        self.key.container_id.chars().take(ID_CHARS).collect()
    }
}
