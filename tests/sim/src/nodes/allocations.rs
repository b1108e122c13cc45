//! Observes each allocation when the allocator commits it. An endpoint's record is written only
//! after the driver's operations, and never if one of them fails.

use weft_api::NetworkId;
use weft_collections::SortedMap;
use weft_ipam::{Purpose, Space};

use super::Nodes;
use super::ledger::AllocationReason;

impl Nodes {
    /// Records the addresses that a host has allocated and released since the last call.
    pub(super) fn observe_allocations(&mut self, host: usize) {
        let mut previous = self.ledger.allocated.remove(&host).unwrap_or_default();
        let mut current = SortedMap::new();
        for allocation in self.node(host).ipam().endpoint_allocations() {
            let (Space::Subnet { network, .. }, address, Purpose::Endpoint(id)) = allocation else {
                continue;
            };
            current.insert((network, address), id);
            if previous.remove(&(network, address)) != Some(id) {
                let reason = if self.has_free(host, network) {
                    AllocationReason::Automatic
                } else {
                    AllocationReason::LastFree
                };
                self.ledger.given.entry(id).or_insert(reason);
            }
        }
        let now = self.elapsed();
        self.ledger.released.extend(previous.into_iter().map(|(address, id)| (address, (id, now))));
        self.ledger.allocated.insert(host, current);
    }

    /// Whether a host has free addresses of a network.
    pub(super) fn has_free(&self, host: usize, network: NetworkId) -> bool {
        let of = |space| matches!(space, Space::Subnet { network: of, .. } if of == network);
        let holdings = self.node(host).ipam().holdings();
        let mut local = holdings.iter().filter(|holding| of(holding.space)).filter_map(|h| h.local);
        local.any(|local| local.free > 0)
    }
}
