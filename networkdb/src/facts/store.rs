//! A node's copy of the cluster-wide records (facts), and their hashes.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use weft_api::{NetworkId, NodeId, Space, Write};
use weft_collections::SortedMap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::removed_nodes::{GONE_MAX, Gone};
use super::{FactError, FactKind, Join, Joined};
use crate::sync::Limits;
use crate::sync::message::WireFact;

/// Number of hash buckets that two nodes compare to find the cluster-wide records that differ.
pub(crate) const BUCKETS: usize = 64;

type Key = (FactKind, Box<[u8]>);

/// All cluster-wide records (facts), with incrementally updated hashes.
pub(crate) struct Store {
    joins: BTreeMap<FactKind, Box<dyn Join>>,
    facts: SortedMap<Key, Box<[u8]>>,
    gone: Gone,
    buckets: [u64; BUCKETS],
}

impl Store {
    pub(crate) fn new(joins: BTreeMap<FactKind, Box<dyn Join>>) -> Self {
        Self { joins, facts: SortedMap::new(), gone: Gone::default(), buckets: [0; BUCKETS] }
    }

    /// Returns the hash of all cluster-wide records, which is the sum of the bucket hashes.
    pub(crate) fn root(&self) -> u64 {
        self.buckets.iter().copied().fold(0, u64::wrapping_add)
    }

    pub(crate) fn buckets(&self) -> &[u64; BUCKETS] {
        &self.buckets
    }

    pub(crate) fn get(&self, kind: FactKind, subject: &[u8]) -> Option<&[u8]> {
        let state = self.facts.get(&(kind, subject.into())).map(|state| &**state);
        state.or_else(|| self.gone.get(kind, subject))
    }

    pub(crate) fn of_kind(&self, kind: FactKind) -> impl Iterator<Item = (&[u8], &[u8])> + '_ {
        self.facts
            .range((kind, Box::from([].as_slice()))..)
            .take_while(move |((of, _), _)| *of == kind)
            .map(|((_, subject), state)| (&**subject, &**state))
            .chain(self.gone.of_kind(kind))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (FactKind, &[u8], &[u8])> + '_ {
        let gone = [FactKind::LEFT, FactKind::FORGOTTEN].into_iter().flat_map(|kind| {
            self.gone.of_kind(kind).map(move |(subject, state)| (kind, subject, state))
        });
        self.facts.iter().map(|((kind, subject), state)| (*kind, &**subject, &**state)).chain(gone)
    }

    /// Merges a value into a cluster-wide record. Returns the disk write if the record changed.
    pub(crate) fn join(
        &mut self,
        fact: &WireFact,
        limits: &Limits,
    ) -> Result<Option<Write>, FactError> {
        let WireFact { kind, subject, state } = fact;
        let join = self.joins.get(kind).ok_or(FactError::Kind(*kind))?;
        bound("subject", subject.len(), limits.subject_bytes)?;
        bound("fact", state.len(), limits.fact_bytes)?;
        if self.is_obsolete(*kind, subject, limits) {
            return Ok(None);
        }
        let current = self.get(*kind, subject);
        // Deleting a known network drops the network's other cluster-wide records, so the deletion
        // record is exempt from the limit on the number of records.
        let makes_room =
            *kind == FactKind::DELETED && self.get(FactKind::DEFINITION, subject).is_some();
        if current.is_none() && Gone::takes(*kind, subject, state) {
            bound("number of removed nodes", self.gone.len() + 1, GONE_MAX)?;
        } else if current.is_none() && !makes_room {
            bound("number of facts", self.facts.len() + 1, limits.facts)?;
        }
        match join.join(current, state)? {
            Joined::Unchanged => Ok(None),
            Joined::Changed(state) => {
                bound("fact", state.len(), limits.fact_bytes)?;
                self.set(*kind, subject, &state);
                let key = disk_key(*kind, subject);
                Ok(Some(Write { space: Space::Facts, key, value: Some(state) }))
            }
        }
    }

    /// Returns whether a cluster-wide record belongs to a deleted network or a removed node.
    fn is_obsolete(&self, kind: FactKind, subject: &[u8], limits: &Limits) -> bool {
        let of_gone = FactKind::OF_MEMBERS.contains(&kind) && self.gone.has(subject);
        of_gone && self.gone.len() > limits.owners
            || self.network_of(kind, subject).is_some_and(|network| self.is_deleted(network))
    }

    /// Drops the cluster-wide records that a removed node published about itself, and returns the
    /// disk writes.
    ///
    /// The records are dropped only once the number of removed nodes exceeds the node limit. Weft's
    /// first release never drops them, so dropping them earlier would make old and new nodes
    /// disagree forever about the hash of all records. Above the limit, nodes of the first release
    /// admit no new nodes anyway.
    pub(crate) fn drop_of_gone(&mut self, node: NodeId, limits: &Limits) -> Vec<Write> {
        match self.gone.len().cmp(&(limits.owners + 1)) {
            Ordering::Less => Vec::new(),
            Ordering::Equal => self.drop_of_all_gone(limits),
            Ordering::Greater => {
                let facts = FactKind::OF_MEMBERS.map(|kind| (kind, Box::from(*node.as_bytes())));
                self.remove_all(facts.into())
            }
        }
    }

    fn drop_of_all_gone(&mut self, limits: &Limits) -> Vec<Write> {
        let kinds = FactKind::OF_MEMBERS.into_iter();
        let facts =
            kinds.flat_map(|kind| self.of_kind(kind).map(move |(subject, _)| (kind, subject)));
        let over = facts.filter(|(kind, subject)| self.is_obsolete(*kind, subject, limits));
        let over: Vec<Key> = over.map(|(kind, subject)| (kind, subject.into())).collect();
        self.remove_all(over)
    }

    fn remove_all(&mut self, mut keys: Vec<Key>) -> Vec<Write> {
        keys.retain(|key| self.facts.contains_key(key));
        keys.into_iter().map(|(kind, subject)| self.remove(kind, subject)).collect()
    }

    pub(crate) fn is_deleted(&self, network: NetworkId) -> bool {
        self.get(FactKind::DELETED, network.as_bytes()).is_some()
    }

    fn network_of(&self, kind: FactKind, subject: &[u8]) -> Option<NetworkId> {
        self.joins.get(&kind).and_then(|join| join.network(subject))
    }

    /// Drops all cluster-wide records of a deleted network, and returns the writes.
    pub(crate) fn drop_parts(&mut self, network: NetworkId) -> Vec<Write> {
        let mut over: Vec<Key> = Vec::new();
        for (&kind, join) in &self.joins {
            let Some(first) = join.parts(network) else { continue };
            let from = (kind, Box::from(first.as_slice()));
            let parts = self.facts.range(from..).map(|(key, _)| key);
            let parts =
                parts.take_while(|(of, subject)| *of == kind && subject.starts_with(&first));
            over.extend(parts.cloned());
        }
        self.remove_all(over)
    }

    /// Drops the cluster-wide records loaded from disk that belong to a deleted network or a
    /// removed node.
    pub(crate) fn drop_left_over(&mut self, limits: &Limits) -> Vec<Write> {
        let ids =
            self.of_kind(FactKind::DELETED).filter_map(|(subject, _)| subject.try_into().ok());
        let deleted: Vec<NetworkId> = ids.map(NetworkId::from_bytes).collect();
        let parts = deleted.into_iter().flat_map(|network| self.drop_parts(network));
        let mut writes: Vec<Write> = parts.collect();
        writes.extend(self.drop_of_all_gone(limits));
        writes
    }

    fn remove(&mut self, kind: FactKind, subject: Box<[u8]>) -> Write {
        let key = key_hash(kind, &subject);
        let write = Write { space: Space::Facts, key: disk_key(kind, &subject), value: None };
        if let Some(state) = self.facts.remove(&(kind, subject)) {
            let sum = &mut self.buckets[usize::from(bucket(key))];
            *sum = sum.wrapping_sub(term(key, &state));
        }
        write
    }

    /// Restores a fact from disk.
    pub(crate) fn restore(&mut self, key: &[u8], state: &[u8]) -> Option<()> {
        let (kind, subject) = key.split_first()?;
        self.set(FactKind(*kind), subject, state);
        Some(())
    }

    /// Returns (key hash, state hash) for the cluster-wide records in these hash buckets, sorted.
    pub(crate) fn digest(&self, buckets: &[u8]) -> Vec<(u64, u64)> {
        let mut items: Vec<_> = self
            .iter()
            .map(|(kind, subject, state)| {
                let key = key_hash(kind, subject);
                (key, state_hash(key, state))
            })
            .filter(|(key, _)| buckets.binary_search(&bucket(*key)).is_ok())
            .collect();
        items.sort_unstable();
        items
    }

    /// Returns the cluster-wide records whose key hashes are in `keys`, which must be sorted.
    pub(crate) fn pick(&self, keys: &[u64]) -> Vec<WireFact> {
        self.iter()
            .filter(|(kind, subject, _)| keys.binary_search(&key_hash(*kind, subject)).is_ok())
            .map(|(kind, subject, state)| WireFact {
                kind,
                subject: subject.to_vec(),
                state: state.to_vec(),
            })
            .collect()
    }

    fn set(&mut self, kind: FactKind, subject: &[u8], state: &[u8]) {
        let key = key_hash(kind, subject);
        let before = self.get(kind, subject).map_or(0, |state| term(key, state));
        let sum = &mut self.buckets[usize::from(bucket(key))];
        *sum = sum.wrapping_sub(before).wrapping_add(term(key, state));
        if Gone::takes(kind, subject, state) {
            return self.gone.insert(kind, subject);
        }
        self.facts.insert((kind, subject.into()), state.into());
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

fn bound(what: &'static str, size: usize, bound: usize) -> Result<(), FactError> {
    if size > bound {
        return Err(FactError::TooLarge { what, size, bound });
    }
    Ok(())
}

fn disk_key(kind: FactKind, subject: &[u8]) -> Vec<u8> {
    let mut key = vec![kind.0];
    key.extend_from_slice(subject);
    key
}

fn key_hash(kind: FactKind, subject: &[u8]) -> u64 {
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
