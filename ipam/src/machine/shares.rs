//! The sizes of transfers (ADR 38).
//!
//! A failed node's share is unusable until the node returns or is forgotten. A share therefore
//! starts small and doubles with demand. Most of a pool stays with its creator, and peers hold
//! reserves in case the creator fails. No size affects safety, because only an owner transfers.

use std::time::Instant;

use super::Ipam;
use super::asks::{ASKS_MAX, Span, Target};
use super::blocks::low_water;
use crate::interval::width;
use crate::message::Urgency;
use crate::space::Space;

/// The limits of a first grant of addresses, which is otherwise 1/32 of the pool.
const FIRST_GRANT_MIN: u128 = 4;
const FIRST_GRANT_MAX: u128 = 16;
/// The size at which grants stop doubling. Only waiting requests justify a larger grant.
const GRANT_MAX: u128 = 1024;
/// The minimum reserve of addresses, unless that is more than a quarter of the pool.
const RESERVE_MIN: u128 = 64;
/// A node with fewer free addresses than this requests more before it needs them.
pub(super) const ADDRESSES_LOW: u128 = 8;
/// Pools up to this size have too few addresses to request any in advance.
const SMALL_POOL_MAX: u128 = 256;

/// The division of some intervals of a space among their owners.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shares {
    space: Space,
    /// The number of usable values that have a known owner.
    total: u128,
    /// This node's share.
    own: u128,
    /// The largest share of a live peer.
    largest_peer: u128,
}

impl Shares {
    fn first_grant(&self) -> u128 {
        match self.space {
            Space::Subnet { .. } => self.total.div_ceil(32).clamp(FIRST_GRANT_MIN, FIRST_GRANT_MAX),
            Space::Vni | Space::Blocks(_) => low_water(self.space),
        }
    }

    /// The value for the `last` field of this node's ask. Donors of every Weft version grant twice
    /// this value, which doubles this node's share. The value is never zero, because version 0.2.0
    /// responds to zero by granting a large part of the pool.
    pub(super) fn half_of_next_grant(&self) -> u128 {
        self.own.clamp(self.first_grant(), GRANT_MAX).div_ceil(2)
    }

    /// The size of an ordinary grant for an ask with this `last` field.
    pub(super) fn grant(&self, last: u128) -> u128 {
        last.saturating_mul(2).clamp(self.first_grant(), GRANT_MAX)
    }

    /// The size of a full reserve: about 1/16 of the pool.
    pub(super) fn reserve(&self) -> u128 {
        let sixteenth = self.total / 16;
        match self.space {
            // With one address less, the first reserve of an IPv4 pool starts at .1 and not at .0.
            Space::Subnet { .. } => sixteenth
                .saturating_sub(1)
                .max(RESERVE_MIN.min(self.total / 4))
                .max(self.first_grant()),
            Space::Vni | Space::Blocks(_) => sixteenth,
        }
    }

    /// The size of the reserve to grant, or zero if a live peer already has one. A node that owns
    /// at most half of the pool grants a reserve only once, which `has_split` records. If the
    /// receiver then failed, this node is the more stable one and should keep its remaining share.
    pub(super) fn missing_reserve(&self, has_split: bool) -> u128 {
        let size = self.reserve().min(self.own / 2);
        match (self.largest_peer >= size / 2, self.is_majority()) {
            (false, true) => size.min(self.own.saturating_sub(self.total / 16 * 13)),
            (false, false) if !has_split => size,
            (false, false) | (true, _) => 0,
        }
    }

    /// The most values to grant for a request made in advance (a top-up). Every new node requests
    /// default pools, but few nodes create networks. A node that owns most of the default pools
    /// therefore keeps three quarters of all pools for requests that need one immediately.
    pub(super) fn top_up_max(&self) -> u128 {
        match self.space {
            Space::Blocks(_) if self.is_majority() => self.own.saturating_sub(self.total / 4 * 3),
            Space::Subnet { .. } | Space::Vni | Space::Blocks(_) => u128::MAX,
        }
    }

    pub(super) fn is_majority(&self) -> bool {
        self.own > self.total / 2
    }
}

impl Ipam {
    pub(super) fn shares(&self, space: Space, ranges: &[(u128, u128)]) -> Shares {
        let (first, last) = space.usable();
        let ours = self.pools.get(&space).into_iter().flat_map(|pool| {
            ranges.iter().flat_map(move |&(low, high)| pool.ours(low.max(first), high.min(last)))
        });
        let own = ours.map(|(low, high)| width(low, high)).fold(0, u128::saturating_add);
        let peers = self.owned_by_others(space, ranges);
        let total = peers.values().copied().fold(own, u128::saturating_add);
        let live = peers.iter().filter(|(node, _)| self.alive.contains(node));
        let largest_peer = live.map(|(_, &owned)| owned).max().unwrap_or(0);
        Shares { space, total, own, largest_peer }
    }

    /// Requests more addresses of `range` if few are free, so that the next requests need not wait
    /// and still succeed in a partition.
    pub(super) fn top_up_addresses(&mut self, space: Space, range: (u128, u128), now: Instant) {
        let Some(pool) = self.pools.get(&space) else { return };
        let free = pool.free_in(range.0, range.1).flat_map(|(low, high)| low..=high);
        let is_low = free.zip(0..ADDRESSES_LOW).count() < ADDRESSES_LOW as usize;
        if !is_low || pool.top_up_after.is_some() || width(range.0, range.1) <= SMALL_POOL_MAX {
            return;
        }
        let target = Target { space, span: Span::Ranges(vec![range]) };
        // Waiting requests send their own ask, which would replace this one.
        let is_awaited = self.waiting.values().any(|waiting| waiting.waits_for(&target));
        if !is_awaited && self.asks.len() < ASKS_MAX && self.has_donor(&target) {
            self.ask(target, Urgency::TopUp, now);
        }
    }
}
