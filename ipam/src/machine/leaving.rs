//! The messages with which a node announces that it is leaving the cluster.
//!
//! A peer that has received `Leave` transfers no more ranges to the departing node, whether
//! requested or not. Once all peers have acknowledged the handover of the departing node's ranges,
//! that node sends a final `Leave`. Each peer replies with `Farewell`, which lists the ranges that
//! the peer still records as owned by the departing node. The list includes recent transfers that
//! are in transit or were lost, and the departing node hands those ranges over too. When all peers
//! have replied, the departing node knows every range that it owns, and can receive no more.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::NodeId;

use super::{Ipam, Phase};
use crate::interval::IntervalMap;
use crate::message::{Message, TransferId};
use crate::pool::Pool;
use crate::ranges::{decode_marks, encode_marks};
use crate::space::Space;

/// The maximum number of departing peers that are tracked.
const DEPARTING_MAX: usize = 1024;
/// The state of a departing peer.
#[derive(Debug, Clone, Copy)]
pub(super) struct DepartingPeer {
    /// The peer's start count when it announced that it is leaving.
    boot: u64,
    /// Whether the peer has handed over all its ranges.
    last: bool,
}

/// The size limit, in bytes, for the ranges that a `Farewell` message lists as still owned by a
/// departing node. That node's used VNIs and the few ranges in transit need far less. Ranges that
/// do not fit are not reported, and stay with the departing node.
const FAREWELL_BYTES_MAX: usize = 256 << 10;

impl Ipam {
    /// Announces to all live peers that this node is starting to leave the cluster.
    pub(super) fn announce_leave(&mut self) {
        let id = self.next_id();
        for node in self.alive.clone() {
            self.send(node, &Message::Leave { id, last: false });
        }
    }

    /// Sends the final `Leave` message to each live peer that has not been sent one. Returns
    /// `false` if there is no such peer.
    pub(super) fn send_final_leave(&mut self, now: Instant) -> bool {
        let to: BTreeSet<NodeId> = self.alive.difference(&self.final_leave_sent).copied().collect();
        if to.is_empty() {
            return false;
        }
        self.final_leave_sent.extend(&to);
        let id = self.next_id();
        self.send_until_acked(id, &Message::Leave { id, last: true }, to, now);
        true
    }

    /// Handles the restart of a peer. A restarted peer no longer knows that this node is leaving,
    /// so the announcement is repeated if necessary.
    pub fn on_new_life(&mut self, node: NodeId, now: Instant) {
        if matches!(self.phase, Phase::Leaving { .. }) && self.final_leave_sent.remove(&node) {
            let id = self.next_id();
            self.send(node, &Message::Leave { id, last: false });
            self.end_leave_when_acknowledged(now);
        }
    }

    pub(super) fn on_leave(&mut self, from: NodeId, id: TransferId, last: bool) {
        let known = self.departing.entry(from).or_insert(DepartingPeer { boot: id.boot, last });
        *known = DepartingPeer { boot: id.boot.max(known.boot), last: last || known.last };
        if self.departing.len() > DEPARTING_MAX {
            let alive = &self.alive;
            self.departing.retain(|node, _| *node == from || alive.contains(node));
        }
        if last {
            let mut room = FAREWELL_BYTES_MAX;
            let owned = self.pools.values().filter_map(|pool| owned_by(pool, from));
            let yours = owned.filter(|(_, marks)| {
                let fits = marks.len() <= room;
                room = room.saturating_sub(marks.len());
                fits
            });
            let yours: Vec<(Vec<u8>, Vec<u8>)> = yours.collect();
            self.send(from, &Message::Farewell { id, yours });
        }
    }

    pub(super) fn on_farewell(
        &mut self,
        from: NodeId,
        id: TransferId,
        yours: &[(Vec<u8>, Vec<u8>)],
        now: Instant,
    ) {
        if !matches!(self.phase, Phase::Leaving { .. }) {
            return;
        }
        for (subject, delta) in yours {
            match Space::from_subject(subject).zip(decode_marks(delta)) {
                Some((space, marks)) => self.merge_received_marks(space, &marks, now),
                None => self.counters.malformed += 1,
            }
        }
        self.on_received(from, id, now);
    }

    /// Whether `node` has announced that it is leaving, and had not restarted since that
    /// announcement when it created the request `id`.
    pub(super) fn leaves_since(&self, node: NodeId, id: TransferId) -> bool {
        self.departing.get(&node).is_some_and(|leaver| id.boot <= leaver.boot)
    }

    /// Whether a node is known to have handed over all its ranges.
    pub(super) fn has_handed_over(&self, node: NodeId) -> bool {
        self.departing.get(&node).is_some_and(|leaver| leaver.last)
    }

    /// Lists the peers that have announced that they are leaving the cluster.
    pub fn leaving_peers(&self) -> impl Iterator<Item = NodeId> {
        self.departing.keys().copied()
    }

    pub(super) fn leaves(&self, node: NodeId) -> bool {
        self.departing.contains_key(&node)
    }
}

/// The ranges of a space that `node` owns, as the encoded space and the encoded ownership records.
/// `None` if the node owns nothing in the space.
fn owned_by(pool: &Pool, node: NodeId) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut marks = IntervalMap::default();
    for (low, high, mark) in pool.marks.iter().filter(|(_, _, mark)| mark.owner == node) {
        marks.set(low, high, *mark);
    }
    (marks.total() > 0).then(|| (pool.space.subject(), encode_marks(&marks)))
}
