//! VNIs and default pools for new networks.

use std::time::{Duration, Instant};

use ipnetwork::IpNetwork;
use weft_collections::SharedSort;

use super::inherit::VERSIONS_PER_DECISION;
use super::range_requests::{Span, Target};
use super::requests::{Attempt, Job, Wait};
use super::shares::ADDRESSES_LOW;
use super::{Ipam, Phase};
use crate::error::{Error, Shortage};
use crate::interval::{IntervalSet, complement, width};
use crate::message::Urgency;
use crate::pool::{Cause, Pool};
use crate::request::{Block, BlockWant, Granted, ReturnReason, Ticket};
use crate::space::Space;

/// A node with fewer free VNIs than this requests more from a peer.
const VNIS_LOW: u128 = 256;
/// A node with fewer free default pools than this requests more from a peer.
const BLOCKS_LOW: u128 = 4;
/// The delay before this node again requests ranges in advance, after no peer could grant any.
const TOP_UP_PAUSE: Duration = Duration::from_secs(30);
/// The maximum number of intervals in a range request to a peer. If excluding the hosts' routes
/// splits a space into more intervals, only the widest are requested.
pub(super) const ASK_RANGES_MAX: usize = 64;

impl Ipam {
    /// Allocates a VNI or default pool for a new network.
    ///
    /// A pool overlaps neither `avoid` nor an active network. Default routes in `avoid` are
    /// ignored. The result arrives in [`crate::Output::Done`].
    pub fn take_block(
        &mut self,
        ticket: Ticket,
        want: BlockWant,
        avoid: &[IpNetwork],
        now: Instant,
    ) {
        let avoid = avoid.iter().copied().filter(|prefix| prefix.prefix() > 0).collect();
        self.submit(ticket, Job::Block { want, avoid }, now);
        self.top_up(now);
    }

    /// Releases a VNI or default pool that this node allocated. `fate` determines whether and when
    /// it can be reused.
    pub fn return_block(&mut self, block: Block, fate: ReturnReason, now: Instant) {
        let spaces: Vec<Space> = self.pools.keys().copied().collect();
        for space in spaces {
            let Some((low, high)) = place(space, block) else { continue };
            let Some(pool) = self.pools.get_mut(&space) else { continue };
            if low != high || !pool.is_spent(low) || pool.owner(low) != Some(self.node) {
                continue;
            }
            match (fate, space) {
                (ReturnReason::Deleted | ReturnReason::Refused, Space::Vni) => {}
                (ReturnReason::Unused | ReturnReason::Refused, _) => {
                    pool.unspend(low, high, &mut self.out)
                }
                (ReturnReason::Deleted, Space::Blocks(_) | Space::Subnet { .. }) => {
                    pool.unspend(low, high, &mut self.out);
                    self.start_reuse_delay(space, low, high, Cause::Released, now);
                }
            }
        }
    }

    /// Allocated default pools that no active network uses. After startup, the caller must return
    /// each of these pools, unless the creation of its network is still in progress.
    pub fn pending_blocks(&self) -> Vec<Block> {
        let mut pending = Vec::new();
        for pool in self.pools.values() {
            if let Space::Blocks(blocks) = pool.space {
                let taken = pool.pending().into_iter().filter_map(|at| blocks.block(at));
                pending.extend(taken.map(Block::Pool));
            }
        }
        pending
    }

    pub(super) fn attempt_block(
        &mut self,
        want: BlockWant,
        avoid: &[IpNetwork],
        now: Instant,
    ) -> Attempt {
        let spaces: Vec<Space> = self.pools.keys().copied().filter(|s| want.is_of(*s)).collect();
        let mut wait = Wait::Hold(Error::NoMoreBlocks(Shortage::default()));
        for space in spaces {
            let Some(pool) = self.pools.get(&space).filter(|p| !p.marks.is_empty()) else {
                continue;
            };
            if let BlockWant::ExactVni(vni) = want {
                return self.attempt_vni(space, u128::from(vni.get()), now);
            }
            let ranges = open(pool, avoid);
            if let Some(at) = self.select_block(pool, &ranges) {
                return Attempt::Done(self.take(space, at));
            }
            if ranges.is_empty() {
                let error = Error::NoMoreBlocks(Shortage::default());
                return Attempt::Done(Err(error));
            }
            wait = Wait::Ask(Target { space, span: Span::Ranges(ranges) });
        }
        Attempt::Wait(wait)
    }

    /// Selects the lowest free value or, if that comes from a removed node, a pseudo-random one.
    /// The removed node may have used its lowest values behind a partition.
    fn select_block(&self, pool: &Pool, ranges: &[(u128, u128)]) -> Option<u128> {
        let free = || ranges.iter().flat_map(|&(low, high)| pool.free_in(low, high));
        let (lowest, _) = free().next()?;
        if pool.marks.get(lowest)?.version < VERSIONS_PER_DECISION {
            return Some(lowest);
        }
        let total = free().map(|(low, high)| width(low, high)).fold(0, u128::saturating_add);
        // A constant fraction keeps the choices adjacent, so they do not fragment the ranges.
        let fraction = u128::from(self.weight(&pool.space, self.node) as u32);
        let mut skip = total.saturating_mul(fraction) >> u32::BITS;
        free().find_map(|(low, high)| {
            let found = (skip <= high - low).then(|| low + skip);
            skip = skip.saturating_sub(width(low, high));
            found
        })
    }

    fn attempt_vni(&mut self, space: Space, vni: u128, now: Instant) -> Attempt {
        let Some(pool) = self.pools.get(&space) else {
            return Attempt::Done(Err(Error::BadPool));
        };
        let target = Target { space, span: Span::Exact(vni) };
        match pool.owner(vni) {
            // A ready node knows the owners of all the cluster's VNIs, so a VNI without an owner is
            // outside the cluster's range.
            None => Attempt::Done(Err(Error::IpOutOfRange)),
            Some(owner) if owner != self.node => Attempt::Wait(Wait::Ask(target)),
            Some(_) if pool.is_free(vni) => Attempt::Done(self.take(space, vni)),
            Some(_) => Attempt::Done(Err(match pool.resting(vni) {
                Some(rest) if self.expects(&target, rest) => {
                    return Attempt::Wait(Wait::Ask(target));
                }
                Some(rest) => Error::Resting(rest.until.saturating_duration_since(now)),
                None => Error::IpAlreadyAllocated,
            })),
        }
    }

    fn take(&mut self, space: Space, at: u128) -> Result<Granted, Error> {
        let block = match space {
            Space::Vni => {
                u32::try_from(at).ok().and_then(|vni| weft_api::Vni::new(vni).ok()).map(Block::Vni)
            }
            Space::Blocks(blocks) => blocks.block(at).map(Block::Pool),
            Space::Subnet { .. } => None,
        };
        let block = block.ok_or(Error::NoIpReturned)?;
        if let Some(pool) = self.pools.get_mut(&space) {
            pool.spend(at, &mut self.out);
        }
        Ok(Granted::Block(block))
    }

    /// Requests more VNIs or default pools from peers if few are free on this node. A new node owns
    /// none, so it requests them immediately.
    pub(super) fn top_up(&mut self, now: Instant) {
        if self.phase != Phase::Ready {
            return;
        }
        let low: Vec<Target> = self
            .pools
            .values()
            .filter(|pool| pool.top_up_after.is_none() && is_low(pool))
            .map(|pool| {
                let span = Span::Ranges(vec![pool.space.bounds()]);
                Target { space: pool.space, span }
            })
            .collect();
        for target in low {
            if self.has_donor(&target) {
                self.ask(target, Urgency::TopUp, now);
            }
        }
    }

    pub(super) fn top_up_again(&mut self, now: Instant) {
        for pool in self.pools.values_mut() {
            if pool.top_up_after.is_some_and(|after| after <= now) {
                pool.top_up_after = None;
            }
        }
        self.schedule_top_up();
        self.top_up(now);
    }

    pub(super) fn pause_top_up(&mut self, space: Space, now: Instant) {
        if let Some(pool) = self.pools.get_mut(&space) {
            pool.top_up_after = Some(now + TOP_UP_PAUSE);
        }
        self.schedule_top_up();
    }

    fn schedule_top_up(&mut self) {
        self.next_top_up = self.pools.values().filter_map(|pool| pool.top_up_after).min();
    }
}

/// The number of free values below which a node requests more from a peer in advance (a top-up). A
/// node that grants a top-up keeps at least twice this number for itself.
pub(super) fn low_water(space: Space) -> u128 {
    match space {
        Space::Subnet { .. } => ADDRESSES_LOW,
        Space::Vni => VNIS_LOW,
        Space::Blocks(_) => BLOCKS_LOW,
    }
}

/// Whether this node should request more VNIs or default pools in advance. Always `false` for a
/// subnet: more addresses are requested only after a local allocation, because a node may never use
/// the network.
fn is_low(pool: &Pool) -> bool {
    !matches!(pool.space, Space::Subnet { .. }) && pool.free_total() < low_water(pool.space)
}

/// The intervals of a space that do not overlap `avoid`. If there are more than `ASK_RANGES_MAX`,
/// only the widest are returned.
fn open(pool: &Pool, avoid: &[IpNetwork]) -> Vec<(u128, u128)> {
    let (low, high) = pool.space.bounds();
    let Space::Blocks(blocks) = pool.space else { return vec![(low, high)] };
    let closed: IntervalSet = avoid.iter().filter_map(|one| blocks.overlapped(*one)).collect();
    let mut ranges = complement(low, high, &closed);
    if ranges.len() > ASK_RANGES_MAX {
        ranges.shared_sort_by_key(|&(l, h)| std::cmp::Reverse(width(l, h)));
        ranges.truncate(ASK_RANGES_MAX);
        ranges.sort_unstable();
    }
    ranges
}

fn place(space: Space, block: Block) -> Option<(u128, u128)> {
    match (space, block) {
        (Space::Vni, Block::Vni(vni)) => Some((u128::from(vni.get()), u128::from(vni.get()))),
        (Space::Blocks(blocks), Block::Pool(pool)) => blocks.overlapped(pool),
        (Space::Vni, Block::Pool(_))
        | (Space::Blocks(_), Block::Vni(_))
        | (Space::Subnet { .. }, _) => None,
    }
}

impl BlockWant {
    pub(super) fn is_of(self, space: Space) -> bool {
        match (self, space) {
            (Self::Vni | Self::ExactVni(_), Space::Vni) => true,
            (Self::Default4, Space::Blocks(blocks)) => blocks.pool.is_ipv4(),
            (Self::Default6, Space::Blocks(blocks)) => blocks.pool.is_ipv6(),
            (_, Space::Subnet { .. } | Space::Vni) => false,
            (Self::Vni | Self::ExactVni(_), Space::Blocks(_)) => false,
        }
    }
}
