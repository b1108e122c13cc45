//! Stops a disposable node's allocations before the cluster can remove it.
//!
//! The node pings the voters itself, because an isolated node declares its peers failed much later
//! than they declare it failed.

use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::SortedMap;
use weft_networkdb::quorum::VOTERS_MIN;

use super::messages::Message;
use crate::Node;

/// A voter whose last reply is older than this fraction of the lease is pinged at every step.
const RENEWAL_DIVISOR: u32 = 5;
/// The time that a new voter has for its first reply.
const GRACE: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Lease {
    /// When each voter's last reply stops counting.
    valid_until: SortedMap<NodeId, Instant>,
    pub(super) is_expired: bool,
    has_started: bool,
}

impl Node {
    /// Returns how long a reply counts, or `None` if this node cannot be removed automatically.
    fn lease_duration(&self) -> Option<Duration> {
        let voting = &self.voting;
        let has_veto = voting.is_voter(self.id) && voting.voters().count() < VOTERS_MIN;
        let limit = voting.declaration.forget_after().filter(|_| voting.is_enabled() && !has_veto);
        limit.map(|limit| limit / 2)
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
        // A voter that was rolled back to an older release answers no ping, and removes no node.
        let is_older = |voter| {
            !self.can_vote(voter) && self.db.standing(voter).is_some_and(|state| state.is_live())
        };
        let counts = |voter| {
            voter == self.id || is_older(voter) || replies.get(&voter).is_some_and(|end| now < *end)
        };
        let is_expired = self.lease_duration().is_some() && !self.voting.is_majority(counts);
        self.voting.lease.is_expired = is_expired;
        self.ipam.set_paused(is_expired, now);
    }
}
