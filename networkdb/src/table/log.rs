//! The log of the writes that one node (the owner) made in one network. It holds the newest record
//! for each key, and the set of sequence numbers received so far (the extent).
//!
//! Invariant: for every received sequence number, one of three things is true. The record is
//! stored, a later record replaced it, or it was a tombstone that has been dropped (at or below
//! `floor`). All numbers up to `head` have been received, so a record with such a number that is
//! not stored is obsolete.

use std::sync::Arc;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_api::NodeId;
use weft_collections::{SharedSort, SortedMap};

use super::ranges::Ranges;
use super::record::{EntryKey, Record};
use crate::sync::Limits;
use crate::sync::message::{Delta, DeltaKind};
use crate::sync::output::Bound;

/// The sequence numbers of a log that a node has received.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Extent {
    /// All sequence numbers up to and including this one have been received.
    pub head: u64,
    /// The ranges received above `head`.
    pub above: Ranges,
}

impl Extent {
    /// Returns whether `seq` is included.
    pub fn covers(&self, seq: u64) -> bool {
        seq <= self.head || self.above.contains(seq)
    }

    /// Returns whether this set of received sequence numbers includes all of `other`.
    pub fn includes(&self, other: &Self) -> bool {
        let holds = |first, last| {
            last <= self.head || self.above.spans(u64::max(first, self.head + 1), last)
        };
        holds(1, other.head) && other.above.iter().all(|(first, last)| holds(first, last))
    }

    /// Returns whether no sequence number has been received.
    pub fn is_empty(&self) -> bool {
        self.head == 0 && self.above.is_empty()
    }
}

/// The stored record for one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) seq: u64,
    pub(crate) stamp: u64,
    pub(crate) value: Option<Arc<[u8]>>,
}

/// The classification of an incoming record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The record has not been received before.
    New,
    /// The record was received before, or has been superseded.
    Stale,
    /// The log already has a different record with the same sequence number.
    Conflict,
    /// Storing it would exceed a limit.
    Full(Bound),
}

/// The progress of receiving a whole log as a series of `DeltaKind::Map` deltas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Series {
    from: NodeId,
    head: u64,
    upto: u64,
}

/// One owner's log in one network.
#[derive(Debug, Clone, Default)]
pub(crate) struct Log {
    extent: Extent,
    floor: u64,
    live: SortedMap<EntryKey, Held>,
    tombstones: SortedMap<u64, (EntryKey, Instant)>,
    bytes: usize,
    series: Option<Series>,
}

impl Log {
    pub(crate) fn restore(extent: Extent, floor: u64) -> Self {
        Self { extent, floor, ..Self::default() }
    }

    pub(crate) fn extent(&self) -> &Extent {
        &self.extent
    }

    pub(crate) fn floor(&self) -> u64 {
        self.floor
    }

    pub(crate) fn held(&self, at: &EntryKey) -> Option<&Held> {
        self.live.get(at)
    }

    /// Returns all records, including tombstones.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&EntryKey, &Held)> {
        self.live.iter()
    }

    pub(crate) fn live_entries(&self) -> usize {
        self.live.len() - self.tombstones.len()
    }

    /// Checks that one more record fits in the log. The size limits do not apply to deletes,
    /// because their tombstones are garbage collected.
    pub(crate) fn room(&self, record: &Record, limits: &Limits) -> Result<(), Bound> {
        let adds = record.value.is_some()
            && self.live.get(&record.at).is_none_or(|held| held.value.is_none());
        if (adds && self.live_entries() >= limits.entries_per_log)
            || (record.value.is_some() && self.bytes + record.wire_len() > limits.bytes_per_log)
        {
            return Err(Bound::Log);
        }
        let opens = record.seq > self.extent.head + 1;
        if opens && self.extent.above.len() >= limits.gaps_per_log {
            return Err(Bound::Gaps);
        }
        Ok(())
    }

    /// Returns whether the log has a different record with the same key and sequence number.
    pub(crate) fn contradicts(&self, record: &Record) -> bool {
        self.live.get(&record.at).is_some_and(|held| {
            held.seq == record.seq && (held.stamp != record.stamp || held.value != record.value)
        })
    }

    /// Classifies a record without storing it (rules 2 and 4 in `sync.rs`).
    pub(crate) fn judge(&self, record: &Record, limits: &Limits) -> Verdict {
        if self.extent.covers(record.seq) {
            return if self.contradicts(record) { Verdict::Conflict } else { Verdict::Stale };
        }
        match self.room(record, limits) {
            Ok(()) => Verdict::New,
            Err(bound) => Verdict::Full(bound),
        }
    }

    /// Stores a record, unless its key already has a record with the same or a higher sequence
    /// number.
    pub(crate) fn hold(&mut self, record: Record, now: Instant) {
        if self.live.get(&record.at).is_some_and(|held| held.seq >= record.seq) {
            return;
        }
        self.remove(&record.at);
        self.bytes += record.wire_len();
        if record.value.is_none() {
            self.tombstones.insert(record.seq, (record.at.clone(), now));
        }
        let held = Held { seq: record.seq, stamp: record.stamp, value: record.value };
        self.live.insert(record.at, held);
    }

    /// Removes the record for a key.
    pub(crate) fn remove(&mut self, at: &EntryKey) {
        if let Some(held) = self.live.remove(at) {
            self.tombstones.remove(&held.seq);
            self.bytes -= to_record(at, &held).wire_len();
        }
    }

    /// Marks the sequence numbers `first..=last` as received.
    pub(crate) fn cover(&mut self, first: u64, last: u64) {
        self.extent.above.insert(first, last);
        self.extent.head = self.extent.above.absorb(self.extent.head);
    }

    /// Returns whether a delta may be applied (rule 3 in `sync.rs`).
    ///
    /// `Map` deltas, which resend the whole log, must arrive in order from one peer. They are
    /// ignored if that peer's copy of the log is older than this node's copy.
    pub(crate) fn admit(&mut self, from: NodeId, delta: &Delta) -> bool {
        match delta.kind {
            DeltaKind::Since => delta.to > self.extent.head,
            DeltaKind::Map => {
                let continues = self.series.is_some_and(|series| {
                    series.from == from && series.head == delta.head && series.upto == delta.from
                });
                if delta.head < self.extent.head || (delta.from != 0 && !continues) {
                    return false;
                }
                let series = Series { from, head: delta.head, upto: delta.to };
                self.series = (delta.to < delta.head).then_some(series);
                true
            }
        }
    }

    /// Aborts a series of `Map` deltas that cannot be applied completely. Its later deltas would
    /// otherwise mark missing records as received.
    pub(crate) fn abort_series(&mut self) {
        self.series = None;
    }

    /// Returns the keys to delete when applying a `Map` delta, which lists every record that still
    /// exists in an interval of sequence numbers. These are the keys of stored records that are in
    /// the interval but missing from the delta.
    pub(crate) fn deleted_by(&self, delta: &Delta) -> Vec<EntryKey> {
        let in_span = |seq| delta.from < seq && seq <= delta.to;
        let listed = |seq| delta.records.binary_search_by_key(&seq, |record| record.seq).is_ok();
        self.live
            .iter()
            .filter(|(_, held)| in_span(held.seq) && !listed(held.seq))
            .map(|(at, _)| at.clone())
            .collect()
    }

    /// Marks a delta's sequence numbers up to `to` as received, after its records are stored.
    pub(crate) fn finish(&mut self, delta: &Delta, to: u64) {
        match delta.kind {
            DeltaKind::Since => self.cover(delta.from + 1, to),
            DeltaKind::Map => {
                self.cover(1, to);
                self.floor = self.floor.max(delta.floor.min(to));
            }
        }
    }

    /// Drops tombstones that are too old or exceed `max`, and returns their keys. Only tombstones
    /// at or below `head` are dropped, and `floor` rises to the last dropped sequence number.
    pub(crate) fn collect(&mut self, keep_since: Option<Instant>, max: usize) -> Vec<EntryKey> {
        let mut dropped = Vec::new();
        while let Some((&seq, (at, deleted_at))) = self.tombstones.first_key_value() {
            let old = keep_since.is_some_and(|since| *deleted_at <= since);
            if seq > self.extent.head || !(old || self.tombstones.len() > max) {
                break;
            }
            let at = at.clone();
            self.remove(&at);
            self.floor = self.floor.max(seq);
            dropped.push(at);
        }
        dropped
    }

    /// Returns the records that a peer lacks, in deltas of about `piece` bytes.
    ///
    /// `theirs` has the sequence numbers that the peer has received. Records that follow a gap are
    /// included too, because the log's owner may never return to fill the gap.
    pub(crate) fn deltas(&self, owner: NodeId, theirs: &Extent, piece: usize) -> Vec<Delta> {
        let Extent { head, .. } = self.extent;
        let mut deltas = Vec::new();
        let blank = Delta {
            owner,
            head,
            floor: self.floor,
            from: theirs.head,
            to: head,
            kind: DeltaKind::Since,
            records: Vec::new(),
        };
        if theirs.head < self.floor {
            let map = Delta { from: 0, kind: DeltaKind::Map, ..blank.clone() };
            self.fill(map, piece, &mut deltas);
        } else if theirs.head < head {
            self.fill(blank.clone(), piece, &mut deltas);
        }
        for (first, last) in self.extent.above.iter() {
            if last > theirs.head && !theirs.above.spans(first, last) {
                let span = Delta { head: last, from: first - 1, to: last, ..blank.clone() };
                self.fill(span, piece, &mut deltas);
            }
        }
        deltas
    }

    /// Fills a blank delta with the records of its interval, and splits it if it is too large.
    fn fill(&self, blank: Delta, piece: usize, deltas: &mut Vec<Delta>) {
        let span = blank.from + 1..=blank.to;
        let mut held: Vec<_> =
            self.live.iter().filter(|(_, held)| span.contains(&held.seq)).collect();
        held.shared_sort_by_key(|(_, held)| held.seq);
        let (mut open, mut bytes) = (blank.clone(), 0);
        for (at, held) in held {
            let record = to_record(at, held);
            if bytes > 0 && bytes + record.wire_len() > piece {
                let end = open.records.last().map_or(open.from, |record| record.seq);
                let next = Delta { from: end, ..blank.clone() };
                deltas.push(Delta { to: end, ..std::mem::replace(&mut open, next) });
                bytes = 0;
            }
            bytes += record.wire_len();
            open.records.push(record);
        }
        deltas.push(open);
    }
}

pub(crate) fn to_record(at: &EntryKey, held: &Held) -> Record {
    Record { seq: held.seq, stamp: held.stamp, at: at.clone(), value: held.value.clone() }
}
