//! A node's copy of the cluster-wide records, and their hashes.

use std::collections::BTreeMap;
use std::sync::Arc;

use weft_api::{NetworkId, Space, Write};
use weft_collections::{Shared, SortedMap};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::removals::Removals;
use super::removed_nodes::{GONE_MAX, Gone};
use super::{Join, Joined, RecordError, RecordKind, archive};
use crate::proposals::TOMBSTONE;
use crate::sync::Limits;
use crate::sync::message::WireRecord;

/// Number of hash buckets that two nodes compare to find the cluster-wide records that differ.
pub(crate) const BUCKETS: usize = 64;

type Key = (RecordKind, Box<[u8]>);

/// All cluster-wide records, with incrementally updated hashes.
pub struct Store {
    joins: BTreeMap<RecordKind, Box<dyn Join>>,
    records: SortedMap<Key, Arc<[u8]>>,
    pub(crate) removals: Shared<Removals>,
    /// The number of `records` that are removal markers or of an unlimited kind.
    unlimited: usize,
    gone: Gone,
    /// A node was removed since the records of removed nodes were last dropped.
    has_new_removal: bool,
    buckets: [u64; BUCKETS],
}

impl Store {
    pub(crate) fn new(joins: BTreeMap<RecordKind, Box<dyn Join>>) -> Self {
        Self {
            joins,
            records: SortedMap::new(),
            removals: Shared::default(),
            unlimited: 0,
            gone: Gone::default(),
            has_new_removal: false,
            buckets: [0; BUCKETS],
        }
    }

    /// Returns whether the cluster has switched to the archive.
    pub fn is_archiving(&self) -> bool {
        self.get(RecordKind::ARCHIVING, &[]).is_some()
    }

    /// Returns the number of records that count against the limit. Without the archive, all do.
    pub fn counted(&self) -> usize {
        self.records.len() - if self.is_archiving() { self.unlimited } else { 0 }
    }

    /// Returns the number of removed nodes, and its limit.
    pub fn removed_nodes(&self) -> (usize, usize) {
        (self.gone.len(), GONE_MAX)
    }

    /// Returns whether a disk write changes the record that switches the cluster to the archive.
    pub fn changes_archiving(write: &Write) -> bool {
        Self::changed_by(write) == Some((RecordKind::ARCHIVING, &[]))
    }

    /// Returns the kind and the subject of the record that a disk write changes, if it changes one.
    pub fn changed_by(write: &Write) -> Option<(RecordKind, &[u8])> {
        let (kind, subject) = write.key.split_first().filter(|_| write.space == Space::Records)?;
        Some((RecordKind(*kind), subject))
    }

    /// Returns the version of a record's latest archived removal. An edit needs a higher version.
    pub fn removed_version(&self, kind: RecordKind, subject: &[u8]) -> Option<u64> {
        self.removals.removed_version(self.network_of(kind, subject)?, kind, subject)
    }

    /// Returns whether a record exists, and is no removal marker.
    pub fn has_value(&self, kind: RecordKind, subject: &[u8]) -> bool {
        self.get(kind, subject).is_some_and(|state| !self.is_removal(kind, state))
    }

    /// Returns the hash of all cluster-wide records, which is the sum of the bucket hashes.
    pub(crate) fn root(&self) -> u64 {
        self.buckets.iter().copied().fold(0, u64::wrapping_add)
    }

    pub(crate) fn buckets(&self) -> &[u64; BUCKETS] {
        &self.buckets
    }

    pub(crate) fn get(&self, kind: RecordKind, subject: &[u8]) -> Option<&[u8]> {
        let state = self.records.get(&(kind, subject.into())).map(|state| &**state);
        state.or_else(|| self.gone.get(kind, subject))
    }

    pub(crate) fn of_kind(&self, kind: RecordKind) -> impl Iterator<Item = (&[u8], &[u8])> + '_ {
        self.records
            .range((kind, Box::from([].as_slice()))..)
            .take_while(move |((of, _), _)| *of == kind)
            .map(|((_, subject), state)| (&**subject, &**state))
            .chain(self.gone.of_kind(kind))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (RecordKind, &[u8], &[u8])> + '_ {
        let gone = self.gone.iter();
        self.records
            .iter()
            .map(|((kind, subject), state)| (*kind, &**subject, &**state))
            .chain(gone)
    }

    /// Merges a value into a cluster-wide record. Returns the disk write if the record changed.
    pub(crate) fn join(
        &mut self,
        record: &WireRecord,
        limits: &Limits,
    ) -> Result<Option<Write>, RecordError> {
        let WireRecord { kind, subject, state } = record;
        let join = self.joins.get(kind).ok_or(RecordError::Kind(*kind))?;
        bound("subject", subject.len(), limits.subject_bytes)?;
        bound("record", state.len(), limits.cluster_record_bytes)?;
        if self.is_obsolete(*kind, subject, state, limits) {
            return Ok(None);
        }
        let current = self.get(*kind, subject);
        if current.is_none() && Gone::takes(*kind, subject, state) {
            bound("number of removed nodes", self.gone.len() + 1, GONE_MAX)?;
        } else if current.is_none() && !self.is_unlimited(*kind, state) {
            // The limit was checked when the network was proposed, and its creation has succeeded.
            let factor = if *kind == RecordKind::DEFINITION { 2 } else { 1 };
            bound(
                "number of records",
                self.counted() + 1,
                limits.cluster_records.saturating_mul(factor),
            )?;
        }
        match join.join(current, state)? {
            Joined::Unchanged => Ok(None),
            Joined::Changed(state) => {
                bound("record", state.len(), limits.cluster_record_bytes)?;
                self.set(*kind, subject, &state);
                let key = disk_key(*kind, subject);
                Ok(Some(Write { space: Space::Records, key, value: Some(state) }))
            }
        }
    }

    fn is_removal(&self, kind: RecordKind, state: &[u8]) -> bool {
        self.joins.get(&kind).is_some_and(|join| join.is_removal(state))
    }

    fn is_unlimited(&self, kind: RecordKind, state: &[u8]) -> bool {
        RecordKind::UNLIMITED.contains(&kind) || self.is_removal(kind, state)
    }

    /// Returns whether a record belongs to a deleted network or a removed node, or is archived.
    fn is_obsolete(&self, kind: RecordKind, subject: &[u8], state: &[u8], limits: &Limits) -> bool {
        self.is_of_removed_node(kind, subject, limits)
            || self.network_of(kind, subject).is_some_and(|network| self.is_deleted(network))
            || self.is_archived(kind, subject, state)
    }

    /// Older releases keep some of these records, and all nodes must agree on the hash of all
    /// records. The first release keeps all of them, but admits no nodes above the node limit.
    fn is_of_removed_node(&self, kind: RecordKind, subject: &[u8], limits: &Limits) -> bool {
        if RecordKind::OF_MEMBERS.contains(&kind) {
            return self.gone.has(subject)
                && (self.gone.len() > limits.owners || self.is_archiving());
        }
        let node = self.joins.get(&kind).and_then(|join| join.node(subject));
        node.is_some_and(|node| self.gone.has(node.as_bytes())) && self.is_archiving()
    }

    /// Returns whether the archive has this removal marker, or a later removal of the record.
    fn is_archived(&self, kind: RecordKind, subject: &[u8], state: &[u8]) -> bool {
        if let Some((network, vnis)) = deletion(kind, subject, state) {
            return self.removals.has_archived_network(network, vnis);
        }
        let Some(removed) = self.removed_version(kind, subject) else { return false };
        let version = self.joins.get(&kind).and_then(|join| join.version(state));
        version.is_some_and(|it| it < removed || (it == removed && self.is_removal(kind, state)))
    }

    /// Returns the archive's entries for the current removal markers, sorted.
    pub(crate) fn markers(&self) -> Vec<(RecordKind, archive::Item)> {
        let mut items = Vec::new();
        for ((kind, subject), state) in &self.records {
            if let Some((network, vnis)) = deletion(*kind, subject, state) {
                let entries = archive::network_items(network, vnis).into_iter();
                items.extend(entries.map(|item| (RecordKind::ARCHIVED_NETWORKS, item)));
            } else if let Some(join) = self.joins.get(kind).filter(|join| join.is_removal(state))
                && let Some((network, version)) = join.network(subject).zip(join.version(state))
            {
                let item = archive::record_item(network, key_hash(*kind, subject), version);
                items.push((RecordKind::ARCHIVED_RECORDS, item));
            }
        }
        items.sort_unstable();
        items
    }

    /// Drops the records of the nodes that were removed since the last call, and returns the disk
    /// writes. One pass covers the many removals that a joining node receives at once.
    pub(crate) fn drop_of_removed_nodes(&mut self, limits: &Limits) -> Vec<Write> {
        if !std::mem::take(&mut self.has_new_removal) {
            return Vec::new();
        }
        let keys = self.records.keys();
        let keys = keys.filter(|(kind, subject)| self.is_of_removed_node(*kind, subject, limits));
        self.remove_all(keys.cloned().collect())
    }

    /// Drops a network's deletion record if the archive has it, and returns the disk write.
    pub(crate) fn drop_archived_deletion(&mut self, network: NetworkId) -> Option<Write> {
        let (kind, subject) = (RecordKind::DELETED, network.as_bytes());
        let is_archived = self.is_archived(kind, subject, self.get(kind, subject)?);
        is_archived.then(|| self.remove(kind, Box::from(*subject)))
    }

    /// Drops the records that a page of the archive replaces. Returns the disk writes, and the keys
    /// of the records that still had a value, because this node has missed their removal.
    pub(crate) fn drop_archived_records(&mut self, page: &[u8]) -> (Vec<Write>, Vec<Key>) {
        let Some(network) = self.network_of(RecordKind::ARCHIVED_RECORDS, page) else {
            return Default::default();
        };
        let replaced = self.parts(network).filter(|((kind, subject), state)| {
            page.last() == Some(&(key_hash(*kind, subject) as u8))
                && self.is_archived(*kind, subject, state)
        });
        let replaced: Vec<Key> = replaced.map(|(key, _)| key.clone()).collect();
        let mut missed = replaced.clone();
        missed.retain(|(kind, subject)| self.has_value(*kind, subject));
        (self.remove_all(replaced), missed)
    }

    fn remove_all(&mut self, keys: Vec<Key>) -> Vec<Write> {
        keys.into_iter().map(|(kind, subject)| self.remove(kind, subject)).collect()
    }

    pub(crate) fn is_deleted(&self, network: NetworkId) -> bool {
        self.removals.is_deleted(network)
    }

    fn network_of(&self, kind: RecordKind, subject: &[u8]) -> Option<NetworkId> {
        self.joins.get(&kind).and_then(|join| join.network(subject))
    }

    /// Lists the records that belong to a network.
    fn parts(&self, network: NetworkId) -> impl Iterator<Item = (&Key, &[u8])> {
        let prefixes =
            self.joins.iter().filter_map(move |(kind, join)| Some((*kind, join.parts(network)?)));
        let parts = prefixes.flat_map(|(kind, prefix)| {
            let from = self.records.range((kind, Box::from(prefix.as_slice()))..);
            from.take_while(move |((of, subject), _)| *of == kind && subject.starts_with(&prefix))
        });
        parts.map(|(key, state)| (key, &**state))
    }

    /// Drops all cluster-wide records of a deleted network, and returns the writes.
    pub(crate) fn drop_parts(&mut self, network: NetworkId) -> Vec<Write> {
        let keys = self.parts(network).map(|(key, _)| key.clone()).collect();
        self.remove_all(keys)
    }

    /// Drops the obsolete records that were loaded from disk.
    pub(crate) fn drop_left_over(&mut self, limits: &Limits) -> Vec<Write> {
        let all = self.records.iter();
        let obsolete =
            all.filter(|((kind, key), state)| self.is_obsolete(*kind, key, state, limits));
        self.remove_all(obsolete.map(|(key, _)| key.clone()).collect())
    }

    fn remove(&mut self, kind: RecordKind, subject: Box<[u8]>) -> Write {
        let key = key_hash(kind, &subject);
        let write = Write { space: Space::Records, key: disk_key(kind, &subject), value: None };
        if Removals::KINDS.contains(&kind) {
            self.removals.set(kind, &subject, None);
        }
        if let Some(state) = self.records.remove(&(kind, subject)) {
            let sum = &mut self.buckets[usize::from(bucket(key))];
            *sum = sum.wrapping_sub(term(key, &state));
            self.unlimited -= usize::from(self.is_unlimited(kind, &state));
        }
        write
    }

    /// Restores a record from disk.
    pub(crate) fn restore(&mut self, key: &[u8], state: &[u8]) -> Option<()> {
        let (kind, subject) = key.split_first()?;
        self.set(RecordKind(*kind), subject, state);
        Some(())
    }

    /// Returns (key hash, state hash) for the cluster-wide records in these hash buckets, sorted.
    pub(crate) fn digest(&self, buckets: &[u8]) -> Vec<(u64, u64)> {
        let mut items: Vec<_> = self
            .iter()
            .map(|(kind, subject, state)| (key_hash(kind, subject), state))
            .filter(|(key, _)| buckets.binary_search(&bucket(*key)).is_ok())
            .map(|(key, state)| (key, state_hash(key, state)))
            .collect();
        items.sort_unstable();
        items
    }

    /// Returns the size of the values that [`Self::pick`] would return.
    pub(crate) fn bytes_of(&self, keys: &[u64]) -> usize {
        let is_picked =
            |(kind, subject): &Key| keys.binary_search(&key_hash(*kind, subject)).is_ok();
        self.records.iter().filter(|(key, _)| is_picked(key)).map(|(_, state)| state.len()).sum()
    }

    /// Returns the cluster-wide records whose key hashes are in `keys`, which must be sorted.
    pub(crate) fn pick(&self, keys: &[u64]) -> Vec<WireRecord> {
        self.iter()
            .filter(|(kind, subject, _)| keys.binary_search(&key_hash(*kind, subject)).is_ok())
            .map(|(kind, subject, state)| WireRecord {
                kind,
                subject: subject.to_vec(),
                state: state.to_vec(),
            })
            .collect()
    }

    fn set(&mut self, kind: RecordKind, subject: &[u8], state: &[u8]) {
        let key = key_hash(kind, subject);
        let before = self.get(kind, subject).map_or(0, |state| term(key, state));
        let sum = &mut self.buckets[usize::from(bucket(key))];
        *sum = sum.wrapping_sub(before).wrapping_add(term(key, state));
        self.has_new_removal |= kind == RecordKind::ARCHIVING;
        if Gone::takes(kind, subject, state) {
            self.has_new_removal = true;
            return self.gone.insert(kind, subject);
        }
        self.unlimited += usize::from(self.is_unlimited(kind, state));
        let state = Arc::<[u8]>::from(state);
        if Removals::KINDS.contains(&kind) {
            self.removals.set(kind, subject, Some(state.clone()));
        }
        if let Some(old) = self.records.insert((kind, subject.into()), state) {
            self.unlimited -= usize::from(self.is_unlimited(kind, &old));
        }
    }

    /// Computes the root hash from scratch, to test the incremental one.
    #[cfg(test)]
    pub(crate) fn recomputed_root(&self) -> u64 {
        self.iter()
            .map(|(kind, subject, state)| term(key_hash(kind, subject), state))
            .fold(0, u64::wrapping_add)
    }
}

/// Shortens a digest (a list of hashes of cluster-wide records) to about `most` items, so that it
/// fits in a frame. Whole buckets are kept or omitted, and are considered in circular order from
/// index `first`.
pub(crate) fn cut_digest(
    buckets: &mut Vec<u8>,
    items: &mut Vec<(u64, u64)>,
    first: usize,
    most: usize,
) {
    let mut counts = [0; BUCKETS];
    items.iter().for_each(|(key, _)| counts[usize::from(bucket(*key))] += 1);
    let first = first.min(buckets.len());
    buckets.rotate_left(first);
    let mut total = 0;
    buckets.retain(|bucket| {
        let more = total + counts[usize::from(*bucket)];
        let fits = total == 0 || more <= most;
        total = if fits { more } else { total };
        fits
    });
    buckets.sort_unstable();
    items.retain(|(key, _)| buckets.binary_search(&bucket(*key)).is_ok());
}

/// Reads the network and its VNIs from a deletion record.
fn deletion<'a>(
    kind: RecordKind,
    key: &[u8],
    state: &'a [u8],
) -> Option<(NetworkId, &'a [[u8; 4]])> {
    let id = key.try_into().ok().filter(|_| kind == RecordKind::DELETED)?;
    Some((NetworkId::from_bytes(id), state.strip_prefix(&TOMBSTONE)?.as_chunks().0))
}

fn bound(what: &'static str, size: usize, bound: usize) -> Result<(), RecordError> {
    if size > bound {
        return Err(RecordError::TooLarge { what, size, bound });
    }
    Ok(())
}

fn disk_key(kind: RecordKind, subject: &[u8]) -> Vec<u8> {
    [[kind.0].as_slice(), subject].concat()
}

pub(super) fn key_hash(kind: RecordKind, subject: &[u8]) -> u64 {
    xxh3_64_with_seed(subject, u64::from(kind.0))
}

fn state_hash(key: u64, state: &[u8]) -> u64 {
    xxh3_64_with_seed(state, key)
}

fn term(key: u64, state: &[u8]) -> u64 {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&key.to_le_bytes());
    bytes[8..].copy_from_slice(&state_hash(key, state).to_le_bytes());
    xxh3_64(&bytes)
}

fn bucket(key: u64) -> u8 {
    u8::try_from(key >> 58).expect("six bits fit a byte")
}
