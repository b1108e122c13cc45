//! Follows the backends that have left their service, so that the load balancer can reset their
//! connections once they no longer exist (ADR 48).

use weft_collections::{SortedMap, SortedSet};
use weft_planner::{Network, Planner};

use super::keys::{BackendKey, Target};
use crate::bpf::Maps;
use crate::bpf::map::{MacAddress, Map};
use crate::kernel::error::NetlinkError;

#[derive(Debug)]
pub(super) struct FormerBackends {
    map: Map<BackendKey, MacAddress>,
    all: SortedMap<Target, Former>,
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
        Ok(Self { map: maps.take("former_backends")?, all: SortedMap::new() })
    }

    pub(super) fn add(&mut self, target: Target, next_hop: Option<MacAddress>) {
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
