//! The plan and the steps of an eviction, which locks nodes out of the cluster by replacing the
//! cluster key. These types are sent to peers and stored on disk.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_api::NodeId;

/// One attempt to evict nodes, from [`NetworkDb::plan_eviction`](crate::NetworkDb::plan_eviction).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Eviction {
    /// A random id, which distinguishes the acknowledgements of different eviction attempts.
    pub(crate) id: u64,
    /// The rotation number of the newest cluster key that the evicted nodes may have.
    pub(crate) rotation: u64,
    pub(crate) evicted: BTreeSet<NodeId>,
    pub(crate) remaining: BTreeSet<NodeId>,
}

impl Eviction {
    /// Returns the nodes to evict.
    pub fn evicted(&self) -> &BTreeSet<NodeId> {
        &self.evicted
    }

    /// Returns the nodes that stay in the cluster. Only they receive the new key.
    pub fn remaining(&self) -> &BTreeSet<NodeId> {
        &self.remaining
    }

    /// Combines the plans of two eviction attempts, so that a node excluded by either stays
    /// excluded.
    pub(crate) fn merge(&mut self, other: &Self) {
        self.rotation = self.rotation.max(other.rotation);
        self.evicted.extend(&other.evicted);
        self.remaining.retain(|node| other.remaining.contains(node));
    }
}

/// A step that each remaining node acknowledges. The variant order is part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum EvictionStep {
    /// The node confirms that its release supports evictions. Nothing changes.
    Prepare,
    /// From this step of an eviction on, the node communicates only with the nodes that stay in the
    /// cluster, even after a restart.
    Fence,
    /// The last step of an eviction: the node has retired the old keys, and so may communicate with
    /// any node again.
    Finish,
}
