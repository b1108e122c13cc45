//! The maps of `port_filter.c`.

use std::net::IpAddr;

use super::Source;
use crate::bpf::Maps;
use crate::bpf::map::{Map, c_struct};
use crate::kernel::error::NetlinkError;

/// A key of the eBPF map: the network's number, a port's index or [`ALLOCATED`], and an address.
pub(super) type Key = (u16, u32, Source);
/// Used in a key instead of a port index, to mark the address as allocated. Only a port that has
/// its own entry for that address may then send from it.
pub(super) const ALLOCATED: u32 = 0;

c_struct! {
    struct SourceKey { port: u32, network: u16, length: u16, address: [u8; 16] }
}

#[derive(Debug)]
pub(super) struct SourceMaps {
    sources: Map<SourceKey, u8>,
    unresolved: Map<SourceKey, u8>,
}

impl SourceMaps {
    pub(super) fn take(maps: &mut Maps) -> Result<Self, NetlinkError> {
        Ok(Self { sources: maps.take("sources")?, unresolved: maps.take("unresolved")? })
    }

    /// Whether an endpoint has tried to resolve this address while it was unallocated. Clears the
    /// record.
    pub(super) fn take_unresolved(&mut self, network: u16, ip: IpAddr) -> bool {
        self.unresolved.remove(&encode((network, ALLOCATED, Source::Ip(ip)))).unwrap_or(false)
    }

    pub(super) fn insert(&mut self, key: Key) -> Result<(), NetlinkError> {
        self.sources.insert(&encode(key), &0)
    }

    pub(super) fn remove(&mut self, key: Key) -> Result<(), NetlinkError> {
        self.sources.remove(&encode(key)).map(drop)
    }
}

fn encode((network, port, source): Key) -> SourceKey {
    let (length, address): (u16, &[u8]) = match source {
        Source::Mac(mac) => (6, &mac.octets()),
        Source::Ip(IpAddr::V4(ip)) => (4, &ip.octets()),
        Source::Ip(IpAddr::V6(ip)) => (16, &ip.octets()),
    };
    let mut key = SourceKey { port, network, length, address: [0; 16] };
    key.address[..address.len()].copy_from_slice(address);
    key
}
