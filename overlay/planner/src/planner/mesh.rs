//! Keeps the WireGuard device while the cluster has a mesh node, whose gossip needs it.

use std::collections::BTreeSet;

use super::Planner;

impl Planner {
    /// Sets whether the cluster has a mesh node, and plans the device again. Call it whenever the
    /// executor's [`Layout`](crate::mesh::Layout) changes.
    pub fn set_mesh(&mut self, has_mesh: bool) {
        self.has_mesh = has_mesh;
        self.has_wireguard |= has_mesh;
        self.release_wireguard();
        self.ops.extend(self.ensure_wireguard(BTreeSet::new()));
    }

    /// The argument of the last call of [`Self::set_mesh`].
    pub const fn has_mesh(&self) -> bool {
        self.has_mesh
    }
}
