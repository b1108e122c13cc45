//! How many addresses, VNIs or default pools a node transfers to a peer at a time (ADR 38).
//!
//! The part of a pool that a node owns (its share) is unusable from the node's failure until the
//! node returns or is removed with `weft forget`. A share therefore starts small and doubles with
//! demand. Most of a pool stays with its creator, and some peers get a larger share (a reserve) in
//! case the creator fails. No choice of size can cause a duplicate allocation, because only a
//! range's owner transfers it.

use std::time::Instant;

use weft_api::NetworkId;

use super::Ipam;
use super::blocks::low_water;
use super::range_requests::{ASKS_MAX, Span, Target};
use crate::interval::width;
use crate::message::Urgency;
use crate::space::Space;

/// The minimum size of the first address range that a peer receives on request. The size is
/// normally 1/32 of the pool.
const FIRST_GRANT_MIN: u128 = 4;
/// The maximum size of the first address range that a peer receives on request.
const FIRST_GRANT_MAX: u128 = 16;
/// The ranges that a peer receives on request double in size, up to this many values. An ordinary
/// range is larger only if more requests than this are waiting on the peer.
const GRANT_MAX: u128 = 1024;
/// The minimum number of addresses in a reserve, the share that lets a peer keep allocating if the
/// pool's main owner fails. For small pools, the minimum is a quarter of the pool instead.
const RESERVE_MIN: u128 = 64;
/// A node with fewer free addresses than this requests more from a peer before it runs out.
pub(super) const ADDRESSES_LOW: u128 = 8;
/// In a pool of up to this many addresses, nodes request addresses from peers only when they have
/// run out, because there are too few to request in advance.
const SMALL_POOL_MAX: u128 = 256;

/// How much of some intervals of a space this node and its peers own. Transfer sizes are computed
/// from these numbers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shares {
    space: Space,
    /// The number of allocatable addresses, VNIs or default pools that have a known owner.
    total: u128,
    /// The number of addresses, VNIs or default pools that this node owns.
    own: u128,
    /// The largest number of addresses, VNIs or default pools that any one live peer owns.
    largest_peer: u128,
}

impl Shares {
    fn first_grant(&self) -> u128 {
        match self.space {
            Space::Subnet { .. } => self.total.div_ceil(32).clamp(FIRST_GRANT_MIN, FIRST_GRANT_MAX),
            Space::Vni | Space::Blocks(_) => low_water(self.space),
        }
    }

    /// Half the size of the range to request from a peer, for the request's `last` field. Peers
    /// grant twice this value, so each request doubles what this node owns.
    pub(super) fn half_of_next_grant(&self) -> u128 {
        self.own.clamp(self.first_grant(), GRANT_MAX).div_ceil(2)
    }

    /// The number of addresses (or VNIs, or default pools) to give a peer that requests a range.
    /// The request's `last` field holds half of the wanted size, so the result is twice `last`,
    /// within the size limits.
    pub(super) fn grant(&self, last: u128) -> u128 {
        last.saturating_mul(2).clamp(self.first_grant(), GRANT_MAX)
    }

    /// The size of a reserve, the share that lets a peer keep allocating if the pool's main owner
    /// fails: about 1/16 of the pool.
    pub(super) fn reserve(&self) -> u128 {
        let sixteenth = self.total / 16;
        match self.space {
            // Subtract one so that the first reserve (the range given to a peer in case this node
            // fails) starts at an address ending in .1 rather than .0. That range is taken from the
            // top of an IPv4 pool.
            Space::Subnet { .. } => sixteenth
                .saturating_sub(1)
                .max(RESERVE_MIN.min(self.total / 4))
                .max(self.first_grant()),
            Space::Vni | Space::Blocks(_) => sixteenth,
        }
    }

    /// The size of the reserve to give a peer, so that the peer can keep allocating if this node
    /// fails. Zero if a live peer already owns enough.
    ///
    /// A node that owns at most half of the pool gives a reserve only once (`has_split`). If that
    /// reserve's owner has failed since, this node has proved more stable and should keep what it
    /// has.
    pub(super) fn missing_reserve(&self, has_split: bool) -> u128 {
        let size = self.reserve().min(self.own / 2);
        match (self.largest_peer >= size / 2, self.is_majority()) {
            (false, true) => size.min(self.own.saturating_sub(self.total / 16 * 13)),
            (false, false) if !has_split => size,
            (false, false) | (true, _) => 0,
        }
    }

    /// The most values to grant when a peer requests them before it needs them (a top-up). Only
    /// default pools are limited: every new node requests some in advance, but few nodes create
    /// networks. A node that owns most default pools therefore keeps three quarters of all of them
    /// for peers that need one immediately.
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

    /// Requests addresses of a network in which one peer owns all of them, as after a join. This
    /// node could otherwise start no container there while that peer is down.
    pub fn request_reserve(&mut self, network: NetworkId, now: Instant) {
        let subnets = self.definitions.get(&network).map(|it| it.subnets.clone());
        for subnet in subnets.unwrap_or_default() {
            let space = Space::Subnet { network, pool: subnet.pool };
            let range = subnet.range.and_then(|it| space.sub_pool(it)).unwrap_or(space.usable());
            let shares = self.shares(space, &[range]);
            if shares.total > 0 && shares.largest_peer == shares.total {
                self.ask_in_advance(space, range, now);
            }
        }
    }

    /// Requests more addresses of `range` from a peer if few are free on this node. Later
    /// allocations then need not wait for a peer, and still succeed during a network partition.
    pub(super) fn top_up_addresses(&mut self, space: Space, range: (u128, u128), now: Instant) {
        let Some(pool) = self.pools.get(&space) else { return };
        let free = pool.free_in(range.0, range.1).flat_map(|(low, high)| low..=high);
        let is_low = free.zip(0..ADDRESSES_LOW).count() < ADDRESSES_LOW as usize;
        if !is_low || pool.top_up_after.is_some() || width(range.0, range.1) <= SMALL_POOL_MAX {
            return;
        }
        self.ask_in_advance(space, range, now);
    }

    fn ask_in_advance(&mut self, space: Space, range: (u128, u128), now: Instant) {
        let target = Target { space, span: Span::Ranges(vec![range]) };
        // Skip the advance request if local requests are waiting for the same range. They send an
        // urgent request to a peer, which would replace the advance request.
        let is_awaited = self.waiting.values().any(|waiting| waiting.waits_for(&target));
        if !is_awaited && self.asks.len() < ASKS_MAX && self.has_donor(&target) {
            self.ask(target, Urgency::TopUp, now);
        }
    }
}
