//! The part of a node's tunnel record that path selection writes.

use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_api::NodeId;

use crate::Node;
use crate::mesh::endpoints::republish;

/// The number of relays that a mesh node may add to the common ones.
pub(super) const EXTRA_RELAYS_MAX: usize = 2;

/// What a node's peers need to know about its paths.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Announcement {
    /// The MTU of the node's `wg0`, in bytes. Its containers drop what does not fit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// The members that relay for this mesh node, in addition to the common relays.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub relays: Vec<NodeId>,
}

impl Announcement {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Publishes the result of [`Paths::announcement`](super::Paths::announcement).
pub fn announce(node: &mut Node, announcement: Announcement, now: Instant) {
    node.mesh.announcement = announcement;
    republish(node, now);
}
