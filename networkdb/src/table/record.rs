//! One record of an owner's log.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// A key of a table. Clones share the text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryKey {
    /// The table's name.
    pub table: Arc<str>,
    /// The key in the table.
    pub key: Arc<str>,
}

impl EntryKey {
    /// Creates a key from a table name and a key in that table.
    pub fn new(table: &str, key: &str) -> Self {
        Self { table: table.into(), key: key.into() }
    }
}

/// One write by an owner: a value or a deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The record's sequence number in the log of the node that wrote it, starting at 1.
    pub seq: u64,
    /// Lamport time of the write.
    pub stamp: u64,
    /// The table and key.
    pub at: EntryKey,
    /// `None` is a tombstone.
    pub value: Option<Arc<[u8]>>,
}

impl Record {
    /// The largest valid sequence number or Lamport time, far below overflow. Only a faulty peer
    /// sends a larger one.
    pub(crate) const NUMBER_MAX: u64 = 1 << 60;

    /// An upper bound of the record's size on the wire, in bytes.
    pub(crate) fn wire_len(&self) -> usize {
        32 + self.at.table.len() + self.at.key.len() + self.value.as_ref().map_or(0, |v| v.len())
    }
}
