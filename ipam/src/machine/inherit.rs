//! Takeover of the address ranges of members that were removed with `weft forget`.
//!
//! Each range has an ownership record (a mark: owner and version), which only the range's current
//! owner writes. A removed member never writes again, so its successor writes instead. The
//! successor is the node that proposed the removal. It knows of every range that the member
//! transferred to any node that accepted the removal. If the removal was forced, a node that was
//! not asked may have received a range from the member, with a version that the successor has not
//! seen. The successor therefore raises the version by far more than an ordinary transfer does, so
//! that such a node can recognise the takeover.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use weft_api::{NodeId, Vni};

use super::{Ipam, Phase};
use crate::interval::{IntervalMap, complement, width};
use crate::pool::{Cause, Pool};
use crate::ranges::{Change, Mark};
use crate::record::Key;
use crate::space::Space;

/// The amount that a node adds to a range's ownership version when it takes the range over from a
/// member removed with `weft forget`.
pub(super) const LEAP: u64 = 1 << 16;

/// The upper half of an ownership version is the number of the quorum's decision that caused the
/// last takeover, so that a later takeover overrides an earlier one that it does not know.
pub(super) const VERSIONS_PER_DECISION: u64 = 1 << 32;

impl Ipam {
    /// Like [`Self::inherit`], for nodes that the quorum's decision with this number has assigned
    /// to this node. Ranges that this node learns of later need another call.
    pub fn inherit_once(&mut self, nodes: &[NodeId], decision: u64, taken: &[Vni], now: Instant) {
        let before = (self.inherited.clone(), self.takeover_version);
        self.inherited.extend(nodes);
        self.takeover_version = decision.saturating_mul(VERSIONS_PER_DECISION);
        self.inherit(&[], taken, now);
        (self.inherited, self.takeover_version) = before;
    }

    /// Returns the peer that owns an address, if a decision of the quorum has ever reassigned it.
    pub fn taken_over_by(&self, space: Space, address: IpAddr) -> Option<NodeId> {
        let mark = self.pools.get(&space)?.marks.get(space.offset(address)?)?;
        (mark.owner != self.node && mark.version >= VERSIONS_PER_DECISION).then_some(mark.owner)
    }

    /// Lists the nodes that own a part of the selected spaces. A network's creator owns the
    /// addresses without a known owner.
    pub fn owners(&self, selects: impl Fn(Space) -> bool) -> BTreeSet<NodeId> {
        let mut owners = BTreeSet::new();
        for pool in self.pools.values().filter(|pool| selects(pool.space)) {
            owners.extend(pool.marks.iter().map(|(_, _, mark)| mark.owner));
        }
        for definition in self.definitions.values() {
            for subnet in &definition.subnets {
                let space = Space::Subnet { network: definition.id, pool: subnet.pool };
                let (first, last) = space.bounds();
                let known = self.pools.get(&space).map_or(0, |pool| pool.marks.total());
                if known < width(first, last) && selects(space) {
                    owners.insert(definition.stamp.node);
                }
            }
        }
        owners
    }

    /// Makes this node the successor of members that were removed with `weft forget`.
    ///
    /// This node takes over all their ranges, including ranges that it learns of later, and applies
    /// the reuse delay to these ranges. It also initialises the ranges of networks that the members
    /// created but did not initialise. `taken` lists the VNIs of all networks that were ever
    /// active, because a VNI is never reused. Call this method in the same transaction that records
    /// the members' removal.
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

    /// Whether this node knows who owns the cluster's VNIs and default pools, and is still allowed
    /// to own ranges.
    ///
    /// If not, this node must not run `weft forget`, because the member to be removed may be the
    /// only node that knows the owners. A node whose disk was rolled back is not allowed to own
    /// ranges, because peers do not accept its ownership records.
    pub fn knows_owners(&self) -> bool {
        if matches!(self.phase, Phase::Left | Phase::Stopped) {
            return false;
        }
        let known = |pool: &Pool| !pool.marks.is_empty();
        let shared = |space: &Space| matches!(space, Space::Blocks(_));
        self.pools.get(&Space::Vni).is_some_and(known)
            && self.pools.iter().any(|(space, pool)| shared(space) && known(pool))
    }

    /// Whether `node` is this node, or a member removed with `weft forget` whose ranges this node
    /// inherits.
    pub(super) fn acts_for(&self, node: NodeId) -> bool {
        node == self.node || self.inherited.contains(&node)
    }

    /// Takes over the ranges of removed members whose successor is this node. Only those members
    /// knew which addresses were recently used, so the reuse delay applies to every address in the
    /// ranges.
    pub(super) fn take_over(&mut self, space: Space, now: Instant) {
        // A node that has left the cluster or stopped allocating must not take over ranges, because
        // nobody could then use them.
        if matches!(self.phase, Phase::Left | Phase::Stopped) {
            return;
        }
        let (node, inherited) = (self.node, &self.inherited);
        let Some(pool) = self.pools.get_mut(&space) else { return };
        let (first, last) = space.bounds();
        let mut delta = IntervalMap::default();
        for (low, high, mark) in pool.marks.within(first, last) {
            if inherited.contains(&mark.owner) {
                let version = mark.version.saturating_add(LEAP).max(self.takeover_version);
                delta.set(low, high, Mark { version, owner: node });
            }
        }
        for (low, high) in self.unowned_ranges(space) {
            delta.set(low, high, Mark { version: self.takeover_version, owner: node });
        }
        if delta.is_empty() {
            return;
        }
        let Some(pool) = self.pools.get_mut(&space) else { return };
        pool.join(&delta, &mut self.out);
        self.out.push_back(pool.record(&delta));
        let pieces: Vec<_> = delta.iter().map(|(low, high, _)| (low, high)).collect();
        for &(low, high) in &pieces {
            self.start_reuse_delay(space, low, high, Cause::Released, now);
        }
        // Allocate the gateway and auxiliary addresses if no allocation is known. The network's
        // creator may have failed before it replicated these allocations.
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

    /// The parts of a subnet that have no known owner, but must have belonged to the network's
    /// removed creator: any other owner would have reported them. The creator failed before it
    /// replicated its ownership. Empty unless this node inherits the creator's ranges and other
    /// parts of the subnet have an owner.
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
        complement(first, last, &pool.marks)
    }

    /// Marks the VNIs of networks as used, regardless of which node allocated them.
    fn spend_vnis(&mut self, vnis: &[Vni]) {
        let Some(pool) = self.pools.get_mut(&Space::Vni) else { return };
        vnis.iter().for_each(|vni| pool.spend(vni.get().into(), &mut self.out));
    }
}

/// Whether the change is a successor's takeover of a forgotten member's range, which is recognised
/// by a jump in the version. No ordinary transfer advances the version this far.
pub(super) fn is_taken_over(change: &Change) -> bool {
    let before = change.before.map_or(0, |mark| mark.version);
    change.after.version.saturating_sub(before) > LEAP / 2
}
