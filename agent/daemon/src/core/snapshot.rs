//! What the core has committed, for the other tasks to read (ADR 104).

use std::sync::Arc;

use weft_node::State;

use super::{Core, readmission};

/// A value that changes with the local endpoints, the tables, the members and the cluster-wide
/// records. It can lag behind a change until the core has committed that change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Revision([u64; 5]);

/// The node's state after a commit. Both fields are `None` outside a cluster.
#[derive(Debug, Clone)]
pub(crate) struct Snapshot {
    pub(super) state: Option<Arc<State>>,
    revision: Option<Revision>,
}

impl Snapshot {
    pub(crate) fn state(&self) -> Option<&State> {
        self.state.as_deref()
    }

    pub(crate) const fn revision(&self) -> Option<Revision> {
        self.revision
    }
}

impl Core {
    /// Returns the current revision, or `None` outside a cluster.
    pub(crate) fn revision(&self) -> Option<Revision> {
        let node = self.node.as_ref()?;
        let catalog = self.catalog.as_ref().map_or(0, super::Publisher::revision);
        let (lamport, records) = (node.lamport(), node.records_received());
        Some(Revision([self.commits, self.batches, lamport, records, catalog]))
    }

    /// Publishes the state, which must be committed. During a readmission, readers wait instead.
    pub(super) fn publish(&mut self) {
        if readmission::is_running(self) {
            self.snapshots.send_replace(None);
            return;
        }
        let state = self.node.as_deref().cloned().map(Arc::new);
        // Readers wait meanwhile, so neither the catalog nor the snapshot is ahead of the other.
        self.snapshots.clone().send_modify(|latest| {
            if let Some(catalog) = &mut self.catalog {
                catalog.publish(state.as_deref());
            }
            *latest = Some(Snapshot { state, revision: self.revision() });
        });
    }
}
