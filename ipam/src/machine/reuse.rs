//! The reuse delay. A released address is not assigned automatically during the delay, because
//! peers may still send traffic to its previous endpoint.
//!
//! A request for that specific address ignores the delay. If the pool has no free address, any
//! request gets the address that was released longest ago.

use std::time::Instant;

use super::Ipam;
use super::range_requests::{Span, Target};
use super::requests::{Attempt, Job};
use crate::space::Space;

impl Ipam {
    /// Ends the reuse delay of an address that is about to be assigned. Returns `false` if the
    /// address is in use.
    pub(super) fn cancel_reuse_delay(&mut self, space: Space, at: u128) -> bool {
        let Some(pool) = self.pools.get_mut(&space).filter(|pool| pool.is_open(at)) else {
            return false;
        };
        if !pool.is_free(at) {
            pool.settle(at, at, &mut self.out);
        }
        true
    }

    /// Falls back to recently released addresses when no reachable node has a free address. The
    /// waiting requests first take this node's addresses that are in their reuse delay, and then
    /// this node asks its peers for theirs. Returns `false` if the peers were already asked for
    /// those.
    pub(super) fn fall_back(&mut self, target: &Target, now: Instant) -> bool {
        if let (Space::Blocks(_), Span::Ranges(ranges)) = (target.space, &target.span) {
            return self.reuse_block(target, ranges, now);
        }
        let (Space::Subnet { .. }, Span::Ranges(_)) = (target.space, &target.span) else {
            return false;
        };
        self.assign_delayed(target, now);
        if !self.waiting.values().any(|waiting| waiting.waits_for(target)) {
            self.asks.remove(target);
            return true;
        }
        let id = self.next_id();
        let Some(ask) = self.asks.get_mut(target) else { return true };
        if !ask.widen(id) {
            return false;
        }
        self.advance(target, now);
        true
    }

    /// Ends the reuse delay of this node's default pool that was released longest ago, and retries
    /// the waiting requests. Returns `false` if there is no such pool.
    fn reuse_block(&mut self, target: &Target, ranges: &[(u128, u128)], now: Instant) -> bool {
        let Some(pool) = self.pools.get_mut(&target.space) else { return false };
        while let Some(at) = pool.oldest_delayed(ranges) {
            pool.settle(at, at, &mut self.out);
            // A network may have requested the pool explicitly during the delay.
            if pool.is_free(at) {
                self.asks.remove(target);
                self.retry(|waiting| waiting.waits_for(target), now);
                return true;
            }
        }
        false
    }

    /// Gives each waiting request, oldest request first, the local address that has been in its
    /// reuse delay longest.
    pub(super) fn assign_delayed(&mut self, target: &Target, now: Instant) {
        let Span::Ranges(ranges) = &target.span else { return };
        let waiting = self.waiting.iter().filter(|(_, waiting)| waiting.waits_for(target));
        let arrivals: Vec<u64> = waiting.map(|(&arrival, _)| arrival).collect();
        for arrival in arrivals {
            let Some(waiting) = self.waiting.remove(&arrival) else { continue };
            let pool = self.pools.get(&target.space);
            let rested = pool.and_then(|pool| pool.oldest_delayed(ranges));
            match (self.attempt(&waiting.job, now), &waiting.job, rested) {
                // The request needs no recently released address, for example because an earlier
                // request in this loop got an address for the same endpoint.
                (Attempt::Done(result), ..) => self.done(waiting.ticket, result),
                (Attempt::Wait(_), Job::Address(request), Some(at)) => {
                    let bound = self.bind(request, at, None);
                    self.done(waiting.ticket, bound);
                }
                (Attempt::Wait(_), ..) => {
                    self.waiting.insert(arrival, waiting);
                }
            }
        }
    }
}
