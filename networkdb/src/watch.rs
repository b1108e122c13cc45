//! Watches: subscriptions to changes of table entries.

use weft_api::NetworkId;
use weft_collections::SortedMap;

/// Identifies a watch; never reused in a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchId(pub u64);

/// Selects the keys that match every field that is set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WatchFilter {
    /// Only this network.
    pub network: Option<NetworkId>,
    /// Only this table.
    pub table: Option<String>,
    /// Only keys with this prefix.
    pub key_prefix: Option<String>,
}

impl WatchFilter {
    /// Returns whether the key matches the filter.
    pub fn admits(&self, network: NetworkId, table: &str, key: &str) -> bool {
        self.network.is_none_or(|wanted| wanted == network)
            && self.table.as_deref().is_none_or(|wanted| wanted == table)
            && self.key_prefix.as_deref().is_none_or(|prefix| key.starts_with(prefix))
    }
}

/// The open watches.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    open: SortedMap<WatchId, WatchFilter>,
    last: u64,
}

impl Watches {
    /// Opens a watch. A watch beyond `max` gets its id as an error, and receives no events.
    pub(crate) fn open(&mut self, filter: WatchFilter, max: usize) -> Result<WatchId, WatchId> {
        self.last += 1;
        let id = WatchId(self.last);
        if self.open.len() >= max {
            return Err(id);
        }
        self.open.insert(id, filter);
        Ok(id)
    }

    pub(crate) fn close(&mut self, id: WatchId) {
        self.open.remove(&id);
    }

    /// Returns the watches that match this key.
    pub(crate) fn matching(
        &self,
        network: NetworkId,
        table: &str,
        key: &str,
    ) -> impl Iterator<Item = WatchId> {
        self.open
            .iter()
            .filter(move |(_, filter)| filter.admits(network, table, key))
            .map(|(id, _)| *id)
    }
}
