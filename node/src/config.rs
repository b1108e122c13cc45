//! The settings with which a node starts, and the reasons why it cannot.

use std::net::SocketAddr;
use std::time::Duration;

use weft_api::{Boot, ClusterId, NodeId};
use weft_networkdb::{Config, KeyRing, Limits, Timing};

/// A node's identity and settings.
#[derive(Debug)]
pub struct NodeConfig {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// This node's id.
    pub node: NodeId,
    /// Identifies this run of the agent, as opposed to earlier runs. The caller must already have
    /// stored the value on disk.
    pub boot: Boot,
    /// This node's name.
    pub name: String,
    /// The address at which peers reach this node.
    pub advertise: SocketAddr,
    /// The cluster's keys.
    pub keys: KeyRing,
    /// Seed of every random choice.
    pub seed: [u8; 32],
    /// How long a released address stays unused before it is allocated again.
    pub rest: Duration,
}

/// The reason that a node cannot start from its state file.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// networkdb's state cannot be restored.
    #[error(transparent)]
    Db(#[from] weft_networkdb::RestoreError),
    /// The address allocator's state cannot be restored.
    #[error(transparent)]
    Ipam(#[from] weft_ipam::RestoreError),
    /// The stored record of an endpoint, of a container engine's network, or of an address
    /// reservation cannot be decoded.
    #[error("cannot decode a stored endpoint record: {0}")]
    Endpoints(#[from] serde_json::Error),
}

pub(crate) fn db_config(config: NodeConfig) -> Config {
    let mut limits = Limits::default();
    limits.sync.cluster_records = crate::limits::STORED_MAX;
    Config {
        cluster: config.cluster,
        node: config.node,
        boot: config.boot,
        name: config.name,
        advertise: config.advertise,
        keys: config.keys,
        seed: config.seed,
        joins: crate::records::all_joins(),
        limits,
        timing: Timing::default(),
    }
}
