//! This node's view of one address space: which node owns each range, and which of this node's own
//! values are free.

use std::collections::VecDeque;
use std::time::Instant;

use weft_api::{EndpointId, NodeId};
use weft_collections::SortedMap;

use crate::allocation::{Allocation, Kind};
use crate::interval::{IntervalMap, IntervalSet, complement, width};
use crate::output::{Output, RecordKind};
use crate::ranges::{Change, Mark, encode_marks, merge};
use crate::record::{Bound, Cursor, Key};
use crate::space::Space;

/// The number of released addresses with a record at which a node starts to reuse them.
const RELEASED_MAX: usize = 1024;

/// The reason for a reuse delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The address was recently in use, or may have been. For example, a restarted node does not
    /// know when its addresses were released.
    Released,
    /// The address was transferred to this node, which does not know when it was last used.
    Gained,
}

/// A reuse delay in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReuseDelay {
    pub(crate) until: Instant,
    pub(crate) cause: Cause,
}

/// The state of one space.
#[derive(Debug)]
pub(crate) struct Pool {
    pub(crate) space: Space,
    node: NodeId,
    pub(crate) marks: IntervalMap<Mark>,
    /// This node's values whose reuse delay has passed. Stored on disk; after a restart, all other
    /// values that this node owns start a new delay.
    settled: IntervalSet,
    /// The allocated VNIs or default pools. Stored on disk.
    spent: IntervalSet,
    /// The VNIs or default pools that active networks use, regardless of which node allocated them.
    blocked: IntervalSet,
    endpoints: SortedMap<u128, Bound>,
    by_endpoint: SortedMap<EndpointId, u128>,
    allocations: SortedMap<u128, Allocation>,
    rest: IntervalMap<ReuseDelay>,
    /// The values that can be allocated now: those that this node owns, that are allocatable and
    /// not in use, and whose reuse delay has passed (`settled`).
    free: IntervalSet,
    /// The last allocated address, after which sequential allocation continues.
    cursor: Option<Cursor>,
    /// Whether this node has already given a peer a reserve (an extra large range, so that the peer
    /// can keep allocating if this node fails) while owning at most half of the space. A node that
    /// owns so little gives a reserve only once per process start.
    pub(crate) has_split: bool,
    /// The earliest time at which this node may again request values from a peer in advance.
    pub(crate) top_up_after: Option<Instant>,
}

/// Selects one of the two sets that are stored on disk: the values whose reuse delay has passed
/// (`Pool::settled`), or the allocated VNIs or default pools (`Pool::spent`).
#[derive(Debug, Clone, Copy)]
enum Set {
    Settled,
    Spent,
}

impl Pool {
    pub(crate) fn new(space: Space, node: NodeId) -> Self {
        Self {
            space,
            node,
            marks: IntervalMap::default(),
            settled: IntervalSet::default(),
            spent: IntervalSet::default(),
            blocked: IntervalSet::default(),
            endpoints: SortedMap::new(),
            by_endpoint: SortedMap::new(),
            allocations: SortedMap::new(),
            rest: IntervalMap::default(),
            free: IntervalSet::default(),
            cursor: None,
            has_split: false,
            top_up_after: None,
        }
    }

    // ---- reading

    pub(crate) fn owner(&self, at: u128) -> Option<NodeId> {
        self.marks.get(at).map(|mark| mark.owner)
    }

    pub(crate) fn is_free(&self, at: u128) -> bool {
        self.free.get(at).is_some()
    }

    pub(crate) fn resting(&self, at: u128) -> Option<ReuseDelay> {
        self.rest.get(at).copied()
    }

    pub(crate) fn endpoint(&self, at: u128) -> Option<EndpointId> {
        self.endpoints.get(&at).map(|bound| bound.endpoint)
    }

    pub(crate) fn endpoint_offsets(&self) -> impl Iterator<Item = (u128, EndpointId)> {
        self.endpoints.iter().map(|(&at, bound)| (at, bound.endpoint))
    }

    pub(crate) fn of_endpoint(&self, endpoint: EndpointId) -> Option<u128> {
        self.by_endpoint.get(&endpoint).copied()
    }

    pub(crate) fn allocation(&self, at: u128) -> Option<&Allocation> {
        self.allocations.get(&at)
    }

    pub(crate) fn allocated(&self) -> impl Iterator<Item = (u128, &Allocation)> {
        self.allocations.iter().map(|(&at, allocation)| (at, allocation))
    }

    /// What the address is allocated for, if it is allocated without an endpoint (for example, as a
    /// gateway).
    pub(crate) fn held(&self, at: u128) -> Option<&Kind> {
        self.allocation(at).and_then(Allocation::held)
    }

    /// The last known generation (allocation counter) of an address, or zero if it was never
    /// allocated without an endpoint.
    pub(crate) fn generation(&self, at: u128) -> u64 {
        self.allocation(at).map_or(0, Allocation::generation)
    }

    /// The address that is allocated as the gateway, or as the auxiliary address with this name.
    /// `None` for `Kind::Swarm`, which has many addresses.
    pub(crate) fn of_kind(&self, kind: &Kind) -> Option<u128> {
        match kind {
            Kind::Swarm => None,
            Kind::Gateway | Kind::Auxiliary(_) => {
                self.allocated().find(|(_, a)| a.held() == Some(kind)).map(|(at, _)| at)
            }
        }
    }

    pub(crate) fn free_in(&self, low: u128, high: u128) -> impl Iterator<Item = (u128, u128)> {
        self.free.within(low, high).map(|(l, h, ())| (l, h))
    }

    pub(crate) fn first_free(&self, low: u128, high: u128) -> Option<u128> {
        self.free.first_in(low, high)
    }

    /// The next free address after the last allocated one, wrapping around at the end.
    pub(crate) fn next_free(&self, low: u128, high: u128) -> Option<u128> {
        match self.cursor.map(|cursor| cursor.at).filter(|c| (low..high).contains(c)) {
            Some(c) => self.free.first_in(c + 1, high).or_else(|| self.free.first_in(low, c)),
            None => self.free.first_in(low, high),
        }
    }

    /// The next free address that already has a cluster-wide record, if there are enough of them.
    /// Sequential allocation would otherwise leave a record for each address of a large subnet.
    pub(crate) fn next_released(&self, (low, high): (u128, u128)) -> Option<u128> {
        let known = self.allocations.range(low..=high).map(|(at, _)| *at);
        let free: Vec<u128> = known.filter(|at| self.is_free(*at)).collect();
        let free = Some(free).filter(|free| free.len() >= RELEASED_MAX)?;
        let is_next = |at: &&u128| self.cursor.is_none_or(|cursor| **at > cursor.at);
        free.iter().find(is_next).or(free.first()).copied()
    }

    pub(crate) fn free_total(&self) -> u128 {
        self.free.total()
    }

    pub(crate) fn delayed_total(&self, low: u128, high: u128) -> u128 {
        self.rest.within(low, high).map(|(l, h, _)| width(l, h)).fold(0, u128::saturating_add)
    }

    /// The unused address in `ranges` that has been in its reuse delay longest.
    pub(crate) fn oldest_delayed(&self, ranges: &[(u128, u128)]) -> Option<u128> {
        let (first, last) = self.space.usable();
        let cut = ranges.iter().map(|&(low, high)| (low.max(first), high.min(last)));
        let reuse_delays = cut.flat_map(|(low, high)| self.rest.within(low, high));
        let open =
            reuse_delays.filter_map(|(l, h, rest)| Some((rest.until, self.unbound_in(l, h)?)));
        open.min().map(|(_, at)| at)
    }

    /// Whether a request for this specific address can get it from this node: the address is
    /// unused, though possibly in its reuse delay.
    pub(crate) fn is_open(&self, at: u128) -> bool {
        self.is_free(at) || (self.resting(at).is_some() && !self.is_bound(at))
    }

    /// Whether a local endpoint or a cluster-wide allocation uses an address.
    pub(crate) fn is_bound(&self, at: u128) -> bool {
        self.endpoints.contains_key(&at) || self.held(at).is_some()
    }

    fn unbound_in(&self, low: u128, high: u128) -> Option<u128> {
        let mut at = low;
        while self.is_bound(at) {
            at = at.checked_add(1).filter(|next| *next <= high)?;
        }
        Some(at)
    }

    pub(crate) fn used_total(&self) -> u128 {
        let held = self.allocated().filter(|(at, a)| {
            let bound_twice = self.endpoints.contains_key(at);
            a.held().is_some() && !bound_twice && self.owner(*at) == Some(self.node)
        });
        self.spent.total().saturating_add((self.endpoints.len() + held.count()) as u128)
    }

    /// The allocated default pools, by index, that no active network uses.
    pub(crate) fn pending(&self) -> Vec<u128> {
        let unused = self.spent.iter().flat_map(|(l, h, ())| complement(l, h, &self.blocked));
        unused.flat_map(|(low, high)| low..=high).collect()
    }

    pub(crate) fn is_spent(&self, at: u128) -> bool {
        self.spent.get(at).is_some()
    }

    /// The ranges to hand over when this node leaves. They exclude the addresses of endpoints, and
    /// VNIs that were ever allocated, which must not be reused.
    pub(crate) fn leaving(&self) -> IntervalSet {
        let mut pieces = IntervalSet::from_iter(self.ours(0, u128::MAX));
        for at in self.endpoints.keys() {
            pieces.clear(*at, *at);
        }
        if self.space == Space::Vni {
            for (low, high, ()) in self.spent.iter() {
                pieces.clear(low, high);
            }
        }
        pieces
    }

    // ---- restoring

    pub(crate) fn restore_settled(&mut self, low: u128, high: u128) {
        self.settled.set(low, high, ());
    }

    pub(crate) fn restore_spent(&mut self, low: u128, high: u128) {
        self.spent.set(low, high, ());
    }

    pub(crate) fn restore_endpoint(&mut self, at: u128, bound: Bound) {
        self.endpoints.insert(at, bound);
        self.by_endpoint.insert(bound.endpoint, at);
        self.restore_cursor(Cursor { at, stamp: bound.stamp });
    }

    /// Advances the position for sequential allocation, if `cursor` has a later stamp. Records can
    /// therefore be restored in any order.
    pub(crate) fn restore_cursor(&mut self, cursor: Cursor) {
        if self.cursor.is_none_or(|last| last.stamp < cursor.stamp) {
            self.cursor = Some(cursor);
        }
    }

    pub(crate) fn restore_allocation(&mut self, at: u128, allocation: Allocation) {
        self.allocations.insert(at, allocation);
    }

    /// Completes the restore from disk. Starts a reuse delay for each owned range that is not
    /// recorded as having finished its delay, and returns those ranges.
    pub(crate) fn restored(&mut self, until: Instant) -> Vec<(u128, u128)> {
        let owned = IntervalSet::from_iter(self.ours(0, u128::MAX));
        let unsettled: Vec<_> =
            owned.iter().flat_map(|(l, h, ())| complement(l, h, &self.settled)).collect();
        for &(low, high) in &unsettled {
            self.rest.set(low, high, ReuseDelay { until, cause: Cause::Released });
        }
        let (low, high) = self.space.bounds();
        self.refresh(low, high);
        unsettled
    }

    // ---- ranges

    /// Merges ownership records from this node or a peer. Ranges that this node loses are removed
    /// from `settled`, the set of values whose reuse delay has passed. For gained ranges, the
    /// caller must either make them available with `settle`, or start their reuse delay.
    pub(crate) fn join(
        &mut self,
        delta: &IntervalMap<Mark>,
        out: &mut VecDeque<Output>,
    ) -> Vec<Change> {
        let changes = merge(&mut self.marks, delta);
        for change in &changes {
            let was = change.before.is_some_and(|mark| mark.owner == self.node);
            if was && change.after.owner != self.node {
                self.alter(Set::Settled, change.low, change.high, IntervalMap::clear, out);
                self.rest.clear(change.low, change.high);
            }
            self.refresh(change.low, change.high);
        }
        changes
    }

    /// Transfers owned ranges to a node and returns the new ownership records. The caller must not
    /// send these records to a peer before they are stored on disk.
    pub(crate) fn give(
        &mut self,
        pieces: &[(u128, u128)],
        to: NodeId,
        out: &mut VecDeque<Output>,
    ) -> IntervalMap<Mark> {
        let mut delta = IntervalMap::default();
        for &(low, high) in pieces {
            for (l, h, mark) in self.marks.within(low, high) {
                if mark.owner == self.node {
                    delta.set(l, h, Mark { version: mark.version + 1, owner: to });
                }
            }
        }
        self.join(&delta, out);
        out.push_back(self.record(&delta));
        delta
    }

    pub(crate) fn record(&self, delta: &IntervalMap<Mark>) -> Output {
        Output::Record {
            kind: RecordKind::Ranges,
            subject: self.space.subject(),
            delta: encode_marks(delta),
        }
    }

    // ---- reuse delay

    /// Starts the reuse delay for the owned parts of an interval.
    pub(crate) fn start_reuse_delay(
        &mut self,
        low: u128,
        high: u128,
        rest: ReuseDelay,
        out: &mut VecDeque<Output>,
    ) {
        self.alter(Set::Settled, low, high, IntervalMap::clear, out);
        for (l, h) in self.ours(low, high) {
            self.rest.set(l, h, rest);
        }
        self.refresh(low, high);
    }

    /// Ends the expired reuse delays in an interval.
    pub(crate) fn end_reuse_delay(
        &mut self,
        low: u128,
        high: u128,
        now: Instant,
        out: &mut VecDeque<Output>,
    ) {
        let over: Vec<_> = self
            .rest
            .within(low, high)
            .filter(|(_, _, rest)| rest.until <= now)
            .map(|(l, h, _)| (l, h))
            .collect();
        for (l, h) in over {
            self.settle(l, h, out);
        }
    }

    /// Makes received ranges available at once, because their previous owner reports that they were
    /// not recently used. This ends only reuse delays that the transfer itself started, and only
    /// where the range's owner and version still equal those in `delta`.
    pub(crate) fn trust(
        &mut self,
        low: u128,
        high: u128,
        delta: &IntervalMap<Mark>,
        out: &mut VecDeque<Output>,
    ) {
        let mut known = Vec::new();
        for (l, h, given) in delta.within(low, high) {
            for (l, h, mark) in self.marks.within(l, h) {
                if mark == given && mark.owner == self.node {
                    let gained = self.rest.within(l, h).filter(|r| r.2.cause == Cause::Gained);
                    known.extend(gained.map(|(l, h, _)| (l, h)));
                }
            }
        }
        for (l, h) in known {
            self.settle(l, h, out);
        }
    }

    /// Makes the owned parts of an interval available for allocation.
    pub(crate) fn settle(&mut self, low: u128, high: u128, out: &mut VecDeque<Output>) {
        self.rest.clear(low, high);
        for (l, h) in self.ours(low, high) {
            self.alter(Set::Settled, l, h, |set, l, h| set.set(l, h, ()), out);
        }
        self.refresh(low, high);
    }

    // ---- binding

    pub(crate) fn bind(&mut self, at: u128, bound: Bound, out: &mut VecDeque<Output>) {
        out.push_back(Key::Endpoint(self.space, at).put(&bound));
        self.restore_endpoint(at, bound);
        self.refresh(at, at);
    }

    pub(crate) fn unbind(&mut self, at: u128, out: &mut VecDeque<Output>) {
        if let Some(bound) = self.endpoints.remove(&at) {
            self.by_endpoint.remove(&bound.endpoint);
            out.push_back(Key::Endpoint(self.space, at).remove());
            self.refresh(at, at);
        }
    }

    /// Moves an address to another endpoint without a reuse delay.
    pub(crate) fn rebind(&mut self, at: u128, bound: Bound, out: &mut VecDeque<Output>) {
        if let Some(before) = self.endpoints.get(&at) {
            self.by_endpoint.remove(&before.endpoint);
        }
        self.bind(at, bound, out);
    }

    /// Applies a new state of an address that is allocated without an endpoint. Returns `false` if
    /// the state is not newer than the known one. A Swarm allocation also advances the position for
    /// sequential allocation, where `stamp` is the allocation's place in this node's order of
    /// allocations. Gateways and auxiliary addresses do not, because their addresses were requested
    /// explicitly.
    pub(crate) fn set_allocation(
        &mut self,
        at: u128,
        allocation: Allocation,
        stamp: u64,
        out: &mut VecDeque<Output>,
    ) -> bool {
        if self.allocations.get(&at).is_some_and(|known| *known >= allocation) {
            return false;
        }
        if allocation.held() == Some(&Kind::Swarm) {
            let cursor = Cursor { at, stamp };
            out.push_back(Key::Cursor(self.space).put(&cursor));
            self.restore_cursor(cursor);
        }
        self.allocations.insert(at, allocation);
        self.refresh(at, at);
        true
    }

    /// Marks a VNI or default pool as allocated, if this node owns it.
    pub(crate) fn spend(&mut self, at: u128, out: &mut VecDeque<Output>) {
        if self.is_spent(at) || self.owner(at) != Some(self.node) {
            return;
        }
        self.alter(Set::Spent, at, at, |set, low, high| set.set(low, high, ()), out);
        self.refresh(at, at);
    }

    pub(crate) fn unspend(&mut self, low: u128, high: u128, out: &mut VecDeque<Output>) {
        self.alter(Set::Spent, low, high, IntervalMap::clear, out);
        self.refresh(low, high);
    }

    /// Replaces the set of VNIs or default pools that active networks use.
    pub(crate) fn block(&mut self, blocked: IntervalSet) {
        self.blocked = blocked;
        let (low, high) = self.space.bounds();
        self.refresh(low, high);
    }

    /// Adds to the set of VNIs or default pools that active networks use.
    pub(crate) fn block_more(&mut self, low: u128, high: u128) {
        self.blocked.set(low, high, ());
        self.refresh(low, high);
    }

    /// Removes every record of this space.
    pub(crate) fn erase(&self, out: &mut VecDeque<Output>) {
        out.extend(self.endpoints.keys().map(|at| Key::Endpoint(self.space, *at).remove()));
        out.extend(self.settled.iter().map(|(low, _, ())| Key::Settled(self.space, low).remove()));
        out.extend(self.spent.iter().map(|(low, _, ())| Key::Spent(self.space, low).remove()));
        out.extend(self.cursor.map(|_| Key::Cursor(self.space).remove()));
    }

    // ---- internals

    /// The parts of an interval that this node owns.
    pub(crate) fn ours(&self, low: u128, high: u128) -> Vec<(u128, u128)> {
        let ours = self.marks.within(low, high).filter(|(_, _, mark)| mark.owner == self.node);
        ours.map(|(l, h, _)| (l, h)).collect()
    }

    fn refresh(&mut self, low: u128, high: u128) {
        self.free.clear(low, high);
        let (first, last) = self.space.usable();
        let (low, high) = (low.max(first), high.min(last));
        if low > high {
            return;
        }
        for (l, h, mark) in self.marks.within(low, high) {
            if mark.owner == self.node {
                for (l, h, ()) in self.settled.within(l, h) {
                    self.free.set(l, h, ());
                }
            }
        }
        for set in [&self.spent, &self.blocked] {
            for (l, h, ()) in set.within(low, high) {
                self.free.clear(l, h);
            }
        }
        for at in self.endpoints.range(low..=high).map(|(&at, _)| at) {
            self.free.clear(at, at);
        }
        for (&at, allocation) in self.allocations.range(low..=high) {
            if allocation.held().is_some() {
                self.free.clear(at, at);
            }
        }
    }

    /// Applies `change` to `settled` or `spent`, and emits disk writes for the intervals that
    /// changed.
    fn alter(
        &mut self,
        which: Set,
        low: u128,
        high: u128,
        change: fn(&mut IntervalSet, u128, u128),
        out: &mut VecDeque<Output>,
    ) {
        let set = match which {
            Set::Settled => &mut self.settled,
            Set::Spent => &mut self.spent,
        };
        let key = |at| match which {
            Set::Settled => Key::Settled(self.space, at),
            Set::Spent => Key::Spent(self.space, at),
        };
        let before: SortedMap<_, _> = set.touching(low, high).into_iter().collect();
        change(set, low, high);
        let first = before.first_key_value().map_or(low, |(&l, _)| l.min(low));
        let last = before.last_key_value().map_or(high, |(_, &h)| h.max(high));
        let after: SortedMap<_, _> = set.touching(first, last).into_iter().collect();
        out.extend(before.keys().filter(|&l| !after.contains_key(l)).map(|&l| key(l).remove()));
        let changed = after.iter().filter(|&(l, h)| before.get(l) != Some(h));
        out.extend(changed.map(|(&l, h)| key(l).put(h)));
    }
}
