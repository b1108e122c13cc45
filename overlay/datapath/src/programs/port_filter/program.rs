//! Loads `port_filter.c` and encodes the keys of its map.

use std::net::IpAddr;
use std::os::fd::OwnedFd;

use aya::maps::{HashMap, MapData};

use super::Source;
use crate::bpf::{self, failed};
use crate::kernel::error::NetlinkError;

static OBJECT: &[u8] = aya::include_bytes_aligned!("port_filter.o");

/// A key of the eBPF map: the network's number, a port's index or [`ALLOCATED`], and an address.
pub(super) type Key = (u16, u32, Source);
/// Used in a key instead of a port index, to mark the address as allocated. Only a port that has
/// its own entry for that address may then send from it.
pub(super) const ALLOCATED: u32 = 0;

#[derive(Debug)]
pub(super) struct Program {
    pub(super) fd: OwnedFd,
    sources: HashMap<MapData, [u8; 24], u8>,
    unresolved: HashMap<MapData, [u8; 24], u8>,
}

impl Program {
    pub(super) fn load() -> Result<Self, NetlinkError> {
        let loaded = bpf::loader().load(OBJECT);
        let mut loaded = loaded.map_err(|error| failed("load the port filter", error))?;
        let fd = bpf::program(&mut loaded, "port_filter")?;
        let sources = bpf::take(&mut loaded, "sources")?;
        Ok(Self { fd, sources, unresolved: bpf::take(&mut loaded, "unresolved")? })
    }

    /// Whether an endpoint has tried to resolve this address while it was unallocated. Clears the
    /// record.
    pub(super) fn take_unresolved(&mut self, network: u16, ip: IpAddr) -> bool {
        self.unresolved.remove(&encode((network, ALLOCATED, Source::Ip(ip)))).is_ok()
    }

    pub(super) fn insert(&mut self, key: Key) -> Result<(), NetlinkError> {
        let inserted = self.sources.insert(encode(key), 0, 0);
        inserted.map_err(|error| failed("add an address to the port filter", error))
    }

    pub(super) fn remove(&mut self, key: Key) -> Result<(), NetlinkError> {
        bpf::tolerate_absence(self.sources.remove(&encode(key)))
    }
}

fn encode((network, port, source): Key) -> [u8; 24] {
    let (length, address): (u16, &[u8]) = match source {
        Source::Mac(mac) => (6, &mac.octets()),
        Source::Ip(IpAddr::V4(ip)) => (4, &ip.octets()),
        Source::Ip(IpAddr::V6(ip)) => (16, &ip.octets()),
    };
    let mut key = [0; 24];
    key[..4].copy_from_slice(&port.to_ne_bytes());
    key[4..6].copy_from_slice(&network.to_ne_bytes());
    key[6..8].copy_from_slice(&length.to_ne_bytes());
    key[8..8 + address.len()].copy_from_slice(address);
    key
}
