//! The read-only view of the rest of the database that is used to evaluate proposed cluster-wide
//! changes.

use std::time::Instant;

use weft_api::{Definition, NetworkId, NodeId, Vni};

use crate::keys::Fingerprint;

/// A node's state, as seen locally.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    /// Alive or suspect: not declared failed.
    Live,
    /// Declared failed.
    Failed,
    /// Left or forgotten; the node never returns.
    Gone,
    /// Not in the member list.
    Unknown,
}

/// How a proposed rotation relates to the local key ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RotationStatus {
    /// The rotation replaces the current primary key, and this node has the new key.
    Ready,
    /// This node cannot evaluate the key rotation yet: it does not know the key to be replaced, or
    /// has not received the new key.
    Early,
    /// The rotation's new key is already in the ring.
    Done,
    /// Another rotation took effect instead.
    Superseded,
}

/// The database state that is read to evaluate proposed cluster-wide changes. It is passed to each
/// call.
pub(crate) trait View {
    /// Lists the nodes not declared failed, with or without this node. A node known from disk
    /// counts as live until the first attempt to contact it.
    fn live(&self) -> Vec<NodeId>;

    /// Lists the nodes that are not removed, including failed nodes and this node.
    fn members(&self) -> Vec<NodeId>;

    /// Returns the state of `node`.
    fn standing(&self, node: NodeId) -> Standing;

    /// Returns whether a member is a mesh node.
    fn is_mesh_node(&self, node: NodeId) -> bool;

    /// Lists the existing networks.
    fn definitions(&self) -> Box<dyn Iterator<Item = &Definition> + '_>;

    /// Returns whether the network was ever defined, even if it has been deleted since.
    fn is_defined(&self, network: NetworkId) -> bool;

    /// Returns whether the network is recorded as deleted.
    fn is_deleted(&self, network: NetworkId) -> bool;

    /// Returns whether the limit on cluster-wide records allows another network.
    fn has_room(&self) -> bool;

    /// Returns whether the caller's rule forbids a new network with these settings.
    fn forbids(&self, definition: &Definition) -> bool;

    /// Returns whether a deleted network had the VNI.
    fn was_deleted_with(&self, vni: Vni) -> bool;

    /// Lists the nodes attached to the network, including failed nodes and this node.
    fn attached(&self, network: NetworkId) -> Vec<NodeId>;

    /// Returns the status of a rotation from `base` to `key`.
    fn rotation_status(&self, rotation: u64, key: Fingerprint, base: Fingerprint)
    -> RotationStatus;

    /// Returns whether a key is in the cluster-wide record of active keys.
    fn is_in_force(&self, key: Fingerprint) -> bool;

    /// Returns when the primary key has been in use long enough to be replaced.
    fn next_rotation_at(&self) -> Option<Instant>;
}
