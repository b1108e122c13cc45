//! A map that keeps its entries in sorted vectors.
//!
//! The code uses plain loops, because every iterator adapter would be compiled for each key and
//! value type.

mod entry;
mod iterators;

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Bound, Index, RangeBounds, RangeFull};

pub use entry::{Entry, OccupiedEntry, VacantEntry};
pub use iterators::{IntoIter, IntoKeys, IntoValues, Iter, IterMut, Keys, Values, ValuesMut};

/// The maximum number of entries in a chunk, and thus of entries that one change moves.
pub(crate) const CHUNK_MAX: usize = 64;

/// A map that iterates in key order, like `BTreeMap`.
///
/// A lookup takes logarithmic time. An insertion or removal also moves up to 64 entries. If it
/// splits or empties a chunk, it moves the list of chunks too, which is negligible up to millions
/// of entries.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    /// The entries in key order. No chunk is empty.
    chunks: Vec<Vec<(K, V)>>,
    len: usize,
}

/// The place of an entry, or of the gap before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    chunk: usize,
    index: usize,
}

impl Position {
    const FIRST: Self = Self { chunk: 0, index: 0 };

    /// Moves to the next entry, given the length of the current chunk.
    #[inline]
    const fn advance(&mut self, chunk_len: usize) {
        self.index += 1;
        if self.index == chunk_len {
            *self = Self { chunk: self.chunk + 1, index: 0 };
        }
    }
}

impl<K, V> SortedMap<K, V> {
    /// Creates an empty map without allocating.
    pub const fn new() -> Self {
        Self { chunks: Vec::new(), len: 0 }
    }

    /// Returns the number of entries.
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the map has no entries.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        *self = Self::new();
    }

    /// Iterates over the entries.
    pub fn iter(&self) -> Iter<'_, K, V> {
        let (front, back) = (Position::FIRST, self.end());
        Iter { chunks: &self.chunks, front, back, remaining: Some(self.len) }
    }

    /// Iterates over the entries, with mutable values.
    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut { chunks: &mut self.chunks, current: &mut [] }
    }

    /// Iterates over the keys.
    pub fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.iter())
    }

    /// Iterates over the values.
    pub fn values(&self) -> Values<'_, K, V> {
        Values(self.iter())
    }

    /// Iterates over the mutable values.
    pub fn values_mut(&mut self) -> ValuesMut<'_, K, V> {
        ValuesMut(self.iter_mut())
    }

    /// Consumes the map, and iterates over its keys.
    pub fn into_keys(self) -> IntoKeys<K, V> {
        IntoKeys(self.into_iter())
    }

    /// Consumes the map, and iterates over its values.
    pub fn into_values(self) -> IntoValues<K, V> {
        IntoValues(self.into_iter())
    }

    /// Returns the entry with the smallest key.
    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    /// Returns the entry with the greatest key.
    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    /// Returns the entry with the smallest key, to change or remove it.
    pub fn first_entry(&mut self) -> Option<OccupiedEntry<'_, K, V>> {
        if self.len == 0 { None } else { Some(OccupiedEntry { map: self, at: Position::FIRST }) }
    }

    /// Removes and returns the entry with the smallest key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        if self.len == 0 { None } else { Some(self.remove_at(Position::FIRST)) }
    }

    /// Removes and returns the entry with the greatest key.
    pub fn pop_last(&mut self) -> Option<(K, V)> {
        let index = self.chunks.last()?.len() - 1;
        Some(self.remove_at(Position { chunk: self.chunks.len() - 1, index }))
    }

    /// Keeps only the entries for which `keep` returns true.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        let mut at = Position::FIRST;
        while self.remove_next(&mut at, &mut |key, value| !keep(key, value)).is_some() {}
    }

    /// Removes and yields the entries for which `extract` returns true. Entries that the iterator
    /// does not reach stay in the map.
    pub fn extract_if(
        &mut self,
        _: RangeFull,
        mut extract: impl FnMut(&K, &mut V) -> bool,
    ) -> impl Iterator<Item = (K, V)> {
        let mut at = Position::FIRST;
        std::iter::from_fn(move || self.remove_next(&mut at, &mut extract))
    }

    /// Removes the first matching entry from `at` on, and leaves `at` at the entry after it.
    fn remove_next(
        &mut self,
        at: &mut Position,
        matches: &mut dyn FnMut(&K, &mut V) -> bool,
    ) -> Option<(K, V)> {
        while at.chunk < self.chunks.len() {
            if at.index == self.chunks[at.chunk].len() {
                *at = Position { chunk: at.chunk + 1, index: 0 };
                continue;
            }
            let (key, value) = self.at_mut(*at);
            if matches(key, value) {
                return Some(self.remove_at(*at));
            }
            at.index += 1;
        }
        None
    }

    const fn end(&self) -> Position {
        Position { chunk: self.chunks.len(), index: 0 }
    }

    const fn at(&self, at: Position) -> &(K, V) {
        &self.chunks.as_slice()[at.chunk].as_slice()[at.index]
    }

    const fn at_mut(&mut self, at: Position) -> &mut (K, V) {
        &mut self.chunks.as_mut_slice()[at.chunk].as_mut_slice()[at.index]
    }

    /// Inserts an entry before `at`, and returns the new entry's position.
    fn insert_at(&mut self, mut at: Position, entry: (K, V)) -> Position {
        if at.chunk == self.chunks.len() {
            // Ascending keys fill each chunk completely.
            match self.chunks.as_slice() {
                [.., last] if last.len() < CHUNK_MAX => {
                    at = Position { chunk: at.chunk - 1, index: last.len() };
                }
                _ => self.chunks.insert(at.chunk, Vec::new()),
            }
        } else if self.chunks[at.chunk].len() == CHUNK_MAX {
            let upper = self.chunks[at.chunk].split_off(CHUNK_MAX / 2);
            self.chunks.insert(at.chunk + 1, upper);
            if at.index >= CHUNK_MAX / 2 {
                at = Position { chunk: at.chunk + 1, index: at.index - CHUNK_MAX / 2 };
            }
        }
        self.chunks[at.chunk].insert(at.index, entry);
        self.len += 1;
        at
    }

    /// Removes an entry. The entries before it keep their positions.
    fn remove_at(&mut self, at: Position) -> (K, V) {
        let chunk = &mut self.chunks[at.chunk];
        let entry = chunk.remove(at.index);
        self.len -= 1;
        if chunk.is_empty() {
            self.chunks.remove(at.chunk);
        } else if chunk.len() * 4 < chunk.capacity() {
            chunk.shrink_to(chunk.len() * 2);
        }
        entry
    }

    /// Returns the position of `key`, or as an error that of the first greater key.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let chunks = self.chunks.as_slice();
        let (mut low, mut high) = (0, chunks.len());
        while low < high {
            let middle = (low + high) / 2;
            let entries = chunks[middle].as_slice();
            match key.cmp(entries[entries.len() - 1].0.borrow()) {
                Ordering::Less => high = middle,
                Ordering::Equal => return Ok(Position { chunk: middle, index: entries.len() - 1 }),
                Ordering::Greater => low = middle + 1,
            }
        }
        let chunk = low;
        if chunk == chunks.len() {
            return Err(Position { chunk, index: 0 });
        }
        let entries = chunks[chunk].as_slice();
        let (mut low, mut high) = (0, entries.len() - 1);
        while low < high {
            let index = (low + high) / 2;
            match key.cmp(entries[index].0.borrow()) {
                Ordering::Less => high = index,
                Ordering::Equal => return Ok(Position { chunk, index }),
                Ordering::Greater => low = index + 1,
            }
        }
        Err(Position { chunk, index: low })
    }

    /// Returns the position of the first key that is greater than `key`.
    fn search_after<Q: Ord + ?Sized>(&self, key: &Q) -> Position
    where
        K: Borrow<Q>,
    {
        match self.search(key) {
            Ok(mut at) => {
                at.advance(self.chunks[at.chunk].len());
                at
            }
            Err(at) => at,
        }
    }

    /// Returns whether the map has an entry for `key`.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }

    /// Returns the value of `key`.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let Ok(at) = self.search(key) else { return None };
        Some(&self.at(at).1)
    }

    /// Returns the stored key and the value of `key`.
    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let Ok(at) = self.search(key) else { return None };
        let (key, value) = self.at(at);
        Some((key, value))
    }

    /// Returns the mutable value of `key`.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let Ok(at) = self.search(key) else { return None };
        Some(&mut self.at_mut(at).1)
    }

    /// Removes the entry for `key`, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let Ok(at) = self.search(key) else { return None };
        Some(self.remove_at(at).1)
    }

    /// Removes and returns the entry for `key`.
    pub fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let Ok(at) = self.search(key) else { return None };
        Some(self.remove_at(at))
    }

    /// Iterates over the entries whose keys are in `range`. An inverted range is empty.
    pub fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(&self, range: R) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let front = match range.start_bound() {
            Bound::Included(key) => self.search(key).unwrap_or_else(|at| at),
            Bound::Excluded(key) => self.search_after(key),
            Bound::Unbounded => Position::FIRST,
        };
        let back = match range.end_bound() {
            Bound::Included(key) => self.search_after(key),
            Bound::Excluded(key) => self.search(key).unwrap_or_else(|at| at),
            Bound::Unbounded => self.end(),
        };
        Iter { chunks: &self.chunks, front, back: back.max(front), remaining: None }
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    /// Sets the value of `key`, and returns the previous value. An equal stored key is kept.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.search(&key) {
            Ok(at) => Some(std::mem::replace(&mut self.at_mut(at).1, value)),
            Err(at) => {
                self.insert_at(at, (key, value));
                None
            }
        }
    }

    /// Like [`Self::insert`], but also replaces an equal stored key, as collecting a B-tree does.
    pub(crate) fn replace(&mut self, key: K, value: V) {
        match self.search(&key) {
            Ok(at) => *self.at_mut(at) = (key, value),
            Err(at) => drop(self.insert_at(at, (key, value))),
        }
    }

    /// Returns the entry for `key`, to insert or change it with one lookup.
    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        match self.search(&key) {
            Ok(at) => Entry::Occupied(OccupiedEntry { map: self, at }),
            Err(at) => Entry::Vacant(VacantEntry { map: self, at, key }),
        }
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

// Equal maps can have different chunks, so the comparisons cannot be derived.
impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        if self.len != other.len {
            return false;
        }
        let (mut ours, mut theirs) = (self.iter(), other.iter());
        while let (Some(our), Some(their)) = (ours.next_entry(), theirs.next_entry()) {
            if our.0 != their.0 || our.1 != their.1 {
                return false;
            }
        }
        true
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: PartialOrd, V: PartialOrd> PartialOrd for SortedMap<K, V> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        self.iter().partial_cmp(other)
    }
}

impl<K: Ord, V: Ord> Ord for SortedMap<K, V> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.iter().cmp(other)
    }
}

impl<K: Hash, V: Hash> Hash for SortedMap<K, V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_usize(self.len);
        for entry in self {
            entry.hash(state);
        }
    }
}

impl<K: Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SortedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map has the key")
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<'a, K: Ord + Copy, V: Copy> Extend<(&'a K, &'a V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (&'a K, &'a V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(*key, *value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        for (key, value) in entries {
            map.replace(key, value);
        }
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_that_shrinks_frees_its_memory() {
        let mut map: SortedMap<usize, ()> = (0..100 * CHUNK_MAX).map(|key| (key, ())).collect();
        map.retain(|key, ()| key % CHUNK_MAX == 0);
        let capacity: usize = map.chunks.iter().map(Vec::capacity).sum();
        assert!(capacity <= 4 * map.len(), "{capacity} slots for {} entries", map.len());
    }
}
