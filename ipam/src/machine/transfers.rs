//! Range transfers that the receiver did not request: the initial ranges of a new network, and the
//! handover when this node leaves the cluster.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::NodeId;

use super::{Ipam, Phase};
use crate::codec;
use crate::error::Error;
use crate::interval::IntervalMap;
use crate::message::{Message, TransferId};
use crate::output::Output;
use crate::ranges::{Mark, encode_marks};
use crate::space::Space;

/// The number of times that the message for a new network's initial range transfer is sent. The
/// receiver learns of the ranges through replication in any case; the message only lets it use them
/// without a reuse delay.
const INITIAL_TRANSFER_TRIES_MAX: u32 = 5;

/// A transfer that not all its receivers have acknowledged.
#[derive(Debug)]
pub(super) struct Transfer {
    to: BTreeSet<NodeId>,
    bytes: Vec<u8>,
    tries: u32,
    pub(super) next: Instant,
}

impl Ipam {
    /// Starts leaving the cluster by handing over all ranges to live members.
    ///
    /// [`Output::LeaveDone`] follows when every member has stored the handover on disk and stopped
    /// transferring ranges to this node, or on timeout. Addresses of local endpoints are not handed
    /// over, so delete the endpoints first.
    pub fn leave(&mut self, now: Instant) {
        let until = now + self.config.leave_timeout;
        match self.phase {
            Phase::Starting => {
                self.phase = Phase::Unready { until };
                self.fail_waiting(|_| true, &Error::Leaving);
            }
            Phase::Ready => self.leave_until(until, now),
            Phase::Unready { .. } | Phase::Leaving { .. } => {}
            // Hand nothing over. Either this node has already left, or its disk was rolled back and
            // the ranges that it considers its own may belong to a peer.
            Phase::Left | Phase::Stopped => self.end_leave(),
        }
    }

    pub(super) fn leave_until(&mut self, until: Instant, now: Instant) {
        self.init_pending_networks(now);
        self.phase = Phase::Leaving { until };
        self.asks.clear();
        self.fail_waiting(|_| true, &Error::Leaving);
        self.announce_leave();
        let spaces: Vec<Space> = self.pools.keys().copied().collect();
        for space in spaces {
            self.hand_over(space, now);
        }
        self.end_leave_when_acknowledged(now);
    }

    pub(super) fn hand_over(&mut self, space: Space, now: Instant) {
        // Prefer a receiver that is not leaving the cluster itself. If all peers are leaving, the
        // chosen peer passes the ranges on in its own handover.
        let order = |&node: &NodeId| {
            (!self.leaves(node), !self.unreliable.contains(&node), self.weight(&space, node), node)
        };
        let stays = |node: &NodeId| !self.has_handed_over(*node);
        let successor = self.alive.iter().copied().filter(stays).max_by_key(order);
        let (Some(successor), Some(pool)) = (successor, self.pools.get(&space)) else { return };
        let pieces: Vec<_> = pool.leaving().iter().map(|(l, h, ())| (l, h)).collect();
        if !pieces.is_empty() {
            let to = self.alive.clone();
            self.transfer(space, &pieces, successor, to, now);
        }
    }

    /// Transfers ranges to `owner`, which did not request them, and notifies the nodes in `to`.
    pub(super) fn transfer(
        &mut self,
        space: Space,
        pieces: &[(u128, u128)],
        owner: NodeId,
        to: BTreeSet<NodeId>,
        now: Instant,
    ) {
        let Some(pool) = self.pools.get_mut(&space) else { return };
        let rested = pieces.iter().flat_map(|&(l, h)| pool.free_in(l, h)).collect();
        let delta = pool.give(pieces, owner, &mut self.out);
        let id = self.next_id();
        let (subject, delta) = (space.subject(), encode_marks(&delta));
        self.send_until_acked(id, &Message::Transfer { id, subject, delta, rested }, to, now);
    }

    /// Resends a message until each receiver acknowledges `id`.
    pub(super) fn send_until_acked(
        &mut self,
        id: TransferId,
        message: &Message,
        to: BTreeSet<NodeId>,
        now: Instant,
    ) {
        for &node in &to {
            self.send(node, message);
        }
        let next = now + self.config.ask_timeout;
        let transfer = Transfer { to, bytes: codec::encode(message), tries: 1, next };
        self.transfers.insert(id, transfer);
    }

    pub(super) fn on_transfer(
        &mut self,
        from: NodeId,
        id: TransferId,
        space: Space,
        marks: &IntervalMap<Mark>,
        rested: &[(u128, u128)],
        now: Instant,
    ) {
        // Do not accept ranges after this node has left the cluster or stopped allocating, because
        // nobody could then use them.
        if matches!(self.phase, Phase::Left | Phase::Stopped) {
            return;
        }
        self.merge_received_marks(space, marks, now);
        if let Some(pool) = self.pools.get_mut(&space) {
            for &(low, high) in rested.iter().filter(|(low, high)| low <= high) {
                pool.trust(low, high, marks, &mut self.out);
            }
        }
        self.send(from, &Message::Received { id });
        self.retry_space(space, now);
        self.top_up(now);
    }

    /// Merges the ownership records from a peer's message, and emits them as a replicated record so
    /// that they are stored on disk.
    pub(super) fn merge_received_marks(
        &mut self,
        space: Space,
        marks: &IntervalMap<Mark>,
        now: Instant,
    ) {
        if self.is_deleted(space) || self.merge_remote_marks(space, marks, now).is_empty() {
            return;
        }
        if let Some(pool) = self.pools.get(&space) {
            self.out.push_back(pool.record(marks));
        }
    }

    pub(super) fn on_received(&mut self, from: NodeId, id: TransferId, now: Instant) {
        if let Some(transfer) = self.transfers.get_mut(&id) {
            transfer.to.remove(&from);
            if transfer.to.is_empty() {
                self.transfers.remove(&id);
            }
        }
        self.end_leave_when_acknowledged(now);
    }

    /// Stops waiting for acknowledgements from failed peers.
    pub(super) fn forget_receivers(&mut self, now: Instant) {
        let (alive, lost) = (&self.alive, &mut self.unacknowledged);
        self.transfers.retain(|_, transfer| {
            lost.extend(transfer.to.iter().filter(|node| !alive.contains(node)));
            transfer.to.retain(|node| alive.contains(node));
            !transfer.to.is_empty()
        });
        if !matches!(self.phase, Phase::Leaving { .. }) {
            self.unacknowledged.clear();
        }
        self.end_leave_when_acknowledged(now);
    }

    pub(super) fn repeat_transfers(&mut self, now: Instant) {
        let endless = matches!(self.phase, Phase::Leaving { .. });
        self.transfers
            .retain(|_, t| t.next > now || endless || t.tries < INITIAL_TRANSFER_TRIES_MAX);
        let pause = self.config.ask_timeout;
        for transfer in self.transfers.values_mut().filter(|t| t.next <= now) {
            transfer.tries += 1;
            transfer.next = now + pause;
            for &to in &transfer.to {
                self.out.push_back(Output::Message { to, bytes: transfer.bytes.clone() });
            }
        }
    }

    pub(super) fn end_leave_when_acknowledged(&mut self, now: Instant) {
        let is_acknowledged =
            matches!(self.phase, Phase::Leaving { .. }) && self.transfers.is_empty();
        if is_acknowledged && !self.send_final_leave(now) {
            self.end_leave();
        }
    }

    pub(super) fn end_leave(&mut self) {
        match self.phase {
            Phase::Unready { .. } => self.unacknowledged.extend(&self.alive),
            Phase::Leaving { .. } => {
                let silent = self.transfers.values().flat_map(|t| t.to.iter());
                self.unacknowledged.extend(silent);
            }
            Phase::Starting | Phase::Ready | Phase::Left | Phase::Stopped => {}
        }
        self.phase = Phase::Left;
        self.transfers.clear();
        let unacknowledged = self.unacknowledged.iter().copied().collect();
        self.out.push_back(Output::LeaveDone { unacknowledged });
    }
}
