//! Walks a connection table, and decides which connections to delete.

use std::cmp::Reverse;
use std::net::IpAddr;

use weft_collections::{SharedSort, SortedMap, SortedSet};

use crate::bpf::map::Map;
use crate::kernel::error::NetlinkError;

/// `RESERVE_FROM` in `connection_table.h`.
const NEARLY_FULL: i64 = 100_000;
/// `CONNECTIONS_MAX` in `connection_table.h`.
const DEFAULT_CAPACITY: i64 = 131_072;
/// Longer than TCP's default keepalive time of two hours.
const ABANDONED_AFTER_NS: u64 = 3 * 3600 * 1_000_000_000;

/// `enum usage_slot` in `connection_table.h`.
const BASELINE: u32 = 0;
const GROWTH: u32 = 1;
const REFUSALS: u32 = 2;
const RESERVES: u32 = 3;

/// The container that a connection counts towards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct User {
    /// The network's number in the program, or 0 if the table's keys have none.
    pub(crate) network: u16,
    pub(crate) address: IpAddr,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Connection<K> {
    pub(crate) key: K,
    pub(crate) user: User,
    /// The other end.
    pub(crate) peer: IpAddr,
    pub(crate) seen_ns: u64,
    pub(crate) is_half_closed: bool,
}

/// A program's map of established connections.
pub(crate) trait Entries: Send + 'static {
    type Key: Copy + Ord;
    /// What else the program learns from a walk.
    type Summary: Default;

    /// The number of connections that fit into the map.
    fn capacity(&self) -> usize;

    /// Walks the map. A connection may be listed twice.
    fn connections(&mut self) -> Vec<Connection<Self::Key>>;

    /// Deletes a connection, and returns whether it still existed.
    fn remove(&mut self, key: &Self::Key) -> Result<bool, NetlinkError>;

    fn take_summary(&mut self) -> Self::Summary {
        Self::Summary::default()
    }
}

/// The map `table_usage`, whose values are signed.
#[derive(Debug)]
pub(crate) struct Usage(pub(crate) Map<u32, u64>);

impl Usage {
    fn get(&self, slot: u32) -> i64 {
        self.0.get(&slot).unwrap_or_default().cast_signed()
    }

    pub(super) fn refusals(&self) -> u64 {
        self.get(REFUSALS).cast_unsigned()
    }

    pub(super) fn is_nearly_full(&self) -> bool {
        self.get(BASELINE) + self.get(GROWTH) >= NEARLY_FULL
    }

    /// Records that the table had `size` connections at this growth, and renews the reserves.
    /// The baseline has an offset, so that every table is nearly full at the same share of its
    /// capacity.
    pub(super) fn reset(
        &mut self,
        size: usize,
        capacity: usize,
        growth: i64,
    ) -> Result<(), NetlinkError> {
        let [size, capacity] = [size, capacity].map(|count| (count as u64).cast_signed());
        let offset = NEARLY_FULL - NEARLY_FULL * capacity / DEFAULT_CAPACITY;
        self.0.insert(&BASELINE, &(size + offset - growth).cast_unsigned())?;
        let mut reserves = (0..).take(self.0.capacity()).skip(RESERVES as usize);
        reserves.try_for_each(|slot| self.0.insert(&slot, &0))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(super) users: SortedSet<User>,
    pub(super) evicted: u64,
    /// After an eviction: the heaviest user, its connections, and how many of them it lost.
    pub(super) heaviest: Option<(User, usize, usize)>,
}

#[derive(Debug)]
pub(crate) struct Sweeper<T> {
    pub(crate) entries: T,
    pub(crate) usage: Usage,
}

impl<T: Entries> Sweeper<T> {
    /// Deletes the connections of the users that are `gone`, and more if the table is nearly full.
    pub(crate) fn sweep(&mut self, gone: &SortedSet<User>) -> Result<Outcome, NetlinkError> {
        let growth = self.usage.get(GROWTH);
        let mut all = self.entries.connections();
        // A walk sees about half of the changes that happen during it.
        let growth = growth.midpoint(self.usage.get(GROWTH));
        all.shared_sort_by_key(|one| one.key);
        all.dedup_by_key(|one| one.key);
        let mut size = all.len();
        for orphan in all.extract_if(.., |one| gone.contains(&one.user)) {
            size -= usize::from(self.entries.remove(&orphan.key)?);
        }
        let mut users: SortedMap<User, (usize, usize)> = SortedMap::new();
        for one in &all {
            users.entry(one.user).or_default().0 += 1;
        }
        let mut outcome = Outcome { users: users.keys().copied().collect(), ..Outcome::default() };
        // This share is below that of `NEARLY_FULL`, so that a table is not walked again and again.
        let capacity = self.entries.capacity();
        if all.len() >= capacity * 3 / 4 {
            for victim in by_priority(&all).skip(capacity / 2) {
                if self.entries.remove(&victim.key)? {
                    users.entry(victim.user).or_default().1 += 1;
                    (size, outcome.evicted) = (size - 1, outcome.evicted + 1);
                }
            }
            let heaviest = users.into_iter().max_by_key(|(_, (held, _))| *held);
            outcome.heaviest = heaviest.map(|(user, (held, evicted))| (user, held, evicted));
        }
        self.usage.reset(size, capacity, growth)?;
        Ok(outcome)
    }
}

/// Orders connections so that those to evict come last. The users take turns, and so do each user's
/// peers, with their most recently active connections first. Connections that have probably ended
/// come after their user's others.
fn by_priority<K>(all: &[Connection<K>]) -> impl Iterator<Item = &Connection<K>> {
    let now_ns = all.iter().map(|one| one.seen_ns).max().unwrap_or_default();
    let seems_ended =
        |one: &Connection<K>| one.is_half_closed || now_ns - one.seen_ns > ABANDONED_AFTER_NS;
    let mut ranked: Vec<_> = all.iter().map(|one| (0, one)).collect();
    ranked.shared_sort_by_key(|(_, one)| Reverse(one.seen_ns));
    take_turns(&mut ranked, |one| (one.user, one.peer));
    ranked.shared_sort_by_key(|(_, one)| seems_ended(one));
    take_turns(&mut ranked, |one| one.user);
    ranked.into_iter().map(|(_, one)| one)
}

/// Interleaves groups, and keeps the order within each.
fn take_turns<T, G: Ord>(ranked: &mut [(u32, &T)], group_of: impl Fn(&T) -> G) {
    let mut counts = SortedMap::new();
    for (rank, item) in ranked.iter_mut() {
        *rank = *counts.entry(group_of(item)).and_modify(|count| *count += 1).or_insert(0);
    }
    ranked.shared_sort_by_key(|(rank, _)| *rank);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A connection whose key is the minute of its last packet.
    fn connection(user: u8, peer: u8, minute: u64) -> Connection<u64> {
        let user = User { network: 1, address: [10, 0, 0, user].into() };
        let (peer, seen_ns) = ([10, 0, 1, peer].into(), minute * 60_000_000_000);
        Connection { key: minute, user, peer, seen_ns, is_half_closed: false }
    }

    fn order(all: &[Connection<u64>]) -> Vec<u64> {
        by_priority(all).map(|one| one.key).collect()
    }

    #[test]
    fn the_heaviest_user_loses_the_oldest_connections_with_its_heaviest_peer() {
        let light = [connection(1, 1, 1), connection(2, 2, 2)];
        let heavy = [3, 4, 5].map(|minute| connection(2, 1, minute));
        assert_eq!(order(&[&light[..], &heavy].concat()), [5, 1, 2, 4, 3]);
    }

    #[test]
    fn connections_that_seem_ended_go_first_but_only_among_their_users_own() {
        let half_closed = Connection { is_half_closed: true, ..connection(2, 3, 502) };
        let [light, abandoned] = [connection(1, 1, 1), connection(2, 2, 2)];
        let all = [light, abandoned, half_closed, connection(2, 1, 500), connection(2, 1, 501)];
        assert_eq!(order(&all), [501, 1, 500, 502, 2]);
    }
}
