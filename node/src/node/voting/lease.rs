//! Stops a disposable node's allocations before the cluster can remove it.
//!
//! The node pings the voters itself, because an isolated node declares its peers failed much later
//! than they declare it failed.

use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::SortedMap;

use super::messages::Message;
use crate::Node;

/// A voter whose last reply is older than this fraction of the lease is pinged at every step.
const RENEWAL_DIVISOR: u32 = 5;
/// The time that a new voter has for its first reply.
const GRACE: Duration = Duration::from_secs(2);
/// A running node is called every second. After a longer gap than this, it has been suspended.
const GAP_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct Lease {
    /// When each voter's last reply stops counting.
    valid_until: SortedMap<NodeId, Instant>,
    pub(super) is_expired: bool,
    has_started: bool,
    wall_clock: Option<Duration>,
}

impl Node {
    /// Ends the lease if the host or the agent was suspended. Call this before each batch of
    /// inputs, with the Unix time.
    ///
    /// The monotonic clock stops during a suspension, and replies from before it may still be
    /// queued. Setting the wall clock forward ends the lease too, until the voters reply again.
    pub fn note_wall_clock(&mut self, wall_clock: Duration, now: Instant) {
        // A lease ends long before the removal, so a short gap, such as a slow commit, is harmless.
        let gap_max = self.lease_duration().map_or(GAP_MAX, |lease| GAP_MAX.max(lease / 4));
        let lease = &mut self.voting.lease;
        let last = lease.wall_clock.replace(wall_clock).unwrap_or(wall_clock);
        if wall_clock.saturating_sub(last) > gap_max && !self.voting.is_stopped {
            lease.valid_until.clear();
            lease.has_started = false;
            self.check_lease(now);
            self.voting.wake(now);
        }
    }

    /// Returns how long a reply counts, or `None` if this node is permanent.
    fn lease_duration(&self) -> Option<Duration> {
        self.voting.declaration.forget_after().map(|limit| limit / 2)
    }

    pub(super) fn renew_lease(&mut self, now: Instant) {
        let known = std::mem::take(&mut self.voting.lease.valid_until);
        // A change of the voters does not interrupt a running lease, but a restart does.
        let has_started = std::mem::replace(&mut self.voting.lease.has_started, true);
        let first = if has_started && !self.voting.lease.is_expired { now + GRACE } else { now };
        if let Some(duration) = self.lease_duration() {
            let peers: Vec<NodeId> = self.voting.voters().filter(|one| *one != self.id).collect();
            for voter in peers {
                let until = known.get(&voter).copied().unwrap_or(first);
                self.voting.lease.valid_until.insert(voter, until);
                if until + duration / RENEWAL_DIVISOR <= now + duration {
                    self.send_voting_message(voter, &Message::Ping, now);
                }
            }
        }
        self.check_lease(now);
    }

    pub(super) fn handle_pong(&mut self, from: NodeId, now: Instant) {
        if let Some(duration) = self.lease_duration()
            && let Some(until) = self.voting.lease.valid_until.get_mut(&from)
        {
            *until = now + duration;
            if self.voting.lease.is_expired {
                self.check_lease(now);
            }
        }
    }

    fn check_lease(&mut self, now: Instant) {
        let replies = &self.voting.lease.valid_until;
        let is_in_reach = |voter| replies.get(&voter).is_some_and(|end| now < *end);
        let history = self.voting.quorum.history();
        let is_expired = self.lease_duration().is_some()
            && self.quorum_members(now).may_expire(history, self.id, is_in_reach);
        self.voting.lease.is_expired = is_expired;
        self.ipam.set_paused(is_expired, now);
    }
}
