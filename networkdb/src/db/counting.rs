//! Queries for the data path, which needs the winning records even if their owners have failed.

use weft_api::NetworkId;

use crate::db::NetworkDb;
use crate::table::Entry;

impl NetworkDb {
    /// Returns the winning record for each key of a table, including those of failed owners,
    /// because a stopped agent does not stop traffic.
    pub fn walk_counting(&self, network: NetworkId, table: &str) -> Vec<Entry> {
        self.sync.walk_counting(network, table)
    }

    /// Returns whether this node has live entries in a network.
    pub fn has_own_entries(&self, network: NetworkId) -> bool {
        self.sync.has_own_entries(network)
    }

    /// Returns a Lamport time greater than any that this node has seen.
    pub fn lamport(&self) -> u64 {
        self.sync.lamport()
    }

    /// Returns the networks that this node is attached to.
    pub fn own_attachments(&self) -> Vec<NetworkId> {
        self.sync.attachments(self.sync.node())
    }
}
