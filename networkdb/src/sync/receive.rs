//! Validates and merges incoming records.

use std::time::Instant;

use weft_api::{NetworkId, NodeId};

use super::message::{Delta, Pushed, Relay};
use super::output::{Alarm, Bound, Output};
use super::{ATTACHMENTS, Sync};
use crate::table::log::{Extent, Verdict};
use crate::table::record::{EntryKey, Record};
use crate::table::replica::{Effect, Replica};

/// Whether an owner's records are accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Accept {
    Yes,
    /// This node wrote the records itself.
    Own,
    No,
}

impl Sync {
    /// Returns whether to store records that `owner` wrote. Records of removed or unknown nodes are
    /// not stored (rule 8 in `sync.rs`).
    pub(crate) fn accept(&mut self, owner: NodeId, from: NodeId) -> Accept {
        if owner == self.node {
            return Accept::Own;
        }
        if self.peers.is_gone(owner) {
            self.counters.gone_owner += 1;
            return Accept::No;
        }
        if self.peers.get(owner).is_none() {
            self.counters.unknown_owner += 1;
            self.outputs.push_back(Output::PullMember { node: owner, from });
            return Accept::No;
        }
        Accept::Yes
    }

    /// Returns whether this node replicates a network. Records for such a network are accepted even
    /// if their owner is not known to be attached (rule 7 in `sync.rs`).
    pub(crate) fn holds(&self, network: NetworkId) -> bool {
        network == ATTACHMENTS || self.is_attached(network)
    }

    pub(crate) fn take_push(
        &mut self,
        from: NodeId,
        network: NetworkId,
        relay: Relay,
        logs: Vec<Pushed>,
        now: Instant,
    ) {
        for Pushed { owner, records } in logs {
            match self.accept(owner, from) {
                Accept::Yes if self.holds(network) => {
                    self.take_records(network, owner, relay, records, now);
                }
                Accept::Own => records.iter().for_each(|record| self.check_own(network, record)),
                Accept::Yes | Accept::No => {}
            }
        }
    }

    fn take_records(
        &mut self,
        network: NetworkId,
        owner: NodeId,
        relay: Relay,
        records: Vec<Record>,
        now: Instant,
    ) {
        let mut changed = Vec::new();
        self.counters.records_in += records.len() as u64;
        for record in records {
            if !self.is_sane(&record) {
                continue;
            }
            let replica = self.replicas.entry(network).or_insert_with(|| Replica::new(network));
            let (verdict, effect) = replica.merge(owner, record.clone(), &self.limits, now);
            match verdict {
                Verdict::New => {
                    self.lamport = self.lamport.max(record.stamp);
                    changed.push(record.at.clone());
                    self.note_attachments(network, effect.as_slice());
                    self.emit_events(network, effect.as_slice());
                    if relay != Relay::Never {
                        self.push_record(network, owner, record.clone(), now);
                    }
                }
                Verdict::Stale => self.counters.stale_record += 1,
                Verdict::Conflict => {
                    self.alarm_duplicate(network, owner, record.seq);
                    continue;
                }
                Verdict::Full(bound) => {
                    self.overflow(bound);
                    continue;
                }
            }
            if let Some(until) = self.arc_of(relay) {
                self.pass_record(network, owner, until, record, now);
            }
        }
        self.settle(network, owner, changed, now);
    }

    /// Follows up on a change of a log: persists the log if it records attachments, cancels
    /// requests for records that have arrived, and deletes this node's superseded entries.
    fn settle(&mut self, network: NetworkId, owner: NodeId, changed: Vec<EntryKey>, now: Instant) {
        if network == ATTACHMENTS {
            self.persist_attachments(owner, &changed);
            self.welcome_late(now);
        }
        let head = self.extent(network, owner).head;
        if self.pulls.get(&(network, owner)).is_some_and(|awaited| head >= awaited.head) {
            self.pulls.remove(&(network, owner));
        }
        self.yield_superseded(network, changed, now);
    }

    pub(crate) fn take_delta(
        &mut self,
        from: NodeId,
        network: NetworkId,
        delta: &Delta,
        now: Instant,
    ) {
        if !self.is_sane_delta(delta) {
            return;
        }
        match self.accept(delta.owner, from) {
            Accept::Yes if self.holds(network) => {}
            Accept::Own => {
                return delta.records.iter().for_each(|record| self.check_own(network, record));
            }
            Accept::Yes | Accept::No => return,
        }
        self.counters.records_in += delta.records.len() as u64;
        let replica = self.replicas.entry(network).or_insert_with(|| Replica::new(network));
        let applied = replica.apply(from, delta, &self.limits, now);
        let stamps = delta.records.iter().map(|record| record.stamp);
        self.lamport = stamps.fold(self.lamport, u64::max);
        if let Some(bound) = applied.overflow {
            self.overflow(bound);
        }
        if let Some(seq) = applied.conflict {
            self.alarm_duplicate(network, delta.owner, seq);
        }
        self.note_attachments(network, &applied.effects);
        self.emit_events(network, &applied.effects);
        let keys = applied.effects.into_iter().map(|Effect { at, .. }| at).collect();
        self.settle(network, delta.owner, keys, now);
    }

    /// Checks a received record that this node wrote. If this node's log lacks the record, this
    /// node's disk was rolled back or cloned.
    fn check_own(&mut self, network: NetworkId, record: &Record) {
        if self.is_dropped(network) {
            return;
        }
        let log = self.log(network, self.node);
        let head = log.map_or(0, |log| log.extent().head);
        if record.seq > head || log.is_some_and(|log| log.contradicts(record)) {
            self.own_record_unknown();
        }
    }

    /// Returns whether a network is deleted, so that this node may have dropped its logs.
    ///
    /// If a returning peer still has this node's records of that network, that does not mean that
    /// this node's disk was rolled back.
    pub(crate) fn is_dropped(&self, network: NetworkId) -> bool {
        !self.holds(network) && self.records.is_deleted(network)
    }

    /// Detects a rollback of this node's disk: a peer reports sequence numbers of this node's log
    /// that this node does not have.
    pub(crate) fn check_own_extent(&mut self, network: NetworkId, theirs: &Extent) {
        if !self.is_dropped(network) && !self.extent(network, self.node).includes(theirs) {
            self.own_record_unknown();
        }
    }

    fn own_record_unknown(&mut self) {
        if !self.rolled_back {
            self.rolled_back = true;
            self.outputs.push_back(Output::OwnRecordUnknown);
        }
    }

    fn is_sane(&mut self, record: &Record) -> bool {
        let Record { seq, stamp, at, value } = record;
        let numbers = 1..=Record::NUMBER_MAX;
        let sane = numbers.contains(seq)
            && numbers.contains(stamp)
            && at.table.len() <= self.limits.table_name_bytes
            && at.key.len() <= self.limits.key_bytes
            && value.as_ref().is_none_or(|value| value.len() <= self.limits.value_bytes);
        if !sane {
            self.overflow(Bound::Record);
        }
        sane
    }

    fn is_sane_delta(&mut self, delta: &Delta) -> bool {
        let Delta { head, from, to, floor, records, .. } = delta;
        let ascending = records.windows(2).all(|pair| pair[0].seq < pair[1].seq);
        let inside = records.iter().all(|record| *from < record.seq && record.seq <= *to);
        let ordered = from <= to && to <= head && floor <= head && *head <= Record::NUMBER_MAX;
        if !(ascending && inside && ordered) {
            self.counters.malformed_message += 1;
            return false;
        }
        records.iter().all(|record| self.is_sane(record))
    }

    fn alarm_duplicate(&mut self, network: NetworkId, owner: NodeId, seq: u64) {
        let alarm = Alarm::DuplicateIdentity { owner, network, seq };
        self.outputs.push_back(Output::Alarm(alarm));
    }
}
