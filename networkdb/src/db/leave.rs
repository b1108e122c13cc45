//! Leaving the cluster permanently. The departure is a cluster-wide `Left` record, which every live
//! peer acknowledges.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::NodeId;

use crate::db::NetworkDb;
use crate::membership::join::JoinMessage;
use crate::output::Output;
use crate::records::RecordKind;
use crate::sync::{self, Carrier};
use crate::wire::Message;

/// Interval between `Leaving` messages to a peer that has not acknowledged.
const RESEND_INTERVAL: Duration = Duration::from_millis(200);

/// The value of the cluster-wide record that marks a node as departed. Only the record's presence
/// matters.
const LEFT: [u8; 1] = [1];

/// The state of a leave.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Leave {
    None,
    Notifying {
        /// When to send `Leaving` again.
        again: Instant,
        /// When to stop waiting for acknowledgements.
        until: Instant,
        waiting: BTreeSet<NodeId>,
    },
    Done,
}

impl Leave {
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        match self {
            Self::None | Self::Done => None,
            Self::Notifying { again, .. } => Some(*again),
        }
    }
}

impl NetworkDb {
    /// Refuses joins from now on, because this node is about to leave. Call this before handing
    /// over the address ranges.
    pub fn shut(&mut self) {
        self.shut = true;
    }

    /// Leaves the cluster; this node id can never return. The caller must hand over the node's
    /// address ranges first.
    ///
    /// Ends with [`Output::LeftCluster`] when every live peer has acknowledged, or after
    /// [`Timing::leave_patience`](crate::Timing::leave_patience).
    pub fn leave(&mut self, now: Instant) {
        if self.leave != Leave::None {
            return;
        }
        self.proposals.leave();
        // Store the cluster-wide record that this node has left, but send the
        // record only as the last step of leaving. A peer that receives the record drops this
        // node's pending proposals, and may need to request their outcome first.
        if self.sync.keep_record(RecordKind::LEFT, self.config.node.as_bytes(), &LEFT).is_err() {
            self.sync.overflow(sync::Bound::ClusterRecords);
        }
        let waiting: BTreeSet<NodeId> = self.membership.alive().map(|member| member.id).collect();
        let until = now + self.config.timing.leave_patience;
        self.leave = Leave::Notifying { again: now, until, waiting };
        self.drive_leave(now);
        self.settle(now);
    }

    pub(super) fn drive_leave(&mut self, now: Instant) {
        let Leave::Notifying { again, until, waiting } = &mut self.leave else { return };
        // Two nodes that leave concurrently do not wait for each other.
        waiting.retain(|node| !self.membership.roster().is_gone(*node));
        if waiting.is_empty() || *until <= now {
            self.sync.tell_record(RecordKind::LEFT, self.config.node.as_bytes(), now);
            self.sync.flush(now);
            self.settle(now);
            self.membership.leave(now);
            self.settle(now);
            self.leave = Leave::Done;
            self.outputs.push_back(Output::LeftCluster);
        } else if *again <= now {
            *again = (now + RESEND_INTERVAL).min(*until);
            let to: Vec<NodeId> = waiting.iter().copied().collect();
            self.post_all(&to, &Message::Join(JoinMessage::Leaving), Carrier::Datagram, now);
        }
    }

    /// Handles a peer's `Leaving` message. The message is authenticated, so no other node can send
    /// it on the peer's behalf.
    ///
    /// The peer may have data that no other node has, so this node first requests any cluster-wide
    /// records that it lacks, and the outcomes of the peer's pending proposals. If anything is
    /// missing, this node does not acknowledge yet, and waits for the peer to retransmit `Leaving`.
    pub(super) fn on_leaving(&mut self, from: NodeId, now: Instant) {
        // Request nothing from a peer that is removed or about to be removed, because its replies
        // would be ignored.
        if !self.membership.roster().is_gone(from) && !self.proposals.is_named(from) {
            let asks = self.proposals.inquire_of(from, now);
            let lacks = !self.sync.records_synced(from);
            if lacks {
                self.sync.check(from);
            }
            if asks || lacks {
                return self.settle(now);
            }
        }
        // Store the cluster-wide record that the peer has left, but do not send it to other nodes;
        // only the departing peer does that. A node that receives the record stops querying the
        // departing peer, and some nodes may still need data from it.
        if self.sync.keep_record(RecordKind::LEFT, from.as_bytes(), &LEFT).is_err() {
            return self.sync.overflow(sync::Bound::ClusterRecords);
        }
        self.post(from, &Message::Join(JoinMessage::LeaveNoted), Carrier::Datagram, now);
    }

    pub(super) fn on_leave_noted(&mut self, from: NodeId, now: Instant) {
        if let Leave::Notifying { waiting, .. } = &mut self.leave {
            waiting.remove(&from);
            self.drive_leave(now);
        }
    }
}
