//! Replication of entries and records: push on change, hash, digest, delta.
//!
//! Comments and tests name the rules of replication by these numbers:
//!
//! 1. Every write, including a delete, takes the next sequence number (seq) of its owner's log, and
//!    is durable before it is sent. A lost write is therefore a gap that digests detect.
//! 2. The head of a log never advances across a gap.
//! 3. Tombstones are collected when they are old or too many. Below the head, an absent record is
//!    deleted.
//! 4. A delayed copy of a record below the head is ignored.
//! 5. For each key, the greatest (stamp, owner) wins, even if that owner has failed. The other
//!    owners delete their entries.
//! 6. A failed owner's entries are hidden, not dropped. They are still merged, and reappear when
//!    the owner returns.
//! 7. Attachments select the recipients of records, but do not affect their validity.
//! 8. Records from unknown owners are not stored.
//! 9. Nodes compare hashes, and send only the differences.
//! 10. In large groups, some receivers get only the head, and pull the records that do not arrive.

mod archiving;
mod attachment;
mod confirm;
mod counting;
mod delta;
mod digest;
mod dissemination;
mod entries;
mod events;
pub mod message;
pub mod output;
mod peers;
mod push;
mod receive;
mod record_exchange;
mod restore;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::time::Instant;

use weft_api::{NetworkId, NodeId, Space};
use weft_collections::{Shared, SortedMap};

use crate::records::store::Store;
use crate::table::Cause;
use crate::table::durable::{coverage_removal, coverage_write, record_removal};
use crate::table::log::{Extent, Log};
use crate::table::replica::Replica;
use crate::times::DurationHistogram;
use crate::watch::{WatchFilter, WatchId, Watches};

pub use message::Message;
pub use output::{Alarm, Bound, Carrier, Counters, MemberChange, Output, Reason, RestoreError};
pub use settings::{Limits, SyncConfig, Timing};

use peers::Peers;

/// The reserved all-zero network id, under which the logs of node attachments are stored. All nodes
/// replicate these logs.
pub(crate) const ATTACHMENTS: NetworkId = NetworkId::from_bytes([0; 16]);

/// Number of garbage collections per tombstone retention period.
const COLLECTIONS: u32 = 8;

/// One node's replicated state, and the protocol that synchronises it with its peers.
pub struct Sync {
    node: NodeId,
    pub(crate) limits: Limits,
    timing: Timing,
    pub(crate) peers: Peers,
    /// The logs that this node stores, by network: all nodes' attachment logs, all logs of attached
    /// networks, and this node's own logs of networks that it has detached from.
    replicas: SortedMap<NetworkId, Replica>,
    pub(crate) attached: Shared<SortedMap<NetworkId, Shared<BTreeSet<NodeId>>>>,
    pub(crate) records: Store,
    archiver: archiving::Archiver,
    watches: Watches,
    queue: push::Queue,
    /// The networks whose logs are being compared with a peer. Each has that peer, and the time
    /// until which no other peer is asked.
    pub(crate) exchanges: Shared<SortedMap<NetworkId, (NodeId, Instant)>>,
    /// The networks whose logs have been compared with a peer's since this process started.
    compared: BTreeSet<NetworkId>,
    record_exchange: Option<(NodeId, Instant)>,
    /// Logs for which a peer announced new records that have not arrived yet, by network and owner.
    pulls: SortedMap<(NetworkId, NodeId), delta::Awaited>,
    /// By network and peer: the sequence number up to which the peer has acknowledged this node's
    /// log.
    confirmed: SortedMap<(NetworkId, NodeId), u64>,
    ack_states: SortedMap<NetworkId, confirm::AckState>,
    write_spread: DurationHistogram,
    /// The networks that this node wrote to within the last anti-entropy interval, with the time of
    /// the last write.
    written: SortedMap<NetworkId, Instant>,
    /// Peers that missed a recent write to a network, because this node learned of their attachment
    /// only after the write.
    late: Vec<(NetworkId, NodeId)>,
    next_round: Instant,
    next_collection: Instant,
    lamport: u64,
    rolled_back: bool,
    outputs: VecDeque<Output>,
    counters: Counters,
}

impl Sync {
    /// Restores the state from the records of [`Space::Records`] and [`Space::Logs`], and ignores
    /// all others.
    ///
    /// # Errors
    /// [`RestoreError`] if a record cannot be decoded.
    pub fn new(
        config: SyncConfig,
        restored: &[(Space, Vec<u8>, Vec<u8>)],
        now: Instant,
    ) -> Result<Self, RestoreError> {
        let SyncConfig { node, seed, limits, timing, joins } = config;
        let mut sync = Self {
            node,
            peers: Peers::new(seed),
            replicas: SortedMap::from([(ATTACHMENTS, Replica::new(ATTACHMENTS))]),
            attached: Shared::default(),
            records: Store::new(joins),
            archiver: archiving::Archiver::default(),
            watches: Watches::default(),
            queue: push::Queue::default(),
            exchanges: Shared::default(),
            compared: BTreeSet::new(),
            record_exchange: None,
            pulls: SortedMap::new(),
            confirmed: SortedMap::new(),
            ack_states: SortedMap::new(),
            write_spread: DurationHistogram::new(confirm::SPREAD_BOUNDS),
            written: SortedMap::new(),
            late: Vec::new(),
            next_round: now + timing.soon,
            next_collection: now + timing.keep_tombstones / COLLECTIONS,
            lamport: 0,
            rolled_back: false,
            outputs: VecDeque::new(),
            counters: Counters::default(),
            limits,
            timing,
        };
        sync.restore(restored, now)?;
        for network in sync.attachments(node) {
            sync.replicas.entry(network).or_insert_with(|| Replica::new(network));
        }
        Ok(sync)
    }

    /// Handles a membership change. Records written by a node are stored only after that node has
    /// been passed to this method.
    pub fn on_member(&mut self, node: NodeId, change: MemberChange, now: Instant) {
        if node == self.node {
            return;
        }
        let is_up = match change {
            MemberChange::Up { .. } => true,
            MemberChange::Failed => false,
            MemberChange::Left | MemberChange::Forgotten => return self.remove_peer(node),
        };
        if self.peers.is_gone(node) || !self.has_room_for(node) {
            return;
        }
        self.peers.add(node).is_up = is_up;
        // The peer may receive new cluster-wide records while it is unreachable, so synchronise
        // again when it returns.
        self.peers.set_synced(node, false);
        if is_up {
            self.forget_confirmed(|_, peer| peer == node);
            self.unhide(node);
            self.check(node);
            self.round_soon(now);
            self.fetch_unheard(now);
        } else {
            self.peers.hide_later(node, now + self.timing.hide_after);
            self.cancel_exchanges(node);
        }
    }

    fn cancel_exchanges(&mut self, peer: NodeId) {
        self.exchanges.retain(|_, (with, _)| *with != peer);
        self.record_exchange.take_if(|(with, _)| *with == peer);
    }

    fn has_room_for(&mut self, node: NodeId) -> bool {
        let room = self.peers.get(node).is_some() || self.peers.len() < self.limits.owners;
        if !room {
            self.overflow(Bound::Owners);
        }
        room
    }

    /// Drops a removed node's logs, and refuses its records from now on.
    pub(crate) fn remove_peer(&mut self, node: NodeId) {
        if node == self.node || !self.peers.remove(node) {
            return;
        }
        self.pulls.retain(|(_, owner), awaited| *owner != node && awaited.from != node);
        self.cancel_exchanges(node);
        self.forget_confirmed(|_, peer| peer == node);
        let networks: Vec<NetworkId> = self.replicas.keys().copied().collect();
        for network in networks {
            let replica = self.replicas.get_mut(&network);
            let effects = replica.map(|replica| replica.drop_log(node, Cause::Left));
            let effects = effects.unwrap_or_default();
            if network == ATTACHMENTS {
                self.note_attachments(network, &effects);
                for effect in &effects {
                    let removal = record_removal(network, node, &effect.at);
                    self.outputs.push_back(Output::Persist(removal));
                }
                self.outputs.push_back(Output::Persist(coverage_removal(network, node)));
            }
            self.emit_events(network, &effects);
        }
    }

    fn log(&self, network: NetworkId, owner: NodeId) -> Option<&Log> {
        self.replicas.get(&network)?.log(owner)
    }

    /// Returns the sequence numbers of a log that this node has received.
    fn extent(&self, network: NetworkId, owner: NodeId) -> Extent {
        self.log(network, owner).map(|log| log.extent().clone()).unwrap_or_default()
    }

    /// Handles a message from a peer.
    pub fn handle_message(&mut self, from: NodeId, message: Message, now: Instant) {
        if self.accept(from, from) != receive::Accept::Yes {
            return;
        }
        match message {
            Message::Push { network, relay, logs } => {
                self.take_push(from, network, relay, logs, now);
            }
            Message::PushRecords { relay, records } => {
                self.take_cluster_records(relay, records, now)
            }
            Message::Check { hash, wish } => self.take_check(from, hash, wish, now),
            Message::Same => self.take_same(from),
            Message::Hashes { records, networks } => self.take_hashes(from, records, networks, now),
            Message::Heads { network, extents } => self.take_heads(from, network, extents),
            Message::Announce { network, heads, wish } => {
                self.take_announce(from, network, heads, wish, now);
            }
            Message::Held { network, heads } => self.take_held(from, network, &heads, now),
            Message::Pull { network, extents } => self.take_pull(from, network, extents),
            Message::Deltas { network, deltas, rest } => {
                self.take_deltas(from, network, &deltas, rest, now);
            }
            Message::RecordBuckets { buckets } => self.take_buckets(from, &buckets),
            Message::RecordDigest { buckets, items } => self.take_digest(from, &buckets, &items),
            Message::Records { records, rest, pull } => {
                self.take_answer(from, records, rest, pull, now)
            }
        }
    }

    /// Handles expired timers.
    pub fn handle_timeout(&mut self, now: Instant) {
        while let Some((due, reason)) = self.poll_timeout() {
            if due > now {
                break;
            }
            match reason {
                Reason::Flush => self.flush(now),
                Reason::Pull => self.pull_due(now),
                Reason::Confirm => self.request_acks(now),
                Reason::Round => self.round(now),
                Reason::Hide => {
                    self.peers.due_to_hide(now).into_iter().for_each(|node| self.hide(node));
                }
                Reason::Collect => self.collect(now),
            }
        }
    }

    /// Returns the next deadline and its reason.
    pub fn poll_timeout(&self) -> Option<(Instant, Reason)> {
        let deadlines = [
            self.queue.due.map(|due| (due, Reason::Flush)),
            self.pulls.values().map(|awaited| (awaited.due, Reason::Pull)).min(),
            self.ack_states.values().map(|acks| (acks.due, Reason::Confirm)).min(),
            Some((self.next_round, Reason::Round)),
            self.peers.next_hide().map(|due| (due, Reason::Hide)),
            Some((self.next_collection, Reason::Collect)),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the next output. Call it until it returns `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        let removals = self.records.drop_of_removed_nodes(&self.limits);
        self.outputs.extend(removals.into_iter().map(Output::Persist));
        self.outputs.pop_front()
    }

    /// Stops writing under this `NodeId`, because the disk was rolled back or cloned, or the node
    /// was removed with `weft forget`.
    pub fn halt(&mut self) {
        self.rolled_back = true;
    }

    /// Drops tombstones that are too old or exceed the limit (rule 3 in the module documentation).
    fn collect(&mut self, now: Instant) {
        self.next_collection = now + self.timing.keep_tombstones / COLLECTIONS;
        let since = now.checked_sub(self.timing.keep_tombstones);
        for (network, replica) in &mut self.replicas {
            for (owner, dropped) in replica.collect(since, self.limits.tombstones_per_log) {
                if owner != self.node && *network != ATTACHMENTS {
                    continue;
                }
                let log = replica.log(owner).expect("a log that was collected stays");
                let lamport = if owner == self.node { self.lamport } else { 0 };
                // Store the log's received sequence numbers before removing its tombstones.
                // Otherwise this node could reuse those numbers after a restart.
                let coverage = coverage_write(*network, owner, log, lamport);
                self.outputs.push_back(Output::Persist(coverage));
                let removals = dropped.iter().map(|at| record_removal(*network, owner, at));
                self.outputs.extend(removals.map(Output::Persist));
            }
        }
        self.drop_deleted_logs();
        for page in self.archiver.take_due(&self.records) {
            self.put_decided(page.kind, &page.subject, &page.state, now);
        }
    }

    /// Drops a deleted network's logs once all their tombstones have been dropped. These logs
    /// receive no more writes.
    fn drop_deleted_logs(&mut self) {
        let is_empty =
            |replica: &Replica| replica.logs().all(|(_, log)| log.iter().next().is_none());
        let over: Vec<NetworkId> = self
            .replicas
            .iter()
            .filter(|(network, replica)| self.is_dropped(**network) && is_empty(replica))
            .map(|(network, _)| *network)
            .collect();
        if over.is_empty() {
            return;
        }
        // Store this node's Lamport time with its attachment log first. Otherwise, dropping the
        // logs below could make the Lamport time go backwards after a restart.
        let none = Log::default();
        let log = self.log(ATTACHMENTS, self.node).unwrap_or(&none);
        let coverage = coverage_write(ATTACHMENTS, self.node, log, self.lamport);
        self.outputs.push_back(Output::Persist(coverage));
        for network in over {
            self.forget_confirmed(|of, _| of == network);
            self.replicas.remove(&network);
            self.outputs.push_back(Output::Persist(coverage_removal(network, self.node)));
        }
    }

    /// Opens a watch.
    pub fn watch(&mut self, filter: WatchFilter) -> WatchId {
        self.watches.open(filter, self.limits.watches).unwrap_or_else(|id| {
            self.overflow(Bound::Watches);
            id
        })
    }

    /// Closes a watch.
    pub fn unwatch(&mut self, id: WatchId) {
        self.watches.close(id);
    }

    /// Returns the counts of overflows and refusals.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    pub(crate) fn overflow(&mut self, bound: Bound) {
        let counter = match bound {
            Bound::Record => &mut self.counters.record_bound,
            Bound::Log => &mut self.counters.log_bound,
            Bound::Gaps => &mut self.counters.gap_bound,
            Bound::Owners => &mut self.counters.owner_bound,
            Bound::PushQueue => &mut self.counters.push_queue_bound,
            Bound::ClusterRecords => &mut self.counters.fact_bound,
            Bound::Watches => &mut self.counters.watch_bound,
        };
        *counter += 1;
        // Collapse repeated overflows, so that the output queue itself stays bounded.
        let output = Output::Overflow(bound);
        if self.outputs.back() != Some(&output) {
            self.outputs.push_back(output);
        }
    }
}
