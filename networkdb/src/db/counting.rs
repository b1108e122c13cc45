//! Queries for the data path, which also needs the table entries of failed nodes. Ordinary reads
//! hide those entries.

use weft_api::{NetworkId, NodeId};

use crate::db::NetworkDb;
use crate::table::Entry;

impl NetworkDb {
    /// Returns the current entry for each key of a table. Entries of failed nodes are included,
    /// because a host keeps forwarding traffic while its agent is stopped.
    pub fn walk_counting(&self, network: NetworkId, table: &str) -> Vec<Entry> {
        self.sync.walk_counting(network, table)
    }

    /// Returns whether this node has live entries in a network.
    pub fn has_own_entries(&self, network: NetworkId) -> bool {
        self.sync.has_own_entries(network)
    }

    /// Returns the sequence number up to which a node's log has arrived without a gap, and the
    /// highest number that has arrived.
    pub fn log_progress(&self, network: NetworkId, owner: NodeId) -> (u64, u64) {
        self.sync.log_progress(network, owner)
    }

    /// Returns whether a network's logs have been compared with a peer's since this process
    /// started. The comparison detects a rolled-back disk.
    pub fn is_compared(&self, network: NetworkId) -> bool {
        self.sync.is_compared(network)
    }

    /// Returns a counter that increases whenever a member may have changed. Unlike the member
    /// events, it also shows a suspicion.
    pub fn members_revision(&self) -> u64 {
        self.membership.roster().revision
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
