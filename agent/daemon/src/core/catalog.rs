//! Stores the node's [`Catalog`], and publishes its snapshots to the other tasks.
//!
//! A reader sees only the latest snapshot, so a slow reader skips some and delays nobody.

mod file;

use std::path::Path;
use std::time::Instant;

use tokio::sync::watch;
use weft_api::NodeId;
use weft_node::Node;
use weft_node::catalog::Catalog;

use self::file::{CatalogFile, Writer};

/// Reads the latest snapshot, and waits for the next.
pub(crate) type CatalogHandle = watch::Receiver<Snapshot>;

#[derive(Debug, Clone, Default)]
pub(crate) struct Snapshot {
    /// Increases with each snapshot.
    pub(crate) revision: u64,
    /// This node's id, or `None` outside a cluster.
    pub(crate) node: Option<NodeId>,
    pub(crate) catalog: Catalog,
}

/// The core task's end of the catalog.
#[derive(Debug)]
pub(crate) struct Publisher {
    file: CatalogFile,
    snapshots: watch::Sender<Snapshot>,
}

impl Publisher {
    /// Restores the previous run's catalog into the node, and publishes the result.
    pub(crate) fn open(run_dir: &Path, mut node: Option<&mut Node>, now: Instant) -> Self {
        let file = CatalogFile::new(run_dir);
        if let Some(node) = &mut node {
            node.restore_catalog(&file.load(writer(node)), now);
        }
        let mut publisher = Self { file, snapshots: watch::Sender::default() };
        publisher.publish(node.as_deref());
        publisher
    }

    pub(crate) fn subscribe(&self) -> CatalogHandle {
        self.snapshots.subscribe()
    }

    /// Publishes the catalog if it has changed. It is stored first, so that the next agent never
    /// starts with older records than the kernel and the resolver have.
    pub(crate) fn publish(&mut self, node: Option<&Node>) {
        let (last, id) = (self.snapshots.borrow().clone(), node.map(Node::id));
        let earlier = (last.revision > 0 && last.node == id).then_some(&last.catalog);
        if earlier.is_some_and(|old| node.is_none_or(|it| it.catalog().is_unchanged_since(old))) {
            return;
        }
        match node {
            Some(node) => self.file.store(writer(node), node.catalog(), earlier),
            None => self.file.remove(),
        }
        let catalog = node.map_or_else(Catalog::without_cluster, |node| node.catalog().clone());
        self.snapshots.send_replace(Snapshot { revision: last.revision + 1, node: id, catalog });
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        let last = self.snapshots.borrow();
        if let Some(Err(error)) = last.node.map(|id| self.file.store_backends(id, &last.catalog)) {
            tracing::warn!(%error, "cannot store the backends for a rollback");
        }
    }
}

fn writer(node: &Node) -> Writer {
    (node.id(), node.db().member(node.id()).map_or(0, |own| own.boot.counter))
}
