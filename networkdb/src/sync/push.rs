//! Pushing changes: batching, and the choice of recipients and transport.

use std::time::Instant;

use weft_api::{NetworkId, NodeId};
use weft_collections::SortedMap;

use super::message::{Message, Pushed, Relay, ReplyMode, WireRecord};
use super::output::{Bound, Carrier, Output};
use super::{ATTACHMENTS, Sync};
use crate::table::record::Record;

/// Number of peers that a receiver relays a new record to.
const RELAYS: usize = 2;

/// Changes that wait to be sent in a batch.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    records: SortedMap<(NetworkId, NodeId), Vec<Record>>,
    /// Table records to forward in a network with many nodes. They are keyed by the network, the
    /// node that wrote them, and the last node (in id order) that they must reach.
    pub(crate) record_arcs: SortedMap<(NetworkId, NodeId, NodeId), Vec<Record>>,
    pub(crate) cluster_record_arcs: SortedMap<NodeId, Vec<WireRecord>>,
    own_records: Vec<WireRecord>,
    relayed_records: Vec<WireRecord>,
    bytes: usize,
    pub(crate) due: Option<Instant>,
    /// The end of the batching interval that follows the last send.
    batch_until: Option<Instant>,
}

impl Queue {
    /// Schedules a flush immediately, or at the end of the current batching interval.
    pub(crate) fn call(&mut self, now: Instant) {
        let at = self.batch_until.map_or(now, |until| until.max(now));
        self.due.get_or_insert(at);
    }

    /// Schedules sending the queued changes at `then`, unless a send is already scheduled.
    ///
    /// Cluster-wide records are delayed in this way because such a record can activate a new
    /// cluster key, and messages encrypted with that key must not reach a peer before the key does.
    pub(crate) fn call_at(&mut self, then: Instant) {
        self.due.get_or_insert(then);
    }
}

/// The origin of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Own,
    Relayed,
}

impl Sync {
    /// Queues a new record, written locally or received from a peer.
    pub(crate) fn push_record(
        &mut self,
        network: NetworkId,
        owner: NodeId,
        record: Record,
        now: Instant,
    ) {
        if self.has_room(record.wire_len(), now) {
            self.queue.call(now);
            self.queue.records.entry((network, owner)).or_default().push(record);
        }
    }

    pub(crate) fn push_own_record(&mut self, record: WireRecord, now: Instant) {
        if self.has_room(record.wire_len(), now) {
            self.queue.call_at(now + self.timing.coalesce);
            self.queue.own_records.push(record);
        }
    }

    pub(crate) fn relay_record(&mut self, record: WireRecord, now: Instant) {
        if self.has_room(record.wire_len(), now) {
            self.queue.call_at(now + self.timing.coalesce);
            self.queue.relayed_records.push(record);
        }
    }

    pub(crate) fn has_room(&mut self, bytes: usize, now: Instant) -> bool {
        self.round_soon(now);
        if self.queue.bytes + bytes > self.limits.push_queue_bytes {
            self.overflow(Bound::PushQueue);
            return false;
        }
        self.queue.bytes += bytes;
        true
    }

    /// Sends batched changes immediately, for example before a stop.
    pub fn flush(&mut self, now: Instant) {
        let batch_until = Some(now + self.timing.coalesce);
        let queue = std::mem::replace(&mut self.queue, Queue { batch_until, ..Queue::default() });
        for ((network, owner, until), records) in queue.record_arcs {
            let ring = self.rest_of_arc(self.group(network, owner), until);
            let batches = self.batches(records);
            self.push_along(&ring, network, owner, &batches);
        }
        for (until, records) in queue.cluster_record_arcs {
            let ring = self.rest_of_arc(self.group(ATTACHMENTS, self.node), until);
            self.push_records_along(&ring, records);
        }
        for ((network, owner), records) in queue.records {
            self.flush_records(network, owner, records, now);
        }
        self.flush_cluster_records(queue.own_records, Source::Own);
        self.flush_cluster_records(queue.relayed_records, Source::Relayed);
        self.announce_to_late();
    }

    fn flush_records(
        &mut self,
        network: NetworkId,
        owner: NodeId,
        records: Vec<Record>,
        now: Instant,
    ) {
        let own = owner == self.node;
        let group = self.group(network, owner);
        if group.is_empty() {
            return;
        }
        let small = group.len() <= self.limits.push_to_all;
        let bytes: usize = records.iter().map(Record::wire_len).sum();
        let batches = self.batches(records);
        match (own, small) {
            (true, true) => {
                // A large batch of changes (a burst) is sent on streams, which are reliable, so in
                // a network with few nodes the receivers need not relay the batch.
                let burst = bytes > self.limits.burst_bytes;
                let relay = if burst { Relay::Never } else { Relay::New };
                self.push_batches(&group, network, owner, relay, batches);
                if !burst {
                    self.confirm_later(network, now);
                }
                return;
            }
            (true, false) => {
                let ring = self.whole_ring(group.clone());
                self.push_along(&ring, network, owner, &batches);
            }
            (false, _) => {
                let relays = self.peers.pick(group.clone(), RELAYS);
                self.push_batches(&relays, network, owner, Relay::New, batches);
            }
        }
        if !small {
            self.announce_to_few(group, network, owner);
        }
    }

    pub(crate) fn push_batches(
        &mut self,
        to: &[NodeId],
        network: NetworkId,
        owner: NodeId,
        relay: Relay,
        batches: Vec<(Vec<Record>, Carrier)>,
    ) {
        for (records, carrier) in batches {
            let logs = vec![Pushed { owner, records }];
            self.send(to.to_vec(), Message::Push { network, relay, logs }, carrier);
        }
    }

    /// Sends a few random peers only the log's latest sequence number. Those peers request any
    /// records that do not reach them otherwise (rule 10 in `sync.rs`).
    fn announce_to_few(&mut self, group: Vec<NodeId>, network: NetworkId, owner: NodeId) {
        let head = self.extent(network, owner).head;
        let few = fanout(group.len());
        let lazy = self.peers.pick(group, few);
        if head > 0 {
            let heads = vec![(owner, head)];
            let message = Message::Announce { network, heads, wish: ReplyMode::Difference };
            self.send(lazy, message, Carrier::Datagram);
        }
    }

    fn flush_cluster_records(&mut self, records: Vec<WireRecord>, source: Source) {
        let group = self.group(ATTACHMENTS, self.node);
        if records.is_empty() || group.is_empty() {
            return;
        }
        let small = group.len() <= self.limits.push_to_all;
        let to = match (source, small) {
            (Source::Own, true) => group,
            (Source::Own, false) => {
                let ring = self.whole_ring(group);
                return self.push_records_along(&ring, records);
            }
            (Source::Relayed, _) => self.peers.pick(group, RELAYS),
        };
        let bytes = records.iter().map(WireRecord::wire_len).sum();
        let (carrier, piece) = self.select_carrier(bytes);
        let streamed = carrier == Carrier::Stream && small;
        let relay = if streamed { Relay::Never } else { Relay::New };
        for (records, carrier) in cut(records, piece, carrier, WireRecord::wire_len) {
            self.send(to.clone(), Message::PushRecords { relay, records }, carrier);
        }
    }

    fn batches(&self, records: Vec<Record>) -> Vec<(Vec<Record>, Carrier)> {
        let (carrier, piece) = self.select_carrier(records.iter().map(Record::wire_len).sum());
        cut(records, piece, carrier, Record::wire_len)
    }

    /// Selects a datagram or a stream for sending this many bytes, and returns it with its batch
    /// size.
    pub(crate) fn select_carrier(&self, bytes: usize) -> (Carrier, usize) {
        if bytes <= self.limits.burst_bytes {
            (Carrier::Datagram, self.limits.datagram_bytes)
        } else {
            (Carrier::Stream, self.limits.stream_bytes)
        }
    }

    /// Returns the peers that a change in a network is sent to: the attached peers that are up,
    /// except the node that wrote the change.
    pub(crate) fn group(&self, network: NetworkId, owner: NodeId) -> Vec<NodeId> {
        let takes_part = |node: &NodeId| {
            *node != owner && (network == ATTACHMENTS || self.takes_part(*node, network))
        };
        self.peers.up().filter(takes_part).collect()
    }

    pub(crate) fn send(&mut self, to: Vec<NodeId>, message: Message, carrier: Carrier) {
        if !to.is_empty() {
            self.outputs.push_back(Output::Send { to, message, carrier });
        }
    }
}

/// Returns how many peers of a group receive an announcement: about `3 * log10(group + 1)`. In
/// integer arithmetic, that is 0.9 peers for each doubling of the group.
fn fanout(group: usize) -> usize {
    let bits = usize::BITS - (group + 1).leading_zeros();
    (bits as usize * 9).div_ceil(10)
}

/// Splits items into batches of at most `piece` bytes. A larger item is sent alone on a stream.
pub(crate) fn cut<T>(
    items: Vec<T>,
    piece: usize,
    carrier: Carrier,
    size: impl Fn(&T) -> usize,
) -> Vec<(Vec<T>, Carrier)> {
    let mut batches = Vec::new();
    let (mut open, mut bytes) = (Vec::new(), 0);
    for item in items {
        let len = size(&item);
        if bytes > 0 && bytes + len > piece {
            let transport = if bytes > piece { Carrier::Stream } else { carrier };
            batches.push((std::mem::take(&mut open), transport));
            bytes = 0;
        }
        bytes += len;
        open.push(item);
    }
    if !open.is_empty() {
        batches.push((open, if bytes > piece { Carrier::Stream } else { carrier }));
    }
    batches
}

impl WireRecord {
    pub(crate) fn wire_len(&self) -> usize {
        16 + self.subject.len() + self.state.len()
    }
}
