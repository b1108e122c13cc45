//! Compares the collections with the standard library's.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::ops::Bound;

use bincode::config::standard;
use proptest::collection::vec;
use proptest::prelude::*;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::map::CHUNK_MAX;
use crate::{SharedSort, SortedMap, SortedSet};

/// Enough keys for many chunks, and few enough for operations to meet existing keys.
const KEYS: u16 = 8 * CHUNK_MAX as u16;

#[derive(Debug, Clone)]
enum Change {
    /// Inserts a run of ascending or descending keys, which fills and splits chunks.
    Insert(Vec<u16>),
    Remove(Vec<u16>),
    Increment(u16),
    PopEnds,
    RetainMultiplesOf(u16),
    ExtractMultiplesOf {
        divisor: u16,
        count: usize,
    },
    DoubleValues,
}

fn keys() -> impl Strategy<Value = Vec<u16>> {
    let run = (0..KEYS, 0..150_u16).prop_map(|(first, len)| (first..first + len).collect());
    let reversed = run.clone().prop_map(|run: Vec<u16>| run.into_iter().rev().collect());
    prop_oneof![run, reversed, vec(0..KEYS, 0..150)]
}

fn change() -> impl Strategy<Value = Change> {
    prop_oneof![
        4 => keys().prop_map(Change::Insert),
        2 => keys().prop_map(Change::Remove),
        1 => (0..KEYS).prop_map(Change::Increment),
        1 => Just(Change::PopEnds),
        1 => (1..9_u16).prop_map(Change::RetainMultiplesOf),
        1 => (1..4_u16, 0..200_usize)
            .prop_map(|(divisor, count)| Change::ExtractMultiplesOf { divisor, count }),
        1 => Just(Change::DoubleValues),
    ]
}

fn bound() -> impl Strategy<Value = Bound<u16>> {
    prop_oneof![
        (0..KEYS).prop_map(Bound::Included),
        (0..KEYS).prop_map(Bound::Excluded),
        Just(Bound::Unbounded),
    ]
}

/// Applies a change to either kind of map, and describes what the map returned.
macro_rules! apply {
    ($map:ident, $change:expr) => {
        match $change.clone() {
            Change::Insert(keys) => describe(keys.iter().zip(0..).map(|(k, v)| $map.insert(*k, v))),
            Change::Remove(keys) => describe(keys.iter().map(|key| $map.remove_entry(key))),
            Change::Increment(key) => {
                describe([*$map.entry(key).and_modify(|value| *value ^= 1).or_insert(7)])
            }
            Change::PopEnds => {
                describe([$map.pop_first(), $map.pop_last()])
                    + &describe($map.first_entry().map(|entry| entry.remove_entry()))
            }
            Change::RetainMultiplesOf(divisor) => {
                let mut visited = Vec::new();
                $map.retain(|key, _| {
                    visited.push(*key);
                    key % divisor == 0
                });
                describe(visited)
            }
            Change::ExtractMultiplesOf { divisor, count } => {
                describe($map.extract_if(.., |key, _| key % divisor == 0).take(count))
            }
            Change::DoubleValues => describe($map.values_mut().map(|value| {
                *value = value.wrapping_mul(2);
                *value
            })),
        }
    };
}

fn describe(items: impl IntoIterator<Item: Debug>) -> String {
    format!("{:?}", items.into_iter().collect::<Vec<_>>())
}

/// Takes items from both ends in turn, until the ends meet.
fn from_both_ends<T>(mut items: impl DoubleEndedIterator<Item = T>) -> Vec<Option<T>> {
    let mut taken = Vec::new();
    while let Some(item) = items.next() {
        taken.extend([Some(item), items.next_back()]);
    }
    taken.push(items.next_back());
    taken
}

fn assert_same_encoding<T>(ours: &T, reference: &(impl Serialize + Debug))
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    let bytes = bincode::serde::encode_to_vec(reference, standard()).unwrap();
    assert_eq!(bincode::serde::encode_to_vec(ours, standard()).unwrap(), bytes);
    assert_eq!(&bincode::serde::decode_from_slice::<T, _>(&bytes, standard()).unwrap().0, ours);
    let json = serde_json::to_string(reference).unwrap();
    assert_eq!(serde_json::to_string(ours).unwrap(), json);
    assert_eq!(&serde_json::from_str::<T>(&json).unwrap(), ours);
    assert_eq!(format!("{ours:?}"), format!("{reference:?}"));
}

proptest! {
    #[test]
    fn a_map_behaves_like_a_btree(steps in vec((change(), bound(), bound(), 0..KEYS), 0..25)) {
        let (mut map, mut reference) = (SortedMap::<u16, u32>::new(), BTreeMap::<u16, u32>::new());
        for (change, start, end, key) in steps {
            assert_eq!(apply!(map, change), apply!(reference, change));
            assert_eq!(from_both_ends(map.iter()), from_both_ends(reference.iter()));
            assert_eq!(map.len(), reference.len());
            assert_eq!(map.keys().skip(1).size_hint(), reference.keys().skip(1).size_hint());
            assert_eq!(map.get_key_value(&key), reference.get_key_value(&key));
            assert_eq!(map.last_key_value(), reference.last_key_value());
            // A B-tree panics on an inverted range.
            let in_range = reference.iter().filter(|(key, _)| {
                std::ops::RangeBounds::contains(&(start, end), *key)
            });
            assert_eq!(from_both_ends(map.range((start, end))), from_both_ends(in_range));
        }
        assert_same_encoding(&map, &reference);
        assert_eq!(from_both_ends(map.into_iter()), from_both_ends(reference.into_iter()));
    }

    #[test]
    fn the_shared_sort_is_stable(mut ours in vec((0..20_u8, any::<u32>()), 0..100)) {
        let mut reference = ours.clone();
        reference.sort_by_key(|(key, _)| *key);
        ours.shared_sort_by_key(|(key, _)| *key);
        assert_eq!(ours, reference);
    }

    #[test]
    fn a_set_behaves_like_a_btree(left in keys(), right in keys()) {
        let [ours, our_other] = [&left, &right].map(|keys| SortedSet::from_iter(keys.clone()));
        let [reference, other] = [left, right].map(BTreeSet::from_iter);
        assert_eq!(describe(&ours - &our_other), describe(&reference - &other));
        assert_eq!(describe(&ours & &our_other), describe(&reference & &other));
        assert_eq!(ours.is_subset(&our_other), reference.is_subset(&other));
        assert_eq!(ours.is_disjoint(&our_other), reference.is_disjoint(&other));
        assert_eq!(ours.cmp(&our_other), reference.cmp(&other));
        assert_eq!(ours == our_other, reference == other);
        assert_same_encoding(&ours, &reference);
    }
}

#[test]
fn insertion_keeps_an_equal_key_but_collecting_replaces_it() {
    let [first, second] = [(); 2].map(|()| Box::new(1));
    let address = |key: Option<&&u8>| key.map(|key| std::ptr::from_ref(*key));
    let keys = [&*first, &*second];
    let (mut ours, mut reference) = (SortedSet::from(keys), BTreeSet::from_iter(keys));
    assert_eq!(address(ours.first()), address(reference.first()));
    assert_eq!(ours.insert(keys[0]), reference.insert(keys[0]));
    assert_eq!(address(ours.first()), address(reference.first()));
}
