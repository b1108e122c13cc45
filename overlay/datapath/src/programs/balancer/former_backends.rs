//! Follows the backends that have left their service, so that the load balancer can reset their
//! connections once they no longer exist (ADR 48).

use std::time::{Duration, Instant};

use weft_collections::{SortedMap, SortedSet};
use weft_planner::{Network, Planner};

use super::keys::{BackendKey, Target};
use crate::bpf::Maps;
use crate::bpf::map::{MacAddress, Map};
use crate::kernel::error::NetlinkError;

/// How long a service may still list an address after another container has taken it. The lists
/// and the containers' records arrive separately.
const LIST_DELAY_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct FormerBackends {
    map: Map<BackendKey, MacAddress>,
    all: SortedMap<Target, Former>,
    /// The previous next hops of listed backends whose address has just changed its owner.
    predecessors: SortedMap<Target, (MacAddress, Instant)>,
}

#[derive(Debug, Default)]
struct Former {
    /// The next hop while it was a backend, or when this agent first found it.
    next_hop: Option<MacAddress>,
    written: Option<MacAddress>,
    /// The last sweep found no connection to the backend.
    is_unused: bool,
}

impl FormerBackends {
    pub(super) fn open(maps: &mut Maps) -> Result<Self, NetlinkError> {
        let map = maps.take("former_backends")?;
        Ok(Self { map, all: SortedMap::new(), predecessors: SortedMap::new() })
    }

    /// Notes that a listed backend has a successor. If the address then leaves the service, the
    /// list was outdated, and the open connections belong to the predecessor.
    pub(super) fn note_predecessor(&mut self, target: Target, next_hop: MacAddress) {
        self.predecessors.insert(target, (next_hop, Instant::now()));
    }

    pub(super) fn add(&mut self, target: Target, next_hop: Option<MacAddress>) {
        let next_hop = self.predecessors.remove(&target).map(|(mac, _)| mac).or(next_hop);
        self.all.entry(target).or_insert(Former { next_hop, ..Former::default() });
    }

    /// Forgets a backend that has returned to its service.
    pub(super) fn remove(&mut self, target: Target) -> Result<(), NetlinkError> {
        self.all.remove(&target).map_or(Ok(()), |_| self.map.remove(&target.into()).map(drop))
    }

    /// Forgets the backends that two successive sweeps found without connections.
    pub(super) fn expire(&mut self, in_use: &SortedSet<Target>) -> Result<(), NetlinkError> {
        let mut expired = self.all.extract_if(.., |target, former| {
            let is_unused = !in_use.contains(target);
            std::mem::replace(&mut former.is_unused, is_unused) && is_unused
        });
        expired.try_for_each(|(target, _)| self.map.remove(&target.into()).map(drop))
    }

    /// Writes each backend's next hop, or zero if it is gone or another container has its address.
    pub(super) fn update<'a>(
        &mut self,
        planner: &Planner,
        network_of: impl Fn(u16) -> Option<&'a Network>,
    ) -> Result<(), NetlinkError> {
        self.predecessors.retain(|_, (_, since)| since.elapsed() < LIST_DELAY_MAX);
        for (&target, former) in &mut self.all {
            let wanted = network_of(target.network).and_then(|network| {
                if planner.presence(network, target.backend).is_gone() {
                    return Some(MacAddress::default());
                }
                let now = MacAddress::from(network.next_hop(target.service, target.backend)?);
                let is_replaced = *former.next_hop.get_or_insert(now) != now;
                Some(if is_replaced { MacAddress::default() } else { now })
            });
            if wanted != former.written {
                self.map.set(&target.into(), wanted)?;
                former.written = wanted;
            }
        }
        Ok(())
    }
}
