//! Dissemination of changes in large groups of nodes.
//!
//! The receivers, sorted by id, form a ring. The node that made a change divides the ring into a
//! few contiguous sections (arcs). It sends the change to the first node of each arc, together with
//! the id of the arc's last node. Each receiver divides the rest of its arc in the same way, using
//! its own member list. A thousand nodes are reached in two steps, with one copy each. Arcs only
//! shrink, so forwarding terminates even if member lists differ. As in small groups, relays,
//! announcements and anti-entropy make up for lost packets and dead nodes.

use std::time::Instant;

use weft_api::{NetworkId, NodeId};

use super::Sync;
use super::message::{Message, Relay, WireRecord};
use super::output::Carrier;
use super::push::cut;
use crate::table::record::Record;

impl Sync {
    /// Queues a record for the nodes that follow this node in id order, up to node `until`.
    pub(crate) fn pass_record(
        &mut self,
        network: NetworkId,
        owner: NodeId,
        until: NodeId,
        record: Record,
        now: Instant,
    ) {
        if self.has_room(record.wire_len(), now) {
            self.queue.call(now);
            self.queue.record_arcs.entry((network, owner, until)).or_default().push(record);
        }
    }

    /// Queues a cluster-wide record for the nodes that follow this node in id order, up to node
    /// `until`.
    pub(crate) fn pass_cluster_record(&mut self, until: NodeId, record: WireRecord, now: Instant) {
        if self.has_room(record.wire_len(), now) {
            self.queue.call_at(now + self.timing.coalesce);
            self.queue.cluster_record_arcs.entry(until).or_default().push(record);
        }
    }

    /// Returns the last node, in id order, that a received push must be forwarded to. Returns
    /// `None` if the push needs no such forwarding, or if this node is that last node.
    pub(crate) fn arc_of(&self, relay: Relay) -> Option<NodeId> {
        match relay {
            Relay::Arc { until } => (until != self.node).then_some(until),
            Relay::New | Relay::Never => None,
        }
    }

    /// Returns the nodes of `group` that follow this node in id order, up to and including `until`.
    /// The order wraps around after the highest id.
    pub(crate) fn rest_of_arc(&self, group: Vec<NodeId>, until: NodeId) -> Vec<NodeId> {
        let mut rest: Vec<NodeId> =
            group.into_iter().filter(|node| within(self.node, *node, until)).collect();
        let wraps = rest.iter().take_while(|node| **node < self.node).count();
        rest.rotate_left(wraps);
        rest
    }

    /// Rotates a list of recipients to a random start, so that the same nodes do not always have to
    /// forward the changes.
    pub(crate) fn whole_ring(&mut self, mut group: Vec<NodeId>) -> Vec<NodeId> {
        let begin = self.peers.random(group.len());
        group.rotate_left(begin);
        group
    }

    pub(crate) fn push_along(
        &mut self,
        ring: &[NodeId],
        network: NetworkId,
        owner: NodeId,
        batches: &[(Vec<Record>, Carrier)],
    ) {
        for (first, until) in arcs(ring, self.limits.push_to_all) {
            self.push_batches(&[first], network, owner, Relay::Arc { until }, batches.to_vec());
        }
    }

    pub(crate) fn push_records_along(&mut self, ring: &[NodeId], records: Vec<WireRecord>) {
        let bytes = records.iter().map(WireRecord::wire_len).sum();
        let (carrier, piece) = self.select_carrier(bytes);
        let batches = cut(records, piece, carrier, WireRecord::wire_len);
        for (first, until) in arcs(ring, self.limits.push_to_all) {
            for (records, carrier) in &batches {
                let relay = Relay::Arc { until };
                let message = Message::PushRecords { relay, records: records.clone() };
                self.send(vec![first], message, *carrier);
            }
        }
    }
}

/// Returns whether `node` is in the interval (`after`, `until`] of node ids, which wraps around
/// after the highest id.
fn within(after: NodeId, node: NodeId, until: NodeId) -> bool {
    match after.cmp(&until) {
        std::cmp::Ordering::Less => after < node && node <= until,
        std::cmp::Ordering::Equal => false,
        std::cmp::Ordering::Greater => node > after || node <= until,
    }
}

/// Divides a list of nodes into at most `most` consecutive groups (arcs) of nearly equal size.
/// Returns each group's first and last node.
fn arcs(ring: &[NodeId], most: usize) -> Vec<(NodeId, NodeId)> {
    let count = most.max(1).min(ring.len());
    let bounds = (0..count).map(|arc| (ring.len() * arc / count, ring.len() * (arc + 1) / count));
    bounds.map(|(begin, end)| (ring[begin], ring[end - 1])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(bytes: impl Iterator<Item = u8>) -> Vec<NodeId> {
        bytes.map(|byte| NodeId::from_bytes([byte; 16])).collect()
    }

    #[test]
    fn arcs_cover_the_ring_and_differ_by_one_at_most() {
        for (members, most) in [(0, 4), (1, 4), (4, 4), (5, 4), (100, 32), (200, 1)] {
            let ring = ids(0..members);
            let arcs = arcs(&ring, most);
            let at = |node: NodeId| ring.iter().position(|other| *other == node).unwrap();
            let lengths: Vec<usize> =
                arcs.iter().map(|(first, last)| at(*last) + 1 - at(*first)).collect();
            assert_eq!(lengths.iter().sum::<usize>(), usize::from(members));
            let (least, longest) = (lengths.iter().min(), lengths.iter().max());
            assert!(longest.unwrap_or(&0) - least.unwrap_or(&0) <= 1, "{lengths:?}");
        }
    }

    #[test]
    fn an_arc_ends_at_its_last_and_wraps_around() {
        let [a, b, c, d] = [1, 2, 3, 4].map(|byte| NodeId::from_bytes([byte; 16]));
        assert!(within(a, b, c) && within(a, c, c) && !within(a, d, c) && !within(a, a, c));
        assert!(within(c, d, b) && within(c, a, b) && within(c, b, b) && !within(c, c, b));
        assert!(!within(a, b, a), "an arc never covers the whole ring");
    }
}
