//! The load balancer's maps of services and backends (`maps.h`).

use std::net::IpAddr;

use weft_api::Mac;
use weft_collections::{SortedMap, SortedSet};

use super::former_backends::FormerBackends;
use super::keys::{BackendKey, HeaderKey, Target};
use crate::bpf::Maps;
use crate::bpf::capacity::{Content, Resizable};
use crate::bpf::map::{Address, MacAddress, Map, c_struct};
use crate::kernel::error::NetlinkError;

/// A network's number and a virtual IP.
pub(super) type ServiceKey = (u16, IpAddr);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Backend {
    pub(super) address: IpAddr,
    pub(super) next_hop: Mac,
}

c_struct! {
    /// `struct service` in `maps.h`.
    pub(super) struct Header {
        pub(super) first_rejected_ns: u64,
        pub(super) backends: u32,
        pub(super) gateway: MacAddress,
        /// The container that received the address after the service was removed.
        pub(super) owner: MacAddress,
    }
    struct SlotKey { service: HeaderKey, index: u32 }
    struct BackendValue { address: Address, next_hop: MacAddress, padding: u16 }
}

pub(super) const TABLES: &[Resizable] = &[
    Resizable::new::<HeaderKey, Header>("services_v1", Content::Services, 65_536),
    Resizable::new::<SlotKey, BackendValue>("slots_v1", Content::Services, 131_072),
    Resizable::new::<BackendKey, BackendValue>("backends_v1", Content::Services, 131_072),
    Resizable::new::<BackendKey, MacAddress>("former_backends", Content::Services, 65_536),
];

#[derive(Debug)]
pub(super) struct ServiceMaps {
    pub(super) services: Map<HeaderKey, Header>,
    /// Each service's backends, numbered from 0 for the random choice.
    slots: Map<SlotKey, BackendValue>,
    /// The same backends by address.
    backends: Map<BackendKey, BackendValue>,
    pub(super) former_backends: FormerBackends,
    /// The backends that keep their UDP flows, by their own address.
    pub(super) keeping_udp: Map<HeaderKey, u8>,
}

impl ServiceMaps {
    pub(super) fn take(maps: &mut Maps) -> Result<Self, NetlinkError> {
        Ok(Self {
            services: maps.take("services_v1")?,
            slots: maps.take("slots_v1")?,
            backends: maps.take("backends_v1")?,
            former_backends: FormerBackends::open(maps)?,
            keeping_udp: maps.take("keeping_udp")?,
        })
    }

    /// Reads the services that the previous agent wrote. Entries that no service refers to are
    /// deleted; an agent leaves such entries if it is killed during an update.
    pub(super) fn adopt(&mut self) -> Result<SortedMap<ServiceKey, Vec<Backend>>, NetlinkError> {
        let mut all = SortedMap::new();
        for (service, header) in self.services.entries() {
            let backends = (0..header.backends).map_while(|index| {
                let slot = self.slots.get(&SlotKey { service, index })?;
                Some(Backend { address: slot.address.into(), next_hop: slot.next_hop.get()? })
            });
            all.insert(decode_key(service), backends.collect::<Vec<_>>());
        }
        for key in self.backends.keys().collect::<Vec<_>>() {
            let (service, address) = (decode_key(key.service), IpAddr::from(key.address));
            if !all.get(&service).is_some_and(|all| all.iter().any(|one| one.address == address)) {
                self.backends.remove(&key)?;
            }
        }
        Ok(all)
    }

    /// Writes a backend into a slot, and into the map by address.
    pub(super) fn set_backend(
        &mut self,
        service: ServiceKey,
        slot: usize,
        backend: Backend,
    ) -> Result<(), NetlinkError> {
        let address = backend.address.into();
        let value = BackendValue { address, next_hop: backend.next_hop.into(), padding: 0 };
        let target = target(service, backend.address);
        let before = self.backends.get(&target.into()).map(|backend| backend.next_hop);
        if let Some(before) = before.filter(|before| *before != value.next_hop) {
            self.former_backends.note_predecessor(target, before);
        }
        self.backends.insert(&target.into(), &value)?;
        self.former_backends.remove(target)?;
        self.slots.insert(&slot_key(service, slot), &value)
    }

    pub(super) fn remove_slot(
        &mut self,
        service: ServiceKey,
        slot: usize,
    ) -> Result<(), NetlinkError> {
        self.slots.remove(&slot_key(service, slot)).map(drop)
    }

    pub(super) fn remove_backend(
        &mut self,
        service: ServiceKey,
        address: IpAddr,
    ) -> Result<(), NetlinkError> {
        let target = target(service, address);
        let next_hop = self.backends.get(&target.into()).map(|backend| backend.next_hop);
        self.former_backends.add(target, next_hop);
        self.backends.remove(&target.into()).map(drop)
    }

    /// Takes the targets of all open connections. Only they show the backends that left their
    /// service before this agent started.
    pub(super) fn set_in_use(&mut self, in_use: &SortedSet<Target>) -> Result<(), NetlinkError> {
        for &target in in_use {
            if target.service != target.backend && self.backends.get(&target.into()).is_none() {
                self.former_backends.add(target, None);
            }
        }
        self.former_backends.expire(in_use)
    }
}

const fn target((network, service): ServiceKey, backend: IpAddr) -> Target {
    Target { network, service, backend }
}

pub(super) fn encode_key((network, address): ServiceKey) -> HeaderKey {
    HeaderKey { network: network.into(), address: address.into() }
}

fn decode_key(key: HeaderKey) -> ServiceKey {
    (key.network.try_into().unwrap_or(0), key.address.into())
}

fn slot_key(service: ServiceKey, slot: usize) -> SlotKey {
    SlotKey { service: encode_key(service), index: slot.try_into().unwrap_or(u32::MAX) }
}
