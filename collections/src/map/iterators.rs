//! The iterators of [`SortedMap`]. All of them yield entries in key order.

use std::{mem, vec};

use super::{Position, SortedMap};

/// An iterator over all entries of a [`SortedMap`], or over a range of them.
pub struct Iter<'a, K, V> {
    pub(super) chunks: &'a [Vec<(K, V)>],
    pub(super) front: Position,
    /// The position after the last entry to yield.
    pub(super) back: Position,
    /// `None` for a range, because counting its entries would not take logarithmic time.
    pub(super) remaining: Option<usize>,
}

impl<'a, K, V> Iter<'a, K, V> {
    pub(crate) const fn next_entry(&mut self) -> Option<&'a (K, V)> {
        if !self.take_one() {
            return None;
        }
        let entries = self.chunks[self.front.chunk].as_slice();
        let entry = &entries[self.front.index];
        self.front.advance(entries.len());
        Some(entry)
    }

    pub(crate) const fn next_entry_back(&mut self) -> Option<&'a (K, V)> {
        if !self.take_one() {
            return None;
        }
        if self.back.index == 0 {
            self.back.chunk -= 1;
            self.back.index = self.chunks[self.back.chunk].len();
        }
        self.back.index -= 1;
        Some(&self.chunks[self.back.chunk].as_slice()[self.back.index])
    }

    /// Returns whether an entry is left, and counts that entry as yielded.
    const fn take_one(&mut self) -> bool {
        if let Some(remaining @ 1..) = &mut self.remaining {
            *remaining -= 1;
        }
        self.front.chunk != self.back.chunk || self.front.index != self.back.index
    }

    pub(crate) fn bounds(&self) -> (usize, Option<usize>) {
        (self.remaining.unwrap_or(0), self.remaining)
    }
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self { ..*self }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        self.next_entry().map(|(key, value)| (key, value))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.bounds()
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.next_entry_back().map(|(key, value)| (key, value))
    }
}

/// Defines an iterator that borrows one field of each entry.
macro_rules! field_iterator {
    ($(#[$doc:meta])* $name:ident, $item:ident, $field:tt) => {
        $(#[$doc])*
        pub struct $name<'a, K, V>(pub(crate) Iter<'a, K, V>);

        impl<K, V> Clone for $name<'_, K, V> {
            fn clone(&self) -> Self {
                Self(self.0.clone())
            }
        }

        impl<'a, K, V> Iterator for $name<'a, K, V> {
            type Item = &'a $item;

            fn next(&mut self) -> Option<Self::Item> {
                Some(&self.0.next_entry()?.$field)
            }

            fn size_hint(&self) -> (usize, Option<usize>) {
                self.0.bounds()
            }
        }

        impl<K, V> DoubleEndedIterator for $name<'_, K, V> {
            fn next_back(&mut self) -> Option<Self::Item> {
                Some(&self.0.next_entry_back()?.$field)
            }
        }
    };
}

field_iterator! {
    /// An iterator over the keys of a [`SortedMap`].
    Keys, K, 0
}

field_iterator! {
    /// An iterator over the values of a [`SortedMap`].
    Values, V, 1
}

/// An iterator over the entries of a [`SortedMap`], with mutable values.
pub struct IterMut<'a, K, V> {
    pub(super) chunks: &'a mut [Vec<(K, V)>],
    pub(super) current: &'a mut [(K, V)],
}

impl<'a, K, V> Iterator for IterMut<'a, K, V> {
    type Item = (&'a K, &'a mut V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.current.is_empty() {
            let [chunk, rest @ ..] = mem::take(&mut self.chunks) else { return None };
            (self.current, self.chunks) = (chunk, rest);
        }
        let [(key, value), rest @ ..] = mem::take(&mut self.current) else { return None };
        self.current = rest;
        Some((key, value))
    }
}

/// An iterator over the mutable values of a [`SortedMap`].
pub struct ValuesMut<'a, K, V>(pub(super) IterMut<'a, K, V>);

impl<'a, K, V> Iterator for ValuesMut<'a, K, V> {
    type Item = &'a mut V;

    fn next(&mut self) -> Option<Self::Item> {
        Some(self.0.next()?.1)
    }
}

/// An iterator that owns the entries of a [`SortedMap`].
pub struct IntoIter<K, V> {
    chunks: vec::IntoIter<Vec<(K, V)>>,
    current: vec::IntoIter<(K, V)>,
    remaining: usize,
}

impl<K, V> Iterator for IntoIter<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        if self.current.len() == 0 {
            self.current = self.chunks.next()?.into_iter();
        }
        self.remaining -= 1;
        self.current.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl<K, V> DoubleEndedIterator for IntoIter<K, V> {
    fn next_back(&mut self) -> Option<(K, V)> {
        self.remaining = self.remaining.checked_sub(1)?;
        match self.chunks.as_mut_slice() {
            [] => self.current.next_back(),
            [.., last] if last.len() > 1 => last.pop(),
            _ => self.chunks.next_back()?.pop(),
        }
    }
}

/// An iterator that owns the keys of a [`SortedMap`].
pub struct IntoKeys<K, V>(pub(super) IntoIter<K, V>);

impl<K, V> Iterator for IntoKeys<K, V> {
    type Item = K;

    fn next(&mut self) -> Option<K> {
        Some(self.0.next()?.0)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

/// An iterator that owns the values of a [`SortedMap`].
pub struct IntoValues<K, V>(pub(super) IntoIter<K, V>);

impl<K, V> Iterator for IntoValues<K, V> {
    type Item = V;

    fn next(&mut self) -> Option<V> {
        Some(self.0.next()?.1)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<K, V> DoubleEndedIterator for IntoValues<K, V> {
    fn next_back(&mut self) -> Option<V> {
        Some(self.0.next_back()?.1)
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> IntoIter<K, V> {
        let current = Vec::new().into_iter();
        IntoIter { chunks: self.chunks.into_iter(), current, remaining: self.len }
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> IterMut<'a, K, V> {
        self.iter_mut()
    }
}
