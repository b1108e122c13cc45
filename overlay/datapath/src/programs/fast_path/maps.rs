//! The maps of `maps.h`.

use std::net::IpAddr;
use std::{fmt, io};

use aya::maps::{DevMap, MapData};
use nix::sys::utsname::uname;
use weft_api::Mac;
use weft_collections::SortedMap;

use crate::bpf::map::{Map, PerCpuMap, Port, c_struct};
use crate::bpf::{self, failed};
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::{Namespace, visit};
use crate::kernel::peer_hosts::EndpointKey;
use crate::kernel::traffic::{Flow, Traffic};

/// A Linux version: major and minor number.
type Release = (u32, u32);

/// The oldest kernel that supports the programs.
const OLDEST: Release = (5, 10);
/// The oldest tested kernel that lets the eBPF programs add VXLAN outer headers to a packet. Linux
/// 5.10 does not allow that.
const SENDS_TO_HOSTS: Release = (6, 1);

c_struct! {
    /// An IPv4 address is four octets followed by zeros, which no host's IPv6 address is.
    pub(super) struct HostAddress { words: [u8; 16] }
    struct LocationKey { segment: u16, mac: [u8; 6] }
    struct Location { port: u32, host: HostAddress }
    struct Counters { packets: u64, bytes: u64, dropped: u64 }
    struct TrafficCounters { received: Counters, sent: Counters }

    /// The host settings that the programs read.
    pub(super) struct Settings {
        pub(super) own: HostAddress,
        pub(super) uplink: u32,
        pub(super) port: Port,
        /// A value of [`Use`].
        pub(super) used: u8,
        pub(super) has_rules: u8,
    }

    /// A VXLAN segment's MTU and transit veth. Without a transit veth, all but the VNI is zero.
    pub(super) struct Segment {
        pub(super) vni: u32,
        /// The link index of the transit veth's end in the network's namespace.
        pub(super) inner: u32,
        /// The link index of the transit veth's end in the host's namespace.
        pub(super) outer: u32,
        pub(super) mtu: u32,
    }
}

/// Where an endpoint is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// The endpoint is on this host, behind the bridge port with this link index.
    Port(u32),
    /// On another host.
    Host(IpAddr),
}

/// The exclusive upper limit of segment numbers. Numbers start at 1, so the fast path supports one
/// VXLAN segment fewer than this.
pub(super) const SEGMENTS: u16 = 4096;

/// Which packets take the fast path. Mirrors `enum use` in the C source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Use {
    Nothing = 0,
    WithinHost = 1,
    AllButToHosts = 2,
    All = 3,
}

/// Packets that took the fast path since the agent started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Packets {
    /// Between two local endpoints.
    pub within_host: u64,
    /// To endpoints on other hosts.
    pub to_hosts: u64,
    /// From endpoints on other hosts.
    pub from_hosts: u64,
}

pub(super) struct Maps {
    locations: Map<LocationKey, Location>,
    segments: Map<u32, Segment>,
    transits: DevMap<MapData>,
    numbers: Map<u32, u32>,
    members: PerCpuMap<HostAddress, TrafficCounters>,
    segment_traffic: PerCpuMap<u32, TrafficCounters>,
    pub(super) host: Map<u32, Settings>,
    counters: PerCpuMap<u32, u64>,
}

impl fmt::Debug for Maps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Maps").finish_non_exhaustive()
    }
}

fn kernel() -> Result<Release, NetlinkError> {
    let system = uname().map_err(|error| failed("read the kernel's release", error))?;
    Ok(release(&system.release().to_string_lossy()))
}

/// Parses a release such as `6.1.0-41-amd64`.
fn release(text: &str) -> Release {
    let mut numbers = text.split(['.', '-']).map_while(|number| number.parse().ok());
    (numbers.next().unwrap_or_default(), numbers.next().unwrap_or_default())
}

/// Whether packets to other hosts can take the fast path on this kernel.
pub(super) fn sends_to_hosts() -> Result<bool, NetlinkError> {
    Ok(kernel()? >= SENDS_TO_HOSTS)
}

impl Maps {
    pub(super) fn take(maps: &mut bpf::Maps) -> Result<Self, NetlinkError> {
        if kernel()? < OLDEST {
            let cause = io::Error::other("Linux 5.10 or later is needed");
            return Err(NetlinkError::io("check the kernel", cause));
        }
        Ok(Self {
            locations: maps.take("locations")?,
            segments: maps.take("segments")?,
            transits: maps.take_links("transits")?,
            numbers: maps.take("numbers")?,
            members: maps.take_per_cpu("members")?,
            segment_traffic: maps.take_per_cpu("segment_traffic")?,
            host: maps.take("host")?,
            counters: maps.take_per_cpu("counters")?,
        })
    }

    pub(super) fn set_segment(&mut self, number: u16, to: &Segment) -> Result<(), NetlinkError> {
        if self.segment_traffic.get(&to.vni).is_empty() {
            self.segment_traffic.insert_zeroed(&to.vni)?;
        }
        self.segments.insert(&number.into(), to)?;
        self.numbers.insert(&to.vni, &number.into())
    }

    /// Stores in an eBPF map the host end of the veth pair that carries a VXLAN segment's fast path
    /// packets. The kernel removes the map entry when the link is deleted.
    pub(super) fn set_transit_veth(
        &mut self,
        number: u16,
        host: &Namespace,
        link: u32,
    ) -> Result<(), NetlinkError> {
        if self.transits.get(number.into(), 0).is_ok_and(|known| known.if_index == link) {
            return Ok(());
        }
        let set = visit(host, || self.transits.set(number.into(), link, None, 0))?;
        set.map_err(|error| failed("add a network's veth pair to the eBPF fast path", error))
    }

    pub(super) fn remove_segment(&mut self, vni: u32) -> Result<(), NetlinkError> {
        self.numbers.remove(&vni)?;
        self.segment_traffic.remove(&vni).map(drop)
    }

    pub(super) fn set_location(
        &mut self,
        (segment, mac): EndpointKey,
        place: Option<Place>,
    ) -> Result<(), NetlinkError> {
        let location = place.map(|place| match place {
            Place::Port(port) => Location { port, host: HostAddress::default() },
            Place::Host(host) => Location { port: 0, host: address(host) },
        });
        self.locations.set(&LocationKey { segment, mac: mac.octets() }, location)
    }

    pub(super) fn add_member(&mut self, host: IpAddr) -> Result<(), NetlinkError> {
        self.members.insert_zeroed(&address(host))
    }

    pub(super) fn remove_member(&mut self, host: IpAddr) -> Result<(), NetlinkError> {
        self.members.remove(&address(host)).map(drop)
    }

    /// Walks the map of endpoints.
    pub(super) fn locations(&self) -> SortedMap<EndpointKey, Place> {
        let entries = self.locations.entries().map(|(key, Location { port, host })| {
            let place = if port == 0 { Place::Host(ip(host)) } else { Place::Port(port) };
            ((key.segment, Mac::from_bytes(key.mac)), place)
        });
        entries.collect()
    }

    /// Reads the traffic to and from a host.
    pub(super) fn traffic(&self, host: IpAddr) -> Traffic {
        total(self.members.get(&address(host)))
    }

    pub(super) fn segment_traffic(&self, vni: u32) -> Traffic {
        total(self.segment_traffic.get(&vni))
    }

    pub(super) fn packets(&self) -> Packets {
        let count = |which: u32| self.counters.get(&which).iter().sum();
        Packets { within_host: count(0), to_hosts: count(1), from_hosts: count(2) }
    }
}

fn total(per_cpu: Vec<TrafficCounters>) -> Traffic {
    let flow = |Counters { packets, bytes, dropped }| Flow { packets, bytes, dropped };
    let mut sum = Traffic::default();
    for TrafficCounters { received, sent } in per_cpu {
        sum += Traffic { received: flow(received), sent: flow(sent) };
    }
    sum
}

pub(super) fn address(ip: IpAddr) -> HostAddress {
    let words = match ip {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    HostAddress { words }
}

fn ip(HostAddress { words }: HostAddress) -> IpAddr {
    let [a, b, c, d, rest @ ..] = words;
    if rest == [0; 12] { IpAddr::from([a, b, c, d]) } else { IpAddr::from(words) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_releases_are_parsed() {
        assert!(release("5.10.0-36-amd64") < SENDS_TO_HOSTS && release("5.9") < OLDEST);
        assert_eq!(release("6.1.0-41-amd64"), SENDS_TO_HOSTS);
    }

    #[test]
    fn addresses_round_trip() {
        for host in ["192.0.2.1", "2001:db8::1"] {
            let host: IpAddr = host.parse().unwrap();
            assert_eq!(ip(address(host)), host);
        }
    }
}
