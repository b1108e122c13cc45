//! Cluster events that drivers subscribe to (libnetwork's `discoverapi`).

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use crate::driver::DriverError;

/// Receives events about nodes joining and leaving, and about the keys that encrypt container
/// traffic (data path keys).
#[async_trait]
pub trait Discover: Send + Sync {
    /// Handles an addition, for example a node that joined.
    ///
    /// # Errors
    /// Driver-specific. The event is not redelivered.
    async fn discover_new(&self, event: &Discovery) -> Result<(), DriverError>;

    /// Handles a removal, for example a node that left.
    ///
    /// # Errors
    /// Driver-specific. The event is not redelivered.
    async fn discover_delete(&self, event: &Discovery) -> Result<(), DriverError>;
}

/// The type of a discovery event. The numbers are the plugin protocol's, and start at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum DiscoveryType {
    /// A node joined or left.
    NodeDiscovery = 1,
    /// The initial keys for encrypting container traffic.
    EncryptionKeysConfig = 2,
    /// An update of the keys for encrypting container traffic.
    EncryptionKeysUpdate = 3,
}

impl DiscoveryType {
    /// Returns the number used in the plugin protocol.
    pub const fn number(self) -> u8 {
        self as u8
    }
}

/// A discovery event with its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Discovery {
    /// A node joined or left.
    Node(NodeDiscoveryData),
    /// The initial keys for encrypting container traffic.
    EncryptionKeysConfig(EncryptionKeys),
    /// An update of the keys for encrypting container traffic.
    EncryptionKeysUpdate(EncryptionKeysUpdate),
}

impl Discovery {
    /// Returns the event's type.
    pub const fn discovery_type(&self) -> DiscoveryType {
        match self {
            Self::Node(_) => DiscoveryType::NodeDiscovery,
            Self::EncryptionKeysConfig(_) => DiscoveryType::EncryptionKeysConfig,
            Self::EncryptionKeysUpdate(_) => DiscoveryType::EncryptionKeysUpdate,
        }
    }
}

/// A node, in the plugin protocol's JSON format.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeDiscoveryData {
    /// The node's advertised address.
    pub address: String,
    /// The node's listen address.
    pub bind_address: String,
    /// Whether the described node is the node that receives the event.
    #[serde(rename = "Self")]
    pub is_self: bool,
}

/// Keys for encrypting container traffic, each with a numeric tag that identifies it (libnetwork's
/// `DriverEncryptionConfig`).
#[derive(Clone, PartialEq, Eq, Default)]
pub struct EncryptionKeys {
    /// The keys, the primary one first.
    pub keys: Vec<Vec<u8>>,
    /// One tag per key, in the same order.
    pub tags: Vec<u64>,
}

/// A change of the keys for encrypting container traffic (libnetwork's `DriverEncryptionUpdate`).
#[derive(Clone, PartialEq, Eq, Default)]
pub struct EncryptionKeysUpdate {
    /// A key to add, with its tag.
    pub key: Option<(Vec<u8>, u64)>,
    /// The key to encrypt with from now on, with its tag.
    pub primary: Option<(Vec<u8>, u64)>,
    /// The key to remove, with its tag.
    pub prune: Option<(Vec<u8>, u64)>,
}

// `Debug` prints only the tags, so that keys are never logged.
impl std::fmt::Debug for EncryptionKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EncryptionKeys").field("tags", &self.tags).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for EncryptionKeysUpdate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let tag = |key: &Option<(Vec<u8>, u64)>| key.as_ref().map(|(_, tag)| *tag);
        f.debug_struct("EncryptionKeysUpdate")
            .field("key", &tag(&self.key))
            .field("primary", &tag(&self.primary))
            .field("prune", &tag(&self.prune))
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_json_matches_the_plugin_protocol() {
        let json = r#"{"Address":"192.0.2.1","BindAddress":"192.0.2.2","Self":true}"#;
        let node: NodeDiscoveryData = serde_json::from_str(json).unwrap();
        assert!(node.is_self);
        assert_eq!(serde_json::to_string(&node).unwrap(), json);
    }

    #[test]
    fn events_have_protocol_numbers() {
        let numbers = [
            Discovery::Node(NodeDiscoveryData::default()),
            Discovery::EncryptionKeysConfig(EncryptionKeys::default()),
            Discovery::EncryptionKeysUpdate(EncryptionKeysUpdate::default()),
        ]
        .map(|event| event.discovery_type().number());
        assert_eq!(numbers, [1, 2, 3]);
    }

    #[test]
    fn keys_are_redacted_in_debug() {
        let keys = EncryptionKeys { keys: vec![vec![200; 4]], tags: vec![7] };
        assert!(!format!("{keys:?}").contains("200"));
        let update = EncryptionKeysUpdate { key: Some((vec![200; 4], 7)), ..Default::default() };
        assert!(!format!("{update:?}").contains("200"));
    }
}
