//! The result of a lookup, with which a caller inserts, changes or removes the entry.

use super::{Position, SortedMap};

/// A key's place in a [`SortedMap`].
pub enum Entry<'a, K, V> {
    /// The map has the key.
    Occupied(OccupiedEntry<'a, K, V>),
    /// The map lacks the key.
    Vacant(VacantEntry<'a, K, V>),
}

/// An existing entry of a [`SortedMap`].
pub struct OccupiedEntry<'a, K, V> {
    pub(super) map: &'a mut SortedMap<K, V>,
    pub(super) at: Position,
}

/// The place for a new entry of a [`SortedMap`].
pub struct VacantEntry<'a, K, V> {
    pub(super) map: &'a mut SortedMap<K, V>,
    pub(super) at: Position,
    pub(super) key: K,
}

impl<'a, K, V> Entry<'a, K, V> {
    /// Returns the value, after inserting `value` if there was none.
    pub fn or_insert(self, value: V) -> &'a mut V {
        match self {
            Self::Occupied(entry) => entry.into_mut(),
            Self::Vacant(entry) => entry.insert(value),
        }
    }

    /// Returns the value, after inserting the result of `create` if there was none.
    pub fn or_insert_with(self, create: impl FnOnce() -> V) -> &'a mut V {
        match self {
            Self::Occupied(entry) => entry.into_mut(),
            Self::Vacant(entry) => entry.insert(create()),
        }
    }

    /// Returns the value, after inserting the default if there was none.
    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }

    /// Changes the value, if there is one.
    pub fn and_modify(mut self, change: impl FnOnce(&mut V)) -> Self {
        if let Self::Occupied(entry) = &mut self {
            change(entry.get_mut());
        }
        self
    }
}

impl<'a, K, V> OccupiedEntry<'a, K, V> {
    /// Returns the stored key.
    pub const fn key(&self) -> &K {
        &self.map.at(self.at).0
    }

    /// Returns the value.
    pub const fn get(&self) -> &V {
        &self.map.at(self.at).1
    }

    /// Returns the mutable value.
    pub const fn get_mut(&mut self) -> &mut V {
        &mut self.map.at_mut(self.at).1
    }

    /// Returns the mutable value, for as long as the map is borrowed.
    pub const fn into_mut(self) -> &'a mut V {
        &mut self.map.at_mut(self.at).1
    }

    /// Removes the entry, and returns its value.
    pub fn remove(self) -> V {
        self.remove_entry().1
    }

    /// Removes and returns the entry.
    pub fn remove_entry(self) -> (K, V) {
        self.map.remove_at(self.at)
    }
}

impl<'a, K, V> VacantEntry<'a, K, V> {
    /// Inserts the entry, and returns its value.
    pub fn insert(self, value: V) -> &'a mut V {
        let at = self.map.insert_at(self.at, (self.key, value));
        &mut self.map.at_mut(at).1
    }
}
