//! Writes one virtual IP's backends to the load balancer's maps, while packets use them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::Mac;
use weft_collections::SortedMap;
use weft_planner::{Network, Planner, Presence};

use super::maps::{Backend, Header, ServiceKey, ServiceMaps, encode_key};
use crate::firewall::services::BEHIND_MAX;
use crate::kernel::error::NetlinkError;

/// The map entries of one virtual IP.
#[derive(Debug, Default)]
pub(super) struct Service {
    /// `None` until this agent has written the header.
    header: Option<Header>,
    slots: Vec<Backend>,
    /// The last sweep found no backend and no open connection, and no backend was added since.
    pub(super) is_unused: bool,
}

impl Service {
    pub(super) fn inherited(slots: Vec<Backend>) -> Self {
        Self { slots, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Sets the backends. One whose MAC is not known yet is left out. A current backend that is
    /// not in `wanted` stays if it `is_unconfirmed`. No backend stays whose host is lost.
    pub(super) fn update(
        &mut self,
        maps: &mut ServiceMaps,
        (key, network, planner): (ServiceKey, &Network, &Planner),
        wanted: Option<&BTreeSet<IpAddr>>,
        is_unconfirmed: impl Fn(IpAddr) -> bool,
    ) -> Result<(), NetlinkError> {
        let (_, address) = key;
        let is_wanted =
            |ip| is_unconfirmed(ip) || wanted.is_some_and(|wanted| wanted.contains(&ip));
        let kept = self.slots.iter().filter(|one| is_wanted(one.address));
        let mut next_hops: SortedMap<IpAddr, Mac> =
            kept.map(|one| (one.address, one.next_hop)).collect();
        let of_family = wanted.into_iter().flatten().filter(|ip| ip.is_ipv4() == address.is_ipv4());
        let located = of_family.filter_map(|ip| Some((*ip, network.next_hop(address, *ip)?)));
        next_hops.extend(located.take(BEHIND_MAX));
        next_hops.retain(|ip, _| planner.presence(network, *ip) != Presence::HostLost);
        let owner = network.next_hop(address, address).filter(|_| next_hops.is_empty());
        self.write(maps, key, next_hops, (network.mac, owner))
    }

    /// Every slot below the header's count holds a backend at all times.
    fn write(
        &mut self,
        maps: &mut ServiceMaps,
        key: ServiceKey,
        mut next_hops: SortedMap<IpAddr, Mac>,
        (gateway, owner): (Mac, Option<Mac>),
    ) -> Result<(), NetlinkError> {
        let (mut slots, mut removed) = (self.slots.clone(), Vec::new());
        for at in (0..slots.len()).rev() {
            match next_hops.remove(&slots[at].address) {
                Some(next_hop) => slots[at].next_hop = next_hop,
                None => removed.push(slots.swap_remove(at).address),
            }
        }
        slots
            .extend(next_hops.into_iter().map(|(address, next_hop)| Backend { address, next_hop }));
        for (at, backend) in slots.iter().enumerate() {
            if self.slots.get(at) != Some(backend) {
                maps.set_backend(key, at, *backend)?;
            }
        }
        let backends = slots.len().try_into().unwrap_or(u32::MAX);
        let header =
            Header { first_rejected_ns: 0, backends, gateway: gateway.into(), owner: owner.into() };
        if self.header != Some(header) {
            maps.services.insert(&encode_key(key), &header)?;
            self.header = Some(header);
        }
        let before = std::mem::replace(&mut self.slots, slots).len();
        self.is_unused &= self.slots.is_empty();
        (self.slots.len()..before).try_for_each(|at| maps.remove_slot(key, at))?;
        // An inherited list can contain a backend twice.
        removed.retain(|address| self.slots.iter().all(|one| one.address != *address));
        removed.into_iter().try_for_each(|address| maps.remove_backend(key, address))
    }

    pub(super) fn remove(
        self,
        maps: &mut ServiceMaps,
        key: ServiceKey,
    ) -> Result<(), NetlinkError> {
        maps.services.remove(&encode_key(key))?;
        for (at, backend) in self.slots.iter().enumerate() {
            maps.remove_slot(key, at)?;
            maps.remove_backend(key, backend.address)?;
        }
        Ok(())
    }
}
