//! Acknowledgement of this node's records, which repairs lost pushes.
//!
//! Shortly after a push, this node announces its log's head (latest sequence number) to all peers
//! that have not acknowledged that head. A peer pulls any missing records, or acknowledges. The
//! announcement repeats with a backoff until all peers have acknowledged or a retry limit is
//! reached. Anti-entropy repairs any loss that remains.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::{NetworkId, NodeId};

use super::message::{Message, ReplyMode};
use super::output::Carrier;
use super::{ATTACHMENTS, Sync};
use crate::times::DurationHistogram;

/// The maximum interval between requests for acknowledgement, as a multiple of the first interval.
const PAUSE_MAX: u32 = 2;
/// Maximum number of consecutive announcements without an acknowledgement.
const TRIES_MAX: u32 = 32;
/// Histogram buckets for the time until all peers acknowledge a write. The first bound is above the
/// delay before acknowledgements are requested.
pub(crate) const SPREAD_BOUNDS: &[Duration] = &[
    Duration::from_millis(125),
    Duration::from_millis(250),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_millis(2_500),
    Duration::from_secs(5),
    Duration::from_secs(10),
    Duration::from_secs(30),
];

/// The progress of collecting acknowledgements for this node's log in one network.
#[derive(Debug)]
pub(crate) struct AckState {
    pub(crate) due: Instant,
    pause: Duration,
    /// The log's latest sequence number (head) at the last announcement.
    announced: u64,
    /// Number of peers that had not acknowledged the head at the last announcement.
    behind: usize,
    /// Announcements since the last acknowledgement.
    tries: u32,
    /// The earliest time at which the oldest unacknowledged record may have been pushed.
    since: Instant,
    /// When this node last announced its log's latest sequence number.
    asked: Instant,
    /// The peers that have not acknowledged the announced sequence number yet.
    awaited: BTreeSet<NodeId>,
}

impl Sync {
    /// Schedules a request for acknowledgements after a push to all peers.
    pub(crate) fn confirm_later(&mut self, network: NetworkId, now: Instant) {
        let pause = self.timing.confirm;
        self.ack_states.entry(network).or_insert_with(|| AckState {
            due: now + pause,
            pause,
            announced: 0,
            behind: usize::MAX,
            tries: 0,
            since: now,
            asked: now,
            awaited: BTreeSet::new(),
        });
    }

    pub(crate) fn request_acks(&mut self, now: Instant) {
        let due: Vec<NetworkId> = self
            .ack_states
            .iter()
            .filter(|(_, acks)| acks.due <= now)
            .map(|(network, _)| *network)
            .collect();
        for network in due {
            self.announce_own(network, now);
        }
    }

    fn announce_own(&mut self, network: NetworkId, now: Instant) {
        let Some(mut acks) = self.ack_states.remove(&network) else { return };
        let head = self.extent(network, self.node).head;
        let group = self.group(network, self.node);
        if group.len() > self.limits.push_to_all {
            return;
        }
        let lacks = |node: &NodeId, head: u64| self.confirmed_head(network, *node) < head;
        let lost = group.iter().filter(|node| lacks(node, acks.announced)).count();
        let behind: Vec<NodeId> = group.into_iter().filter(|node| lacks(node, head)).collect();
        if behind.is_empty() {
            return;
        }
        acks.tries = if lost < acks.behind { 1 } else { acks.tries + 1 };
        if acks.tries > TRIES_MAX {
            return;
        }
        if acks.announced > 0 {
            // If all peers acknowledged the previous announcement, no packet was lost and only
            // newer records are unacknowledged, so wait a long interval before the next
            // announcement. Otherwise, double the interval.
            let longer = if lost == 0 { self.timing.soon } else { acks.pause * 2 };
            acks.pause = longer.min(self.timing.confirm * PAUSE_MAX);
        }
        if acks.awaited.is_empty() {
            acks.since = acks.asked;
        }
        (acks.asked, acks.awaited) = (now, behind.iter().copied().collect());
        (acks.due, acks.announced, acks.behind) = (now + acks.pause, head, behind.len());
        self.ack_states.insert(network, acks);
        let heads = vec![(self.node, head)];
        self.send(
            behind,
            Message::Announce { network, heads, wish: ReplyMode::Word },
            Carrier::Datagram,
        );
    }

    /// Schedules an announcement of this node's log to peers that it has just learned are attached.
    /// Those peers missed this node's recent pushes, which is common right after a join.
    pub(crate) fn welcome_late(&mut self, now: Instant) {
        if !self.late.is_empty() {
            self.queue.call_at(now + self.timing.coalesce);
        }
    }

    pub(crate) fn announce_to_late(&mut self) {
        for (network, peer) in std::mem::take(&mut self.late) {
            let head = self.extent(network, self.node).head;
            if self.is_attached(network) && self.confirmed_head(network, peer) < head {
                let heads = vec![(self.node, head)];
                let message = Message::Announce { network, heads, wish: ReplyMode::Difference };
                self.send(vec![peer], message, Carrier::Datagram);
            }
        }
    }

    /// Returns the sequence number up to which a peer has acknowledged this node's log.
    pub(crate) fn confirmed_head(&self, network: NetworkId, peer: NodeId) -> u64 {
        self.confirmed.get(&(network, peer)).copied().unwrap_or(0)
    }

    pub(crate) fn take_held(
        &mut self,
        from: NodeId,
        network: NetworkId,
        heads: &[(NodeId, u64)],
        now: Instant,
    ) {
        let own = self.extent(network, self.node).head;
        for (_, head) in heads.iter().filter(|(owner, _)| *owner == self.node) {
            let confirmed = self.confirmed.entry((network, from)).or_default();
            *confirmed = (*confirmed).max(*head).min(own);
        }
        let confirmed = self.confirmed_head(network, from);
        if let Some(acks) = self.ack_states.get_mut(&network)
            && confirmed >= acks.announced
            && acks.awaited.remove(&from)
            && acks.awaited.is_empty()
        {
            self.write_spread.note(now.saturating_duration_since(acks.since));
        }
    }

    /// Returns how long this node's records took to reach all peers.
    pub(crate) const fn write_spread(&self) -> &DurationHistogram {
        &self.write_spread
    }

    /// Discards the acknowledgements for the (network, peer) pairs that `of` selects, for example
    /// after a peer restarted or this node attached to a network again.
    pub(crate) fn forget_confirmed(&mut self, of: impl Fn(NetworkId, NodeId) -> bool) {
        self.confirmed.retain(|(network, peer), _| !of(*network, *peer));
    }

    /// For networks that this node has detached from, announces its latest sequence number until
    /// each attached peer acknowledges it.
    ///
    /// Anti-entropy does not cover those networks, but the peers must still receive the deletions
    /// that this node wrote when it detached.
    pub(crate) fn announce_detached(&mut self, most: usize) {
        let mut due = Vec::new();
        for (network, replica) in &self.replicas {
            let head = replica.extent(self.node).head;
            if *network == ATTACHMENTS || self.is_attached(*network) || head == 0 {
                continue;
            }
            let attached = self.attached.get(network).into_iter().flat_map(|it| it.iter());
            due.extend(
                attached
                    .filter(|peer| self.peers.is_up(**peer))
                    .filter(|peer| self.confirmed_head(*network, **peer) < head)
                    .map(|peer| (*network, *peer, head)),
            );
        }
        for (network, peer, head) in due.into_iter().take(most) {
            let heads = vec![(self.node, head)];
            let message = Message::Announce { network, heads, wish: ReplyMode::Word };
            self.send(vec![peer], message, Carrier::Datagram);
        }
    }
}
