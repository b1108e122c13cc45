//! Takeover of the ranges of forgotten members.
//!
//! Only the current owner of a range writes its mark (owner and version). A member removed with
//! `weft forget` never writes again, so its successor writes instead. The successor is the node
//! that proposed the removal, and it knows every range that the member transferred to a node that
//! accepted the removal. If the removal was forced, a node that was not asked may hold a later mark
//! from the member. The successor therefore raises the version by far more than any owner does, so
//! that a takeover can be recognised.

use std::time::Instant;

use weft_api::{NodeId, Vni};

use super::{Ipam, Phase};
use crate::interval::{IntervalMap, IntervalSet, complement};
use crate::pool::{Cause, Pool};
use crate::ranges::{Change, Mark};
use crate::record::Key;
use crate::space::Space;

/// The amount that a successor adds to the forgotten owner's version.
pub(super) const LEAP: u64 = 1 << 16;

impl Ipam {
    /// Makes this node the successor of forgotten members. It takes over all their ranges,
    /// including those that it learns of later, and applies the reuse delay to them. It also
    /// initialises the ranges of networks that they created but did not initialise. `taken` lists
    /// the VNIs of all networks that were ever active, because a VNI is never reused. Call this in
    /// the drain that forgets the members.
    pub fn inherit(&mut self, forgotten: &[NodeId], taken: &[Vni], now: Instant) {
        match self.phase {
            Phase::Starting | Phase::Ready | Phase::Unready { .. } | Phase::Leaving { .. } => {}
            Phase::Left | Phase::Stopped => return,
        }
        for &node in forgotten.iter().filter(|node| **node != self.node) {
            if self.inherited.insert(node) {
                self.out.push_back(Key::Inherited(node).put(&()));
            }
        }
        let spaces: Vec<Space> = self.pools.keys().copied().collect();
        for &space in &spaces {
            self.take_over(space, now);
        }
        self.spend_vnis(taken);
        let is_leaving = matches!(self.phase, Phase::Leaving { .. });
        if self.phase == Phase::Ready || is_leaving {
            self.init_pending_networks(now);
        }
        if is_leaving {
            let spaces: Vec<Space> = self.pools.keys().copied().collect();
            for space in spaces {
                self.hand_over(space, now);
            }
        }
        for space in spaces {
            self.retry_space(space, now);
            self.drive_releases_of(space, now);
        }
        self.top_up(now);
    }

    /// Whether this node knows the owners of the cluster's VNIs and default pools, and may own
    /// ranges itself. Otherwise it must not forget a member, because the unreachable member may be
    /// the only node with that information. Peers do not accept marks from a node whose disk was
    /// rolled back.
    pub fn knows_owners(&self) -> bool {
        if matches!(self.phase, Phase::Left | Phase::Stopped) {
            return false;
        }
        let known = |pool: &Pool| !pool.marks.is_empty();
        let shared = |space: &Space| matches!(space, Space::Blocks(_));
        self.pools.get(&Space::Vni).is_some_and(known)
            && self.pools.iter().any(|(space, pool)| shared(space) && known(pool))
    }

    /// Whether `node` is this node, or a forgotten member whose successor is this node.
    pub(super) fn acts_for(&self, node: NodeId) -> bool {
        node == self.node || self.inherited.contains(&node)
    }

    /// Takes over the ranges of the members whose successor is this node. Only those members knew
    /// which addresses were recently used, so the reuse delay applies to all of them.
    pub(super) fn take_over(&mut self, space: Space, now: Instant) {
        // A node that has left or stopped must not take over ranges, because they would be lost.
        if matches!(self.phase, Phase::Left | Phase::Stopped) {
            return;
        }
        let (node, inherited) = (self.node, &self.inherited);
        let Some(pool) = self.pools.get_mut(&space) else { return };
        let (first, last) = space.bounds();
        let mut delta = IntervalMap::default();
        for (low, high, mark) in pool.marks.within(first, last) {
            if inherited.contains(&mark.owner) {
                let version = mark.version.saturating_add(LEAP);
                delta.set(low, high, Mark { version, owner: node });
            }
        }
        for (low, high) in self.unowned_ranges(space) {
            delta.set(low, high, Mark { version: 1 + LEAP, owner: node });
        }
        if delta.is_empty() {
            return;
        }
        let Some(pool) = self.pools.get_mut(&space) else { return };
        pool.join(&delta, &mut self.out);
        self.out.push_back(pool.fact(&delta));
        let pieces: Vec<_> = delta.iter().map(|(low, high, _)| (low, high)).collect();
        for &(low, high) in &pieces {
            self.start_reuse_delay(space, low, high, Cause::Released, now);
        }
        // The allocations for reserved addresses may have been lost with the creator.
        for (at, kind) in self.reserved_addresses(space) {
            let is_taken = pieces.iter().any(|piece| (piece.0..=piece.1).contains(&at));
            let is_known = |pool: &Pool| pool.allocation(at).is_some();
            if is_taken && !self.pools.get(&space).is_some_and(is_known) {
                self.hold(space, at, kind);
            }
        }
        if space == Space::Vni {
            let in_force = self.definitions.values().flat_map(|definition| &definition.subnets);
            let vnis: Vec<Vni> = in_force.map(|subnet| subnet.vni).collect();
            self.spend_vnis(&vnis);
        }
    }

    /// The parts of a partly owned subnet that have no known owner, if its creator is forgotten.
    /// Any other owner would have reported them, so they belonged to the creator, whose initial
    /// fact was lost with it.
    fn unowned_ranges(&self, space: Space) -> Vec<(u128, u128)> {
        let Space::Subnet { network, .. } = space else { return Vec::new() };
        let creator = self.definitions.get(&network).map(|definition| definition.stamp.node);
        let Some(pool) = self.pools.get(&space).filter(|pool| !pool.marks.is_empty()) else {
            return Vec::new();
        };
        if !creator.is_some_and(|creator| self.inherited.contains(&creator)) {
            return Vec::new();
        }
        let (first, last) = space.bounds();
        let mut known = IntervalSet::default();
        for (low, high, _) in pool.marks.within(first, last) {
            known.set(low, high, ());
        }
        complement(first, last, &known)
    }

    /// Marks the VNIs of networks as used, regardless of which node allocated them.
    fn spend_vnis(&mut self, vnis: &[Vni]) {
        let Some(pool) = self.pools.get_mut(&Space::Vni) else { return };
        for at in vnis.iter().map(|vni| u128::from(vni.get())) {
            if !pool.is_spent(at) && !pool.ours(at, at).is_empty() {
                pool.spend(at, &mut self.out);
            }
        }
    }
}

/// Whether the change is a successor's takeover of a forgotten member's range, which is recognised
/// by a jump in the version. No ordinary transfer advances the version this far.
pub(super) fn is_taken_over(change: &Change) -> bool {
    let before = change.before.map_or(0, |mark| mark.version);
    change.after.version.saturating_sub(before) > LEAP / 2
}
