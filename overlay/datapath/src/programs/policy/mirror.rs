//! An eBPF map with a copy of its entries, so that an update writes only the differences.

use std::collections::BTreeMap;

use aya::Ebpf;
use aya::maps::{HashMap, Map, MapData};

use crate::bpf::{self, failed, field};
use crate::kernel::error::NetlinkError;

pub(super) type Entries<const K: usize, const V: usize> = BTreeMap<[u8; K], [u8; V]>;

pub(super) struct Mirror<const K: usize, const V: usize> {
    map: HashMap<MapData, [u8; K], [u8; V]>,
    /// The entries of each network, by its number.
    entries: BTreeMap<u16, Entries<K, V>>,
}

impl<const K: usize, const V: usize> Mirror<K, V> {
    /// Takes a hash map or an LPM trie, and reads what the previous agent wrote into it. A trie's
    /// key starts with the prefix length, and is otherwise used like a hash map's.
    pub(super) fn take(loaded: &mut Ebpf, name: &str) -> Result<Self, NetlinkError> {
        let (map, number_at) = match loaded.take_map(name).expect("the object defines this name") {
            Map::LpmTrie(data) => (Map::HashMap(data), 4),
            map => (map, 0),
        };
        let map: HashMap<_, [u8; K], [u8; V]> =
            map.try_into().map_err(|error| failed(&format!("use eBPF map `{name}`"), error))?;
        let mut entries = BTreeMap::<u16, Entries<K, V>>::new();
        for entry in &map {
            let (key, value) = entry.map_err(|error| failed("read the policy tables", error))?;
            let number = u32::from_ne_bytes(field(&key, number_at)).try_into().unwrap_or(0);
            entries.entry(number).or_default().insert(key, value);
        }
        Ok(Self { map, entries })
    }

    pub(super) fn numbers(&self) -> impl Iterator<Item = u16> {
        self.entries.keys().copied()
    }

    pub(super) fn get(&self, number: u16, key: &[u8; K]) -> Option<&[u8; V]> {
        self.entries.get(&number)?.get(key)
    }

    /// Adds or replaces entries of a network.
    pub(super) fn insert(&mut self, number: u16, new: &Entries<K, V>) -> Result<(), NetlinkError> {
        let entries = self.entries.entry(number).or_default();
        for (key, value) in new {
            if entries.get(key) != Some(value) {
                let inserted = self.map.insert(key, value, 0);
                inserted.map_err(|error| failed("write the policy tables", error))?;
                entries.insert(*key, *value);
            }
        }
        Ok(())
    }

    /// Deletes a network's entries, except those whose key `is_kept`.
    pub(super) fn retain(
        &mut self,
        number: u16,
        is_kept: impl Fn(&[u8; K]) -> bool,
    ) -> Result<(), NetlinkError> {
        let Some(entries) = self.entries.get_mut(&number) else { return Ok(()) };
        for key in entries.keys().filter(|key| !is_kept(key)).copied().collect::<Vec<_>>() {
            bpf::tolerate_absence(self.map.remove(&key))?;
            entries.remove(&key);
        }
        Ok(())
    }
}
