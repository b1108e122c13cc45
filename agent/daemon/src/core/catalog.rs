//! Stores the node's [`Catalog`], and publishes its snapshots to the other tasks.
//!
//! A reader sees only the latest snapshot, so a slow reader skips some and delays nobody.
//!
//! The catalog's file is in the run directory. Like the kernel's forwarding entries, its contents
//! survive an agent restart but not a reboot, so it is never synced to disk.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use tokio::sync::watch;
use weft_agent_client::atomic_file;
use weft_api::NodeId;
use weft_node::catalog::Catalog;
use weft_node::{Node, State};

/// The file is rewritten once it has grown by its initial size plus this many bytes.
const GROWTH_BYTES: usize = 64 << 10;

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
        publisher.publish(node.as_deref().map(Node::state));
        publisher
    }

    /// Passes the last catalog to a node that has replaced the previous one, and to the next agent.
    pub(crate) fn carry_over(&mut self, node: &mut Node, now: Instant) {
        node.restore_catalog(&self.snapshots.borrow().catalog, now);
        self.file.store(writer(node), node.catalog(), None);
    }

    pub(crate) fn revision(&self) -> u64 {
        self.snapshots.borrow().revision
    }

    pub(crate) fn subscribe(&self) -> CatalogHandle {
        self.snapshots.subscribe()
    }

    /// Publishes the catalog if it has changed. It is stored first, so that the next agent never
    /// starts with older records than the kernel and the resolver have.
    pub(crate) fn publish(&mut self, state: Option<&State>) {
        let (last, id) = (self.snapshots.borrow().clone(), state.map(|it| it.id()));
        let earlier = (last.revision > 0 && last.node == id).then_some(&last.catalog);
        if earlier.is_some_and(|old| state.is_none_or(|it| it.catalog().is_unchanged_since(old))) {
            return;
        }
        match state {
            Some(state) => self.file.store(writer(state), state.catalog(), earlier),
            None => self.file.remove(),
        }
        let catalog = state.map_or_else(Catalog::without_cluster, |state| state.catalog().clone());
        self.snapshots.send_replace(Snapshot { revision: last.revision + 1, node: id, catalog });
    }
}

fn writer(state: &State) -> Writer {
    (state.id(), state.member(state.id()).map_or(0, |own| own.boot.counter))
}

/// A node, and how often its agent has started.
type Writer = (NodeId, u64);

#[derive(Debug)]
struct CatalogFile {
    path: PathBuf,
    boot: String,
    /// The open file, and how many more bytes may be appended.
    log: Option<(File, usize)>,
    is_failing: bool,
}

impl CatalogFile {
    fn new(run_dir: &Path) -> Self {
        Self {
            path: run_dir.join("catalog.jsonl"),
            boot: crate::runtime::boot::host_boot().unwrap_or_default(),
            log: None,
            is_failing: false,
        }
    }

    fn header(&self, (node, start): Writer) -> Vec<u8> {
        format!("{{\"node\":\"{node}\",\"start\":{start},\"boot\":\"{}\"}}\n", self.boot)
            .into_bytes()
    }

    /// Returns the catalog of the directly preceding agent, unless the host has rebooted. An
    /// older file is outdated, because an earlier release has run since.
    fn load(&self, (node, start): Writer) -> Catalog {
        let contents = fs::read(&self.path).unwrap_or_default();
        let log = contents.strip_prefix(&*self.header((node, start.saturating_sub(1))));
        log.map(Catalog::decode).unwrap_or_default()
    }

    /// Stores a catalog. `earlier` is the one that this node stored last, if any.
    fn store(&mut self, writer: Writer, catalog: &Catalog, earlier: Option<&Catalog>) {
        if let Some(((file, room), earlier)) = self.log.as_mut().zip(earlier) {
            let lines = catalog.encode_since(earlier);
            if lines.len() <= *room && file.write_all(&lines).is_ok() {
                *room -= lines.len();
                return;
            }
        }
        let error = self.rewrite(writer, catalog).err();
        if let Some(error) = &error {
            if !self.is_failing {
                tracing::warn!(%error, path = %self.path.display(), "cannot store the catalog");
            }
            // An outdated file would bring withdrawn containers back after a restart.
            self.remove();
        }
        self.is_failing = error.is_some();
    }

    fn rewrite(&mut self, writer: Writer, catalog: &Catalog) -> io::Result<()> {
        // Close the old file first, so that the new one needs no free descriptor.
        self.log = None;
        let contents = [self.header(writer), catalog.encode_since(&Catalog::default())].concat();
        let file = atomic_file::write(&self.path, 0o600, &contents)?;
        self.log = Some((file, contents.len() + GROWTH_BYTES));
        Ok(())
    }

    fn remove(&mut self) {
        self.log = None;
        drop(fs::remove_file(&self.path));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_api::{EndpointId, NetworkId};

    use super::*;

    const NODE: NodeId = NodeId::from_bytes([1; 16]);
    const BLUE: NetworkId = NetworkId::from_bytes([2; 16]);

    /// Returns a complete catalog with one container.
    fn catalog(number: u128) -> Catalog {
        let id = EndpointId::from_bytes(number.to_be_bytes());
        let line = json!({"container": [BLUE, id, {"names": ["web"]}]});
        let catalog = Catalog::decode(format!("{line}\n{{\"complete\":true}}\n").as_bytes());
        assert!(catalog.container(BLUE, id).is_some());
        catalog
    }

    #[test]
    fn the_file_stays_small_and_is_valid_only_for_the_next_agent() {
        let directory = tempfile::tempdir().unwrap();
        let (mut file, mut last) = (CatalogFile::new(directory.path()), Catalog::default());
        for next in (0..1000).map(catalog) {
            file.store((NODE, 1), &next, Some(&last));
            last = next;
        }
        assert!(fs::read(&file.path).unwrap().len() < 2 * GROWTH_BYTES);
        assert!(file.load((NODE, 2)).is_complete());

        file.log.as_mut().unwrap().0.write_all(b"{\"contai").unwrap();
        let torn = file.load((NODE, 2));
        assert_eq!((torn.network(BLUE), torn.is_complete()), (last.network(BLUE), false));

        assert_eq!(file.load((NodeId::default(), 2)).networks().count(), 0);
        assert_eq!(file.load((NODE, 3)).networks().count(), 0);
        file.boot = "another".to_owned();
        assert_eq!(file.load((NODE, 2)).networks().count(), 0);
    }
}
