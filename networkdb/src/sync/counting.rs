//! Queries for the data path, which also needs the table entries of failed nodes. Ordinary reads
//! hide those entries.

use weft_api::{NetworkId, NodeId};

use super::Sync;
use super::entries::to_entry;
use crate::table::Entry;

impl Sync {
    /// Returns the current entry for each key of a table, including entries of failed nodes.
    pub fn walk_counting(&self, network: NetworkId, table: &str) -> Vec<Entry> {
        let Some(replica) = self.readable(network) else { return Vec::new() };
        replica
            .keys_of(table)
            .filter_map(|at| Some(to_entry(network, at, replica.counted(at)?)))
            .collect()
    }

    /// Returns whether this node has undeleted entries in a network, including entries that another
    /// node's write to the same key has superseded.
    pub fn has_own_entries(&self, network: NetworkId) -> bool {
        self.log(network, self.node).is_some_and(|log| log.live_entries() > 0)
    }

    pub(crate) fn log_progress(&self, network: NetworkId, owner: NodeId) -> (u64, u64) {
        let extent = self.readable(network).map(|one| one.extent(owner)).unwrap_or_default();
        (extent.head, extent.above.iter().map(|(_, last)| last).fold(extent.head, u64::max))
    }

    pub(crate) fn is_compared(&self, network: NetworkId) -> bool {
        self.compared.contains(&network)
    }

    /// Returns a Lamport time greater than any that this node has seen.
    pub fn lamport(&self) -> u64 {
        self.lamport + 1
    }

    /// This node's id.
    pub fn node(&self) -> NodeId {
        self.node
    }
}
