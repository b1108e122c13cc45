//! Loads `balancer.c`, and encodes the entries of its maps (`maps.h`).

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use aya::maps::{HashMap, MapData, MapError};
use weft_api::Mac;

use super::flows::Flows;
use crate::bpf::{self, decode_address, encode_address, failed, field, joined};
use crate::kernel::error::NetlinkError;

static OBJECT: &[u8] = aya::include_bytes_aligned!("balancer.o");

/// The maps that the next agent reuses.
const REUSED: [&str; 8] = [
    "services_v1",
    "slots_v1",
    "backends_v1",
    "established_v1",
    "transient_v1",
    "datagrams_v1",
    "direct_v1",
    "bypass_v1",
];

/// A network's number and a virtual IP.
pub(super) type ServiceKey = (u16, IpAddr);

/// `struct service` in `maps.h`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) backends: usize,
    pub(super) gateway: Mac,
    /// The container that received the address after the service was removed.
    pub(super) owner: Option<Mac>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Backend {
    pub(super) address: IpAddr,
    pub(super) next_hop: Mac,
}

pub(super) struct Program {
    pub(super) from_port: OwnedFd,
    pub(super) from_tunnel: Arc<OwnedFd>,
    pub(super) flows: Flows,
    services: HashMap<MapData, [u8; 20], [u8; 24]>,
    /// Each service's backends, numbered from 0 for the random choice.
    slots: HashMap<MapData, [u8; 24], [u8; 24]>,
    /// The same backends by address.
    backends: HashMap<MapData, [u8; 36], [u8; 24]>,
}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Program").field("from_port", &self.from_port).finish_non_exhaustive()
    }
}

impl Program {
    /// `previous` is the id of the previous agent's `from_port` or `from_tunnel` program.
    pub(super) fn load(previous: Option<u32>, scratch: &Path) -> Result<Self, NetlinkError> {
        let mut loaded = bpf::load(OBJECT, previous, &REUSED, scratch)?;
        Ok(Self {
            from_port: bpf::program(&mut loaded, "from_port")?,
            from_tunnel: Arc::new(bpf::program(&mut loaded, "from_tunnel")?),
            flows: Flows::take(&mut loaded)?,
            services: bpf::take(&mut loaded, "services_v1")?,
            slots: bpf::take(&mut loaded, "slots_v1")?,
            backends: bpf::take(&mut loaded, "backends_v1")?,
        })
    }

    /// Reads the services that the previous agent wrote. Entries that no service refers to are
    /// deleted; an agent leaves such entries if it is killed during an update.
    pub(super) fn adopt(&mut self) -> Result<BTreeMap<ServiceKey, Vec<Backend>>, NetlinkError> {
        let mut all = BTreeMap::new();
        for (key, value) in self.services.iter().flatten() {
            let service = decode_key(&key);
            let count = u32::from_ne_bytes(field(&value, 8)) as usize;
            let slots = (0..count).map_while(|at| self.slots.get(&slot_key(service, at), 0).ok());
            let backends = slots.map(|slot| Backend {
                address: decode_address(field(&slot, 0)),
                next_hop: Mac::from_bytes(field(&slot, 16)),
            });
            all.insert(service, backends.collect::<Vec<_>>());
        }
        for key in self.backends.keys().flatten().collect::<Vec<_>>() {
            let (service, address) = (decode_key(&key), decode_address(field(&key, 20)));
            if !all.get(&service).is_some_and(|all| all.iter().any(|one| one.address == address)) {
                self.remove_backend(service, address)?;
            }
        }
        Ok(all)
    }

    pub(super) fn set_header(
        &mut self,
        service: ServiceKey,
        header: Header,
    ) -> Result<(), NetlinkError> {
        let count = u32::try_from(header.backends).unwrap_or(u32::MAX).to_ne_bytes();
        let owner = header.owner.map_or([0; 6], |mac| mac.octets());
        let value = joined(&[&[0; 8], &count, &header.gateway.octets(), &owner]);
        inserted(self.services.insert(encode_key(service), value, 0))
    }

    pub(super) fn remove_header(&mut self, service: ServiceKey) -> Result<(), NetlinkError> {
        bpf::tolerate_absence(self.services.remove(&encode_key(service)))
    }

    /// Writes a backend into a slot, and into the map by address.
    pub(super) fn set_backend(
        &mut self,
        service: ServiceKey,
        slot: usize,
        backend: Backend,
    ) -> Result<(), NetlinkError> {
        let address = encode_address(backend.address);
        let value: [u8; 24] = joined(&[&address, &backend.next_hop.octets(), &[0; 2]]);
        inserted(self.backends.insert(joined(&[&encode_key(service), &address]), value, 0))?;
        inserted(self.slots.insert(slot_key(service, slot), value, 0))
    }

    pub(super) fn remove_slot(
        &mut self,
        service: ServiceKey,
        slot: usize,
    ) -> Result<(), NetlinkError> {
        bpf::tolerate_absence(self.slots.remove(&slot_key(service, slot)))
    }

    pub(super) fn remove_backend(
        &mut self,
        service: ServiceKey,
        address: IpAddr,
    ) -> Result<(), NetlinkError> {
        let key = joined(&[&encode_key(service), &encode_address(address)]);
        bpf::tolerate_absence(self.backends.remove(&key))
    }
}

fn inserted(outcome: Result<(), MapError>) -> Result<(), NetlinkError> {
    outcome.map_err(|error| failed("add a service to the load balancer", error))
}

fn encode_key((network, address): ServiceKey) -> [u8; 20] {
    joined(&[&u32::from(network).to_ne_bytes(), &encode_address(address)])
}

fn decode_key(key: &[u8]) -> ServiceKey {
    let network = u32::from_ne_bytes(field(key, 0));
    (network.try_into().unwrap_or(0), decode_address(field(key, 4)))
}

fn slot_key(service: ServiceKey, slot: usize) -> [u8; 24] {
    joined(&[&encode_key(service), &u32::try_from(slot).unwrap_or(u32::MAX).to_ne_bytes()])
}
