//! The API for attachments, entries, watches and records.

use std::sync::Arc;
use std::time::Instant;

use weft_api::{NetworkId, NodeId};

use crate::db::NetworkDb;
use crate::records::{RecordError, RecordKind};
use crate::sync::Sync;
use crate::table::{Entry, TableError};
use crate::watch::{WatchFilter, WatchId};

impl NetworkDb {
    /// Changes tables or cluster-wide records, then routes the resulting outputs.
    fn with_sync<T>(&mut self, now: Instant, change: impl FnOnce(&mut Sync) -> T) -> T {
        let result = change(&mut self.sync);
        self.settle(now);
        result
    }

    /// Attaches this node to a network, so that it replicates the network's tables.
    ///
    /// # Errors
    /// [`TableError`] if a limit is reached, if the network is deleted, or if it is being deleted
    /// and this node is not attached yet. Nothing changes.
    pub fn attach(&mut self, network: NetworkId, now: Instant) -> Result<(), TableError> {
        // A restarted node repeats its attachments. A peer may have sent it a pending deletion that
        // it has already refused, which must not keep it from restoring its containers.
        let is_barred = self.proposals.is_barred(network) && !self.is_attached(network);
        if self.is_deleted(network) || is_barred {
            return Err(TableError::Deleted(network));
        }
        self.with_sync(now, |sync| sync.attach(network, now))
    }

    /// Detaches from a network: deletes this node's entries in it and drops its tables.
    ///
    /// # Errors
    /// [`TableError::NotAttached`] if this node is not attached. Nothing changes.
    pub fn detach(&mut self, network: NetworkId, now: Instant) -> Result<(), TableError> {
        self.with_sync(now, |sync| sync.detach(network, now))
    }

    /// Returns whether this node is attached to a network.
    pub fn is_attached(&self, network: NetworkId) -> bool {
        self.sync.is_attached(network)
    }

    /// Returns whether a request for a network's tables is outstanding. Tables are requested after
    /// an attach, and when they differ from a peer's.
    pub fn is_fetching(&self, network: NetworkId, now: Instant) -> bool {
        self.sync.is_fetching(network, now)
    }

    /// Returns the nodes attached to a network, including failed ones, sorted.
    pub fn attached(&self, network: NetworkId) -> Vec<NodeId> {
        self.sync.attached(network)
    }

    /// Returns the networks that a node is attached to, sorted.
    pub fn attachments(&self, node: NodeId) -> Vec<NetworkId> {
        self.sync.attachments(node)
    }

    /// Creates an entry.
    ///
    /// # Errors
    /// [`TableError`]: not attached, the key exists, or a limit is exceeded. Nothing changes.
    pub fn create_entry(
        &mut self,
        network: NetworkId,
        table: &str,
        key: &str,
        value: Vec<u8>,
        now: Instant,
    ) -> Result<(), TableError> {
        self.with_sync(now, |sync| sync.create_entry(network, table, key, value, now))
    }

    /// Updates an entry.
    ///
    /// # Errors
    /// [`TableError`]: not attached, the key is absent, or a limit is exceeded. Nothing changes.
    pub fn update_entry(
        &mut self,
        network: NetworkId,
        table: &str,
        key: &str,
        value: Vec<u8>,
        now: Instant,
    ) -> Result<(), TableError> {
        self.with_sync(now, |sync| sync.update_entry(network, table, key, value, now))
    }

    /// Deletes an entry.
    ///
    /// # Errors
    /// [`TableError`]: not attached, the key is absent, or another node owns it. Nothing changes.
    pub fn delete_entry(
        &mut self,
        network: NetworkId,
        table: &str,
        key: &str,
        now: Instant,
    ) -> Result<(), TableError> {
        self.with_sync(now, |sync| sync.delete_entry(network, table, key, now))
    }

    /// Returns the entry for a key. Entries of failed nodes are hidden.
    pub fn entry(&self, network: NetworkId, table: &str, key: &str) -> Option<Entry> {
        self.sync.entry(network, table, key)
    }

    /// Returns the entries of a table, by key.
    pub fn walk(&self, network: NetworkId, table: &str) -> impl Iterator<Item = Entry> + '_ {
        self.sync.walk(network, table)
    }

    /// Returns the names of a network's tables that have entries, sorted.
    pub fn tables(&self, network: NetworkId) -> Vec<Arc<str>> {
        self.sync.tables(network)
    }

    /// Opens a watch. [`Output::Watch`](crate::Output::Watch) reports subsequent changes.
    pub fn watch(&mut self, filter: WatchFilter) -> WatchId {
        self.sync.watch(filter)
    }

    /// Closes a watch.
    pub fn unwatch(&mut self, id: WatchId) {
        self.sync.unwatch(id);
    }

    /// Merges a full or partial value into a cluster-wide record, and replicates the record to all
    /// nodes.
    ///
    /// # Errors
    /// [`RecordError`]: unknown kind, malformed bytes, or a limit is exceeded. Nothing changes.
    pub fn put_record(
        &mut self,
        kind: RecordKind,
        subject: &[u8],
        delta: &[u8],
        now: Instant,
    ) -> Result<(), RecordError> {
        self.with_sync(now, |sync| sync.put_record(kind, subject, delta, now))
    }

    /// Like [`Self::put_record`], for a whole record that the peers learn without a push.
    ///
    /// # Errors
    /// As [`Self::put_record`].
    pub fn keep_record(
        &mut self,
        kind: RecordKind,
        subject: &[u8],
        state: &[u8],
        now: Instant,
    ) -> Result<(), RecordError> {
        self.with_sync(now, |sync| sync.keep_record(kind, subject, state))
    }

    /// Returns the store of cluster-wide records, to read its size and its archive.
    pub const fn record_store(&self) -> &crate::RecordStore {
        &self.sync.records
    }

    /// Returns a record's state.
    pub fn record(&self, kind: RecordKind, subject: &[u8]) -> Option<&[u8]> {
        self.sync.record(kind, subject)
    }

    /// Returns whether the cluster-wide records have been synchronised with a peer since it last
    /// came up.
    pub fn records_synced(&self, node: NodeId) -> bool {
        self.sync.records_synced(node)
    }

    /// Returns the key (subject) and value of all cluster-wide records of a kind, sorted by key.
    pub fn records(&self, kind: RecordKind) -> impl Iterator<Item = (&[u8], &[u8])> + '_ {
        self.sync.records(kind)
    }
}
