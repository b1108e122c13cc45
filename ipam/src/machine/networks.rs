//! Initialisation of a cluster's spaces, and creation and deletion of networks.

use std::time::Instant;

use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::SharedSort;

use super::{Ipam, Phase};
use crate::allocation::{Allocation, Kind};
use crate::error::Error;
use crate::interval::{IntervalMap, IntervalSet};
use crate::output::{Output, RecordKind};
use crate::pool::Cause;
use crate::ranges::{Mark, Ranges};
use crate::record::{Key, allocation_subject};
use crate::space::{ClusterPools, Space};

/// The number of live peers that receive part of a new network's subnet, so that they can still
/// allocate addresses if the creating node fails.
const INITIAL_RECEIVERS: usize = 2;

impl Ipam {
    /// Makes this node, the first of its cluster, the owner of all VNIs and default pools. Spaces
    /// that already have owners are unchanged.
    pub fn found_cluster(&mut self, pools: &ClusterPools, now: Instant) {
        let (low, high) = (u128::from(*pools.vnis.start()), u128::from(*pools.vnis.end()));
        self.found(Space::Vni, (low, high), 1);
        for blocks in [pools.default4, pools.default6].into_iter().filter(|b| b.is_valid()) {
            let space = Space::Blocks(blocks);
            self.found(space, space.bounds(), 1);
        }
        self.retry_held(now);
    }

    /// Handles the definition of an active network, whichever node created it.
    ///
    /// At startup, call this method for every network. Once the creating node is ready, it takes
    /// ownership of the subnets, allocates the gateway and auxiliary addresses, and immediately
    /// transfers part of each subnet to two live members.
    pub fn on_definition(&mut self, definition: &Definition, now: Instant) {
        if self.deleted.contains(&definition.id) {
            return;
        }
        self.definitions.insert(definition.id, definition.clone());
        for pool in self.pools.values_mut() {
            for (low, high) in overlapped(pool.space, definition) {
                pool.block_more(low, high);
                // Mark the network's VNI as used for good if this node owns it, even if another
                // node allocated it. A VNI is never reused.
                if pool.space == Space::Vni {
                    pool.spend(low, &mut self.out);
                }
            }
        }
        match self.phase {
            Phase::Ready => {
                self.init_network(definition, now);
                self.top_up(now);
            }
            // This node may have been creating the network when it began to leave the cluster. No
            // other node would take initial ownership of the network's subnets, so this node does
            // so and then hands the ranges over.
            Phase::Leaving { .. } => {
                self.init_network(definition, now);
                for subnet in &definition.subnets {
                    self.hand_over(
                        Space::Subnet { network: definition.id, pool: subnet.pool },
                        now,
                    );
                }
            }
            Phase::Starting | Phase::Unready { .. } | Phase::Left | Phase::Stopped => {}
        }
    }

    /// Handles a deleted network: drops its ranges, and frees its default pools after the reuse
    /// delay. Its VNIs are never reused. At startup, call this method for every deleted network.
    pub fn forget_network(&mut self, network: NetworkId, now: Instant) {
        self.deleted.insert(network);
        let spaces: Vec<Space> = self.pools.keys().copied().collect();
        for space in spaces.into_iter().filter(|space| space.network() == Some(network)) {
            self.drop_allocations(space);
            self.drop_record(RecordKind::Ranges, space.subject());
            self.drop_space(space, now);
        }
        let Some(definition) = self.definitions.remove(&network) else { return };
        let shared: Vec<Space> = self.pools.keys().copied().collect();
        for space in shared {
            let freed = overlapped(space, &definition);
            if freed.is_empty() {
                continue;
            }
            let blocked = self.blocked_of(space);
            if let Some(pool) = self.pools.get_mut(&space) {
                pool.block(blocked);
            }
            // A VNI is never freed, because a member that was unreachable during the deletion may
            // still use the VNI for the deleted network.
            for (low, high) in freed.into_iter().filter(|_| space != Space::Vni) {
                if let Some(pool) = self.pools.get_mut(&space) {
                    pool.unspend(low, high, &mut self.out);
                }
                self.start_reuse_delay(space, low, high, Cause::Released, now);
            }
        }
    }

    /// Frees the ids of the deleted networks that `keep` rejects. If one of these networks gets a
    /// record again, the caller must repeat [`Self::forget_network`].
    pub fn retain_deleted(&mut self, keep: &dyn Fn(NetworkId) -> bool) {
        self.deleted.retain(|network| keep(*network));
    }

    /// Makes this node the first owner of each subnet whose addresses have no known owner. Only
    /// networks that this node created are considered, and those created by a removed member whose
    /// address ranges this node inherits.
    pub(super) fn init_pending_networks(&mut self, now: Instant) {
        let mine: Vec<Definition> =
            self.definitions.values().filter(|d| self.acts_for(d.stamp.node)).cloned().collect();
        for definition in mine {
            self.init_network(&definition, now);
        }
    }

    fn init_network(&mut self, definition: &Definition, now: Instant) {
        if !self.acts_for(definition.stamp.node) {
            return;
        }
        for subnet in &definition.subnets {
            let space = Space::Subnet { network: definition.id, pool: subnet.pool };
            let (low, high) = space.bounds();
            let is_creator = definition.stamp.node == self.node;
            // If this node takes over from the network's removed creator, use a much higher
            // ownership version, so that this node's ownership overrides any records from the
            // creator that arrive later.
            let version = if is_creator { 1 } else { self.takeover_version };
            if !self.found(space, (low, high), version) {
                // The subnet already has owners, because a network's ownership records can arrive
                // before its definition. Take over only the parts that belonged to a removed
                // member.
                self.take_over(space, now);
                continue;
            }
            for (at, kind) in self.reserved_addresses(space) {
                self.hold(space, at, kind);
            }
            if !is_creator {
                self.start_reuse_delay(space, low, high, Cause::Released, now);
                continue;
            }
            let dynamic = subnet.range.and_then(|range| space.sub_pool(range));
            self.transfer_initial_ranges(space, dynamic.unwrap_or(space.usable()), now);
            self.retry_space(space, now);
        }
    }

    /// The addresses that a subnet's definition reserves: the gateway and the auxiliary addresses.
    pub(super) fn reserved_addresses(&self, space: Space) -> Vec<(u128, Kind)> {
        let Space::Subnet { network, pool } = space else { return Vec::new() };
        let definition = self.definitions.get(&network);
        let subnets = definition.into_iter().flat_map(|definition| &definition.subnets);
        let Some(subnet) = subnets.into_iter().find(|subnet| subnet.pool == pool) else {
            return Vec::new();
        };
        let gateway = subnet.gateway.map(|gateway| (gateway, Kind::Gateway));
        let auxiliary = subnet.auxiliary.iter();
        let auxiliary = auxiliary.map(|(name, at)| (*at, Kind::Auxiliary(name.clone())));
        let all = gateway.into_iter().chain(auxiliary);
        all.filter_map(|(address, kind)| Some((space.offset(address)?, kind))).collect()
    }

    /// Transfers part of a new subnet to two live members, so that they can still allocate
    /// addresses if the network's creator fails.
    fn transfer_initial_ranges(&mut self, space: Space, dynamic: (u128, u128), now: Instant) {
        let stays = |node: &NodeId| !self.leaves(*node);
        let mut members: Vec<_> = self.alive.iter().copied().filter(stays).collect();
        members.shared_sort_by_key(|&node| {
            (self.unreliable.contains(&node), self.weight(&space, node), node)
        });
        let size = self.shares(space, &[dynamic]).reserve();
        for to in members.into_iter().take(INITIAL_RECEIVERS) {
            if let Some(piece) = self.piece_of_size(space, &[dynamic], size) {
                self.transfer(space, &[piece], to, [to].into(), now);
            }
        }
    }

    /// Makes this node the owner of `low..=high`, if no part of the space has an owner. Returns
    /// whether it did.
    fn found(&mut self, space: Space, (low, high): (u128, u128), version: u64) -> bool {
        let owner = self.node;
        let unowned = self.pool_mut(space).filter(|(pool, _)| pool.marks.is_empty());
        let Some((pool, out)) = unowned else { return false };
        let mut delta = IntervalMap::default();
        delta.set(low, high, Mark { version, owner });
        pool.join(&delta, out);
        out.push_back(pool.record(&delta));
        pool.settle(low, high, out);
        true
    }

    /// The VNIs or default pools in `space` that active networks use.
    pub(super) fn blocked_of(&self, space: Space) -> IntervalSet {
        self.definitions.values().flat_map(|definition| overlapped(space, definition)).collect()
    }

    pub(super) fn drop_record(&mut self, kind: RecordKind, subject: Vec<u8>) {
        let delta = match kind {
            RecordKind::Ranges => Ranges::Dropped.encode(),
            RecordKind::Allocation => Allocation::Dropped.encode(),
        };
        self.out.push_back(Output::Record { kind, subject, delta });
    }

    fn drop_allocations(&mut self, space: Space) {
        let Some(pool) = self.pools.get(&space) else { return };
        let held: Vec<u128> = pool.allocated().map(|(at, _)| at).collect();
        for at in held {
            self.drop_record(RecordKind::Allocation, allocation_subject(&space, at));
        }
    }

    /// Drops all state of a deleted network's subnet.
    pub(super) fn drop_space(&mut self, space: Space, now: Instant) {
        self.deleted.extend(space.network());
        if let Some(pool) = self.pools.remove(&space) {
            pool.erase(&mut self.out);
        }
        self.asks.retain(|target, _| target.space != space);
        self.reuse_delays.retain(|rest| rest.1 != space);
        let gone = self.releases.extract_if(.., |key, _| key.0 == space);
        self.out.extend(gone.map(|((space, at), _)| Key::Release(space, at).remove()));
        self.fail_waiting(|waiting| waiting.job.is_of(space), &Error::BadPool);
        self.retry_held(now);
    }
}

/// The VNIs or default pools in `space` that a network uses.
fn overlapped(space: Space, definition: &Definition) -> Vec<(u128, u128)> {
    let subnets = definition.subnets.iter();
    match space {
        Space::Subnet { .. } => Vec::new(),
        Space::Vni => subnets.map(|s| u128::from(s.vni.get())).map(|vni| (vni, vni)).collect(),
        Space::Blocks(blocks) => subnets.filter_map(|s| blocks.overlapped(s.pool)).collect(),
    }
}
