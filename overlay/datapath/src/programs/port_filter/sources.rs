//! The allocated addresses of one network, mirrored into the port filter's map.

use std::net::IpAddr;

use weft_collections::{SortedMap, SortedSet};

use super::Source;
use crate::bpf::map::{Map, c_struct};
use crate::kernel::error::NetlinkError;

/// Used in a key instead of a port index, to mark the address as allocated. Only a port that has
/// its own entry for that address may then send from it.
pub(super) const ALLOCATED: u32 = 0;

c_struct! {
    pub(super) struct SourceKey { port: u32, network: u16, length: u16, address: [u8; 16] }
}

/// The source from which the port filter knows that an address is allocated. An address can have
/// several such owners at once, for example while its endpoint moves between hosts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    /// A local endpoint, by the index of its port.
    Port(u32),
    /// The gateway, by bridge.
    Gateway(String),
    /// The address is in the FDB of the VXLAN device with this name.
    Fdb(String),
    /// The address is in a permanent neighbour entry of the device with this name.
    Neighbours(String),
}

#[derive(Debug, Default)]
pub(super) struct Sources {
    network: u16,
    by_owner: SortedMap<Owner, SortedSet<Source>>,
    owner_counts: SortedMap<Source, usize>,
}

impl Sources {
    pub(super) fn new(network: u16) -> Self {
        Self { network, ..Self::default() }
    }

    pub(super) fn add(
        &mut self,
        map: &mut Map<SourceKey, u8>,
        owner: &Owner,
        source: Source,
    ) -> Result<(), NetlinkError> {
        // Allow the owner's port before marking the address as allocated, so that the filter never
        // drops the owner's packets.
        if let Owner::Port(port) = owner {
            map.insert(&key(self.network, *port, source), &0)?;
        }
        if self.by_owner.entry(owner.clone()).or_default().insert(source) {
            *self.owner_counts.entry(source).or_default() += 1;
        }
        let inserted = map.insert(&key(self.network, ALLOCATED, source), &0);
        if inserted.is_err() {
            self.remove(map, owner, source)?;
        }
        inserted
    }

    pub(super) fn remove(
        &mut self,
        map: &mut Map<SourceKey, u8>,
        owner: &Owner,
        source: Source,
    ) -> Result<(), NetlinkError> {
        let Some(owned) = self.by_owner.get_mut(owner) else { return Ok(()) };
        if !owned.remove(&source) {
            return Ok(());
        }
        if owned.is_empty() {
            self.by_owner.remove(owner);
        }
        match self.owner_counts.remove(&source) {
            Some(count @ 2..) => _ = self.owner_counts.insert(source, count - 1),
            _ => map.set(&key(self.network, ALLOCATED, source), None)?,
        }
        if let Owner::Port(port) = owner {
            map.remove(&key(self.network, *port, source))?;
        }
        Ok(())
    }

    /// Replaces the addresses that are marked as allocated for one owner: a local port, the
    /// gateway, or a device's FDB or neighbour entries.
    pub(super) fn set(
        &mut self,
        map: &mut Map<SourceKey, u8>,
        owner: &Owner,
        sources: impl IntoIterator<Item = Source>,
    ) -> Result<(), NetlinkError> {
        let new: SortedSet<_> = sources.into_iter().collect();
        let old = self.by_owner.get(owner).cloned().unwrap_or_default();
        old.difference(&new).try_for_each(|source| self.remove(map, owner, *source))?;
        new.difference(&old).try_for_each(|source| self.add(map, owner, *source))
    }

    pub(super) fn clear(mut self, map: &mut Map<SourceKey, u8>) -> Result<(), NetlinkError> {
        let owners: Vec<_> = self.by_owner.keys().cloned().collect();
        owners.iter().try_for_each(|owner| self.set(map, owner, []))
    }
}

pub(super) fn key(network: u16, port: u32, source: Source) -> SourceKey {
    let (length, address): (u16, &[u8]) = match source {
        Source::Mac(mac) => (6, &mac.octets()),
        Source::Ip(IpAddr::V4(ip)) => (4, &ip.octets()),
        Source::Ip(IpAddr::V6(ip)) => (16, &ip.octets()),
    };
    let mut key = SourceKey { port, network, length, address: [0; 16] };
    key.address[..address.len()].copy_from_slice(address);
    key
}
