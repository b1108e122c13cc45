//! A host's durable state.

use weft_api::{Space, Write};
use weft_collections::SortedMap;

/// A durable store. A clone of it is a cloned disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Disk {
    records: SortedMap<(Space, Vec<u8>), Vec<u8>>,
}

impl Disk {
    /// Applies a write.
    pub fn apply(&mut self, write: Write) {
        let _ = self.exchange(write);
    }

    /// Applies a write, and returns a second write that restores the previous value.
    pub fn exchange(&mut self, write: Write) -> Write {
        let Write { space, key, value } = write;
        let old = match value {
            Some(value) => self.records.insert((space, key.clone()), value),
            None => self.records.remove(&(space, key.clone())),
        };
        Write { space, key, value: old }
    }

    /// Returns one record's value.
    pub fn get(&self, space: Space, key: &[u8]) -> Option<&[u8]> {
        self.records.get(&(space, key.to_vec())).map(Vec::as_slice)
    }

    /// Returns the records of one key space, in key order.
    pub fn of(&self, space: Space) -> impl Iterator<Item = (&[u8], &[u8])> {
        let from = self.records.range((space, Vec::new())..);
        let records = from.take_while(move |((there, _), _)| *there == space);
        records.map(|((_, key), value)| (key.as_slice(), value.as_slice()))
    }

    /// Returns all records, in order.
    pub fn records(&self) -> Vec<(Space, Vec<u8>, Vec<u8>)> {
        self.records
            .iter()
            .map(|((space, key), value)| (*space, key.clone(), value.clone()))
            .collect()
    }
}
