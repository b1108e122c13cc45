//! The map of `gateway.h`, which routes between a network and its host (ADR 58).

use ipnetwork::IpNetwork;
use weft_collections::SortedMap;

use super::maps::{HostAddress, address};
use crate::bpf::Maps;
use crate::bpf::desired::Devices;
use crate::bpf::map::{Map, c_struct};
use crate::kernel::error::NetlinkError;

c_struct! {
    struct Subnet { gateway: HostAddress, mask: HostAddress }
    struct Gateway {
        egress: u32,
        tunnel: u32,
        ipv4: Subnet,
        ipv6: Subnet,
        mac: [u8; 6],
        padding: u16,
    }
}

/// The gateways, by segment number.
#[derive(Debug)]
pub(super) struct Gateways {
    map: Map<u32, Gateway>,
    written: SortedMap<u16, Option<Gateway>>,
}

impl Gateways {
    pub(super) fn take(maps: &mut Maps) -> Result<Self, NetlinkError> {
        Ok(Self { map: maps.take("gateways")?, written: SortedMap::new() })
    }

    /// Writes or deletes a segment's entry, given the devices of its network.
    pub(super) fn set(&mut self, segment: u16, devices: &Devices) -> Result<(), NetlinkError> {
        let (wanted, written) = (gateway(devices), self.written.entry(segment).or_default());
        if *written != wanted {
            self.map.set(&segment.into(), wanted)?;
            *written = wanted;
        }
        Ok(())
    }
}

/// `None` for a network without egress, or with several subnets of one address family.
fn gateway(devices: &Devices) -> Option<Gateway> {
    let bridge = devices.bridges.values().next().filter(|_| devices.bridges.len() == 1)?;
    let subnet = |has_family: fn(&IpNetwork) -> bool| {
        let all = bridge.addresses.iter().copied().filter(has_family);
        let mut all = all.map(|it| Subnet { gateway: address(it.ip()), mask: address(it.mask()) });
        let first = all.next().unwrap_or_default();
        all.next().is_none().then_some(first)
    };
    Some(Gateway {
        egress: devices.gateway?,
        tunnel: devices.first_tunnel?,
        ipv4: subnet(IpNetwork::is_ipv4)?,
        ipv6: subnet(IpNetwork::is_ipv6)?,
        mac: bridge.mac.octets(),
        padding: 0,
    })
}
