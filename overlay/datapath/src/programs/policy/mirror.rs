//! An eBPF map with a copy of its entries, so that an update writes only the differences.

use weft_collections::SortedMap;

use crate::bpf::map::{CType, Map};
use crate::kernel::error::NetlinkError;

#[derive(Debug)]
pub(super) struct Mirror<K: CType, V: CType> {
    map: Map<K, V>,
    /// The entries of each network, by its number.
    entries: SortedMap<u16, SortedMap<K, V>>,
}

impl<K: CType, V: CType> Mirror<K, V> {
    /// Reads what the previous agent wrote. `network` returns the number in a key.
    pub(super) fn new(map: Map<K, V>, network: fn(&K) -> u32) -> Self {
        let mut entries = SortedMap::<u16, SortedMap<K, V>>::new();
        for (key, value) in map.entries() {
            entries.entry(network(&key).try_into().unwrap_or(0)).or_default().insert(key, value);
        }
        Self { map, entries }
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = u16> {
        self.entries.keys().copied()
    }

    pub(super) fn get(&self, number: u16, key: &K) -> Option<&V> {
        self.entries.get(&number)?.get(key)
    }

    pub(super) fn entries(&self, number: u16) -> impl Iterator<Item = (&K, &V)> {
        self.entries.get(&number).into_iter().flatten()
    }

    /// Adds or replaces entries of a network.
    pub(super) fn insert(
        &mut self,
        number: u16,
        new: &SortedMap<K, V>,
    ) -> Result<(), NetlinkError> {
        let entries = self.entries.entry(number).or_default();
        for (key, value) in new {
            if entries.get(key) != Some(value) {
                self.map.insert(key, value)?;
                entries.insert(*key, *value);
            }
        }
        Ok(())
    }

    /// Deletes the entries of `old` whose keys are not in `new`. `None` stands for all entries.
    pub(super) fn remove_replaced(
        &mut self,
        number: u16,
        old: Option<&SortedMap<K, V>>,
        new: &SortedMap<K, V>,
    ) -> Result<(), NetlinkError> {
        let Some(old) = old else { return self.retain(number, |key| new.contains_key(key)) };
        for key in old.keys().filter(|key| !new.contains_key(*key)) {
            self.map.remove(key)?;
            self.entries.entry(number).or_default().remove(key);
        }
        Ok(())
    }

    /// Deletes a network's entries, except those whose key `is_kept`.
    pub(super) fn retain(
        &mut self,
        number: u16,
        is_kept: impl Fn(&K) -> bool,
    ) -> Result<(), NetlinkError> {
        let Some(entries) = self.entries.get_mut(&number) else { return Ok(()) };
        for key in entries.keys().filter(|key| !is_kept(key)).copied().collect::<Vec<_>>() {
            self.map.remove(&key)?;
            entries.remove(&key);
        }
        Ok(())
    }
}
