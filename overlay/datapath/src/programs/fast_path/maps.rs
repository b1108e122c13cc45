//! Loads the programs of `fast_path.c`, and encodes the keys and values of its maps.

use std::borrow::BorrowMut;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::{fmt, io};

use aya::Pod;
use aya::maps::{Array, DevMap, HashMap, MapData, PerCpuArray, PerCpuHashMap, PerCpuValues};
use aya::util::nr_cpus;
use nix::sys::utsname::uname;
use weft_api::Mac;

use crate::bpf::{failed, loader, program, take, tolerate_absence};
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::{Namespace, run_in};
use crate::kernel::peer_hosts::EndpointKey;
use crate::kernel::traffic::{Flow, Traffic};

/// The object that `scripts/ebpf` compiles from `fast_path.c`.
static OBJECT: &[u8] = aya::include_bytes_aligned!("fast_path.o");

/// A Linux version: major and minor number.
type Release = (u32, u32);

/// The oldest kernel that supports the programs.
const OLDEST: Release = (5, 10);
/// The oldest tested kernel that lets the eBPF programs add VXLAN outer headers to a packet. Linux
/// 5.10 does not allow that.
const SENDS_TO_HOSTS: Release = (6, 1);

type StationKey = [u8; 8];
type StationValue = [u8; 20];
/// A peer's counters: packets, bytes and drops for received traffic, then the same for sent
/// traffic.
type Counted = [[u64; 3]; 2];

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

/// A VXLAN segment's entry in the eBPF map: its MTU, and the veth pair (transit veth) that carries
/// its fast path packets to and from the host's namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Segment {
    pub(super) vni: u32,
    /// The link index of the transit veth's end in the network's namespace.
    pub(super) inner: u32,
    /// The link index of the transit veth's end in the host's namespace.
    pub(super) outer: u32,
    pub(super) mtu: u32,
}

/// Which packets take the fast path. Mirrors `enum use` in the C source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Use {
    Nothing = 0,
    WithinHost = 1,
    AllButToHosts = 2,
    All = 3,
}

/// The host settings that the programs read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) own: IpAddr,
    pub(super) uplink: u32,
    pub(super) port: u16,
    pub(super) used: Use,
    pub(super) has_rules: bool,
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

/// The tc ingress programs.
#[derive(Debug)]
pub(super) struct Programs {
    pub(super) from_endpoint: OwnedFd,
    pub(super) to_host: OwnedFd,
    pub(super) enable: OwnedFd,
    pub(super) from_host: OwnedFd,
    pub(super) to_endpoint: OwnedFd,
}

/// The programs' maps.
pub(super) struct Maps {
    stations: HashMap<MapData, StationKey, StationValue>,
    segments: Array<MapData, [u32; 4]>,
    passages: DevMap<MapData>,
    numbers: HashMap<MapData, u32, u32>,
    members: PerCpuHashMap<MapData, [u8; 16], Counted>,
    host: Array<MapData, [u8; 24]>,
    counters: PerCpuArray<MapData, u64>,
}

impl fmt::Debug for Maps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Maps").finish_non_exhaustive()
    }
}

/// Loads the programs and maps, which takes about 7 ms.
pub(super) fn load() -> Result<(Programs, Maps), NetlinkError> {
    let doing = "load the eBPF fast path";
    if kernel()? < OLDEST {
        return Err(failed(doing, io::Error::other("Linux 5.10 or later is needed")));
    }
    let mut loaded = loader().load(OBJECT).map_err(|error| failed(doing, error))?;
    let programs = Programs {
        from_endpoint: program(&mut loaded, "from_endpoint")?,
        to_host: program(&mut loaded, "to_host")?,
        enable: program(&mut loaded, "enable")?,
        from_host: program(&mut loaded, "from_host")?,
        to_endpoint: program(&mut loaded, "to_endpoint")?,
    };
    let maps = Maps {
        stations: take(&mut loaded, "stations")?,
        segments: take(&mut loaded, "segments")?,
        passages: take(&mut loaded, "passages")?,
        numbers: take(&mut loaded, "numbers")?,
        members: take(&mut loaded, "members")?,
        host: take(&mut loaded, "host")?,
        counters: take(&mut loaded, "counters")?,
    };
    Ok((programs, maps))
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
    pub(super) fn set_host(&mut self, settings: &Settings) -> Result<(), NetlinkError> {
        let mut value = [0; 24];
        value[..16].copy_from_slice(&address(settings.own));
        value[16..20].copy_from_slice(&settings.uplink.to_ne_bytes());
        value[20..22].copy_from_slice(&settings.port.to_be_bytes());
        value[22] = settings.used as u8;
        value[23] = settings.has_rules.into();
        self.host.set(0, value, 0).map_err(|e| failed("write the fast path's host settings", e))
    }

    pub(super) fn set_segment(&mut self, number: u16, to: &Segment) -> Result<(), NetlinkError> {
        let value = [to.vni, to.inner, to.outer, to.mtu];
        let set = self.segments.set(number.into(), value, 0);
        let set = set.and_then(|()| self.numbers.insert(to.vni, u32::from(number), 0));
        set.map_err(|error| failed("update a VXLAN network in the eBPF fast path", error))
    }

    /// Stores in an eBPF map the host end of the veth pair that carries a VXLAN segment's fast path
    /// packets. The kernel removes the map entry when the link is deleted.
    pub(super) fn set_transit_veth(
        &mut self,
        number: u16,
        host: &Namespace,
        link: u32,
    ) -> Result<(), NetlinkError> {
        if self.passages.get(number.into(), 0).is_ok_and(|known| known.if_index == link) {
            return Ok(());
        }
        let set = run_in(host, || self.passages.set(number.into(), link, None, 0))?;
        set.map_err(|error| failed("add a network's veth pair to the eBPF fast path", error))
    }

    pub(super) fn remove_segment(&mut self, vni: u32) -> Result<(), NetlinkError> {
        remove(&mut self.numbers, &vni)
    }

    pub(super) fn set_station(
        &mut self,
        at: EndpointKey,
        place: Place,
    ) -> Result<(), NetlinkError> {
        let mut value = [0; 20];
        match place {
            Place::Port(index) => value[..4].copy_from_slice(&index.to_ne_bytes()),
            Place::Host(host) => value[4..].copy_from_slice(&address(host)),
        }
        let set = self.stations.insert(key(at), value, 0);
        set.map_err(|error| failed("add an endpoint to the fast path", error))
    }

    pub(super) fn remove_station(&mut self, at: EndpointKey) -> Result<(), NetlinkError> {
        remove(&mut self.stations, &key(at))
    }

    pub(super) fn add_member(&mut self, host: IpAddr) -> Result<(), NetlinkError> {
        let doing = "add a peer to the fast path";
        let cpus = nr_cpus().map_err(|(_, error)| failed(doing, error))?;
        let nothing = PerCpuValues::try_from(vec![Counted::default(); cpus]);
        let nothing = nothing.map_err(|error| failed(doing, error))?;
        let added = self.members.insert(address(host), nothing, 0);
        added.map_err(|error| failed(doing, error))
    }

    pub(super) fn remove_member(&mut self, host: IpAddr) -> Result<(), NetlinkError> {
        tolerate_absence(self.members.remove(&address(host)))
    }

    /// Reads all endpoint locations from the map.
    pub(super) fn stations(&self) -> BTreeMap<EndpointKey, Place> {
        self.stations.iter().flatten().map(|(key, value)| (station(&key), place(&value))).collect()
    }

    /// Reads the traffic to and from a host.
    pub(super) fn traffic(&self, host: IpAddr) -> Traffic {
        self.members.get(&address(host), 0).map(|counted| sum(&counted)).unwrap_or_default()
    }

    pub(super) fn packets(&self) -> Packets {
        let count = |which: u32| {
            let counted = self.counters.get(&which, 0);
            counted.map_or(0, |on_each| on_each.iter().sum())
        };
        Packets { within_host: count(0), to_hosts: count(1), from_hosts: count(2) }
    }
}

/// Sums the per-CPU counters.
fn sum(counted: &PerCpuValues<Counted>) -> Traffic {
    let flow = |[packets, bytes, dropped]: [u64; 3]| Flow { packets, bytes, dropped };
    counted.iter().fold(Traffic::default(), |mut sum, [received, sent]| {
        sum += Traffic { received: flow(*received), sent: flow(*sent) };
        sum
    })
}

fn remove<K: Pod, V: Pod>(
    map: &mut HashMap<impl BorrowMut<MapData>, K, V>,
    key: &K,
) -> Result<(), NetlinkError> {
    tolerate_absence(map.remove(key))
}

fn key((segment, mac): EndpointKey) -> StationKey {
    let mut key = [0; 8];
    key[..2].copy_from_slice(&segment.to_ne_bytes());
    key[2..].copy_from_slice(&mac.octets());
    key
}

fn station(key: &StationKey) -> EndpointKey {
    let [a, b, mac @ ..] = *key;
    (u16::from_ne_bytes([a, b]), Mac::from_bytes(mac))
}

fn place(value: &StationValue) -> Place {
    let [a, b, c, d, host @ ..] = *value;
    match u32::from_ne_bytes([a, b, c, d]) {
        0 => Place::Host(ip(host)),
        port => Place::Port(port),
    }
}

/// Encodes an address for the eBPF maps. An IPv4 address becomes four octets followed by zeros, a
/// pattern that no host's IPv6 address has.
fn address(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => {
            let [a, b, c, d] = ip.octets();
            [a, b, c, d, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]
        }
        IpAddr::V6(ip) => ip.octets(),
    }
}

fn ip(address: [u8; 16]) -> IpAddr {
    let [a, b, c, d, rest @ ..] = address;
    if rest == [0; 12] { IpAddr::from([a, b, c, d]) } else { IpAddr::from(address) }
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
    fn keys_and_addresses_round_trip() {
        let at = (4095, Mac::from_bytes([2, 0x42, 10, 1, 0, 2]));
        assert_eq!(station(&key(at)), at);
        for host in ["192.0.2.1", "2001:db8::1"] {
            let host: IpAddr = host.parse().unwrap();
            assert_eq!(ip(address(host)), host);
        }
    }
}
