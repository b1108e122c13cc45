//! The records of one tag.
//!
//! A record is the JSON object `{"version": N, "value": V}`. The highest version wins, and a
//! removed record stays with the value `null` until it is archived (ADR 74).

use std::sync::Arc;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use weft_api::{NetworkId, NodeId};
use weft_collections::{Shared, SortedMap};
use weft_networkdb::{Join, JoinError, Joined, NetworkDb, RecordKind, Snapshot};

use super::key::{self, BY_NAME, Key};
use super::{Owner, RecordWrite, owner_of};

/// The size of an encoded record, in bytes.
pub(super) const RECORD_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, PartialEq, Deserialize)]
struct Versioned<V> {
    version: u64,
    value: Option<V>,
}

/// The decoded records of one kind, without the removed ones. A clone is a snapshot.
#[derive(Debug, PartialEq)]
pub struct Table<K, V> {
    tag: u8,
    /// Each record's version and value.
    rows: Shared<SortedMap<K, Arc<(u64, V)>>>,
}

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        Self { tag: self.tag, rows: self.rows.clone() }
    }
}

impl<K: Key, V: Serialize + DeserializeOwned> Table<K, V> {
    pub(super) fn new(tag: u8) -> Self {
        Self { tag, rows: SortedMap::new().into() }
    }

    /// Looks up a record.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.rows.get(key).map(|row| &row.1)
    }

    /// Returns a record's version, or 0 if it does not exist.
    pub fn version(&self, key: &K) -> u64 {
        self.rows.get(key).map_or(0, |row| row.0)
    }

    /// Lists the records by key, except those that have arrived before their network.
    pub fn iter<'a>(&'a self, cluster: &'a Snapshot) -> impl Iterator<Item = (&'a K, &'a V)> {
        let is_known = |network| network == BY_NAME || cluster.definition(network).is_some();
        let known = self.rows.iter().filter(move |(key, _)| is_known(key.network()));
        known.map(|(key, row)| (key, &row.1))
    }

    /// Returns whether no record has changed since a snapshot. This takes constant time.
    pub fn is_unchanged_since(&self, earlier: &Self) -> bool {
        std::ptr::eq(&*self.rows, &*earlier.rows)
    }

    /// Returns the write that stores a value, or with `None` removes the record.
    pub fn put(&self, key: &K, value: Option<&V>) -> RecordWrite {
        let encode = |value| serde_json::to_string(value).expect("all keys of maps are text");
        RecordWrite::of_table(key::subject(self.tag, key), value.map(encode))
    }

    /// Like [`Self::put`], unless the record has that value already.
    pub fn update(&self, key: &K, value: Option<&V>) -> Option<RecordWrite>
    where
        V: PartialEq,
    {
        (self.get(key) != value).then(|| self.put(key, value))
    }

    /// Returns whether a record exists, or was removed too recently to be archived.
    pub(crate) fn is_stored(&self, db: &NetworkDb, key: &K) -> bool {
        db.record(RecordKind::ACCESS, &key::subject(self.tag, key)).is_some()
    }

    /// Decodes a record's new state, and returns its key.
    pub(super) fn follow(
        &mut self,
        network: NetworkId,
        key: &[u8],
        state: Option<&[u8]>,
    ) -> Option<K> {
        let key = K::decode(network, key)?;
        let decoded = state.and_then(|bytes| serde_json::from_slice::<Versioned<V>>(bytes).ok());
        match decoded.and_then(|it| Some((it.version, it.value?))) {
            Some(row) => self.rows.insert(key.clone(), row.into()),
            None if self.rows.contains_key(&key) => self.rows.remove(&key),
            None => None,
        };
        Some(key)
    }
}

/// Encodes a record from the JSON of its value.
pub(super) fn encode(version: u64, value: Option<&str>) -> Vec<u8> {
    format!(r#"{{"version":{version},"value":{}}}"#, value.unwrap_or("null")).into_bytes()
}

pub(super) fn version(state: &[u8]) -> Result<u64, JoinError> {
    if state.len() > RECORD_BYTES_MAX {
        return Err(JoinError(format!("access record: {} bytes", state.len())));
    }
    let decoded = serde_json::from_slice::<Versioned<IgnoredAny>>(state);
    decoded.map(|state| state.version).map_err(|error| JoinError(format!("access record: {error}")))
}

#[derive(Debug, Clone, Copy)]
pub(super) struct TableJoin;

impl Join for TableJoin {
    /// Selects the newer of two versions of a record. Its bytes are stored without re-encoding, to
    /// preserve fields that later releases add.
    fn join(&self, current: Option<&[u8]>, incoming: &[u8]) -> Result<Joined, JoinError> {
        let new = (Some(version(incoming)?), Some(incoming));
        let is_newer = new > (current.map(version).transpose()?, current);
        Ok(if is_newer { Joined::Changed(incoming.to_vec()) } else { Joined::Unchanged })
    }

    fn network(&self, subject: &[u8]) -> Option<NetworkId> {
        subject.first_chunk().copied().map(NetworkId::from_bytes)
    }

    fn parts(&self, network: NetworkId) -> Option<Vec<u8>> {
        Some(network.as_bytes().to_vec())
    }

    fn node(&self, subject: &[u8]) -> Option<NodeId> {
        let (_, tag, key) = key::split(subject)?;
        let id = key.first_chunk().filter(|_| owner_of(tag) == Some(Owner::Node));
        id.copied().map(NodeId::from_bytes)
    }

    fn is_removal(&self, state: &[u8]) -> bool {
        state.ends_with(br#","value":null}"#)
    }

    fn version(&self, state: &[u8]) -> Option<u64> {
        version(state).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_orders_of_merging_end_in_the_highest_version() {
        let states: [&[u8]; 3] = [
            br#"{"version":1,"value":{"kubernetes":true}}"#,
            br#"{"version":2,"value":null}"#,
            br#"{"version":2,"value":{"kubernetes":false,"added_later":1}}"#,
        ];
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let mut current: Option<Vec<u8>> = None;
            for index in order {
                let joined = TableJoin.join(current.as_deref(), states[index]).unwrap();
                if let Joined::Changed(state) = joined {
                    current = Some(state);
                }
            }
            assert_eq!(current.as_deref(), Some(states[2]), "{order:?}");
        }
        for malformed in [&b""[..], b"{}", br#"{"version":-1}"#, &[b' '; RECORD_BYTES_MAX + 1]] {
            assert!(TableJoin.join(None, malformed).is_err());
        }
    }
}
