//! The eBPF fast path, which bypasses the bridge and the VXLAN device (`fast_path/fast_path.c`).
//!
//! The eBPF maps mirror the kernel's forwarding state: the port of each local endpoint and the host
//! of each remote endpoint. Packets without a map entry go through the bridge and the VXLAN device
//! (the bridge path). So a missing entry is harmless, but a stale entry misdirects packets. A
//! starting agent removes the previous fast path and builds a new one. While no agent runs, the
//! programs and maps keep working.

mod hook;
mod host;
mod maps;
mod previous;
mod route_check;
mod traffic;
mod underlay;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::Mac;
use weft_planner::op::{FdbEntry, Origin, Vxlan};

pub(crate) use self::hook::{LinkUsage, TransitFilter};
pub use self::maps::Packets;
use self::maps::{Maps, Place, Programs, Settings, Use};
pub(crate) use self::previous::{detach_from_host, detach_from_network, remove_transit_veths};
pub(crate) use self::traffic::traffic;
use super::policy::LinkFilter;
pub use crate::compat::fast_path::*;
use crate::kernel::connection::{Connection, Side};
use crate::kernel::error::NetlinkError;
pub use crate::kernel::identifiers::TRANSIT_GROUP as GROUP;
use crate::kernel::peer_hosts::{EndpointKey, RemoteEndpoints};
use crate::kernel::tc::{self, Program};
use crate::kernel::traffic::Traffic;
use crate::kernel::{fdb, link, sysctl, veth};

/// This host's tunnel endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalVtep {
    /// The outer source address of this host's VXLAN packets.
    pub address: IpAddr,
    /// UDP port of the tunnels.
    pub port: u16,
}

/// Facts about the host that decide which packets may take the fast path. The executor collects
/// them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HostConditions {
    /// Whether the uplink already carries overlay traffic.
    pub(crate) usage: LinkUsage,
    /// The host's firewall has a rule that matches outgoing VXLAN packets.
    pub(crate) watched: bool,
    /// The host's firewall drops some outgoing packets.
    pub(crate) filters_output: bool,
}

/// The fast path's status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Status {
    /// Packet counters.
    pub packets: Packets,
    /// The number of local endpoints that use the fast path.
    pub ports: usize,
    /// The number of remote endpoints that the fast path knows.
    pub peers: usize,
    /// Why packets to other hosts cannot take the fast path. Incoming packets may still take it.
    pub obstacle: Option<Obstacle>,
    /// The number of missing or wrong objects that were repaired.
    pub repairs: u64,
}

/// Why packets to other hosts cannot take the fast path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// No Ethernet link has the host's address.
    NoUplink,
    /// The kernel is older than 6.1.
    Kernel,
    /// The host has IPsec policies, which the eBPF programs would bypass. Packets from other hosts
    /// cannot take the fast path either.
    Ipsec,
    /// The host's firewall has a rule that matches outgoing VXLAN packets.
    Firewall,
}

/// The fast path's programs, maps and attachment points.
#[derive(Debug)]
pub(crate) struct FastPath {
    own: LocalVtep,
    programs: Programs,
    maps: Maps,
    uplink: Option<u32>,
    /// The uplink was replaced by another link, which has no eBPF program yet.
    uplink_changed: bool,
    /// Whether the eBPF program for incoming tunnel packets is attached to the uplink.
    attached: bool,
    /// Why packets from other hosts may not reach the program on the uplink.
    receive_restriction: Option<&'static str>,
    filters_output: bool,
    /// The host's firewall drops tunnel packets to some peer.
    has_blocked_peers: bool,
    obstacle: Option<Obstacle>,
    /// The largest inner packet that fits the uplink's MTU.
    mtu: u32,
    remotes: RemoteEndpoints,
    /// The remote hosts that are confirmed to be reachable through the uplink.
    verified: BTreeSet<IpAddr>,
    /// The remote hosts whose route has not been checked yet.
    unverified: BTreeSet<IpAddr>,
    /// Each remote host's traffic totals, saved when the host's counters were removed from the eBPF
    /// map.
    past_traffic: BTreeMap<IpAddr, Traffic>,
    /// The port index of each local endpoint.
    local_ports: BTreeMap<EndpointKey, u32>,
    /// The segments that use the fast path, by the name of their VXLAN device.
    segments: BTreeMap<String, Segment>,
    /// The namespace and name of each port with bandwidth limits. These ports do not use the fast
    /// path.
    limited: BTreeSet<(String, String)>,
    /// The number most recently assigned to a VXLAN segment. The eBPF maps identify segments by
    /// these numbers.
    last: u16,
    repairs: u64,
    /// The load balancer's filters for new transit veths, by namespace name.
    pub(crate) transit_filters: BTreeMap<String, TransitFilter>,
    /// The policy filters for new transit veths, by namespace name.
    pub(crate) policy_filters: BTreeMap<String, LinkFilter>,
}

#[derive(Debug)]
struct Segment {
    number: u16,
    namespace: String,
    bridge: String,
    transit: maps::Segment,
    /// MACs of endpoints, by port.
    ports: BTreeMap<String, Mac>,
}

fn outer_name(vni: u32) -> String {
    format!("ws{vni}")
}

fn inner_name(vni: u32) -> String {
    format!("wt{vni}")
}

impl FastPath {
    /// Loads the programs. No packet takes the fast path until a VXLAN segment is added.
    pub(crate) async fn start(
        own: LocalVtep,
        host: &mut Side<'_>,
        host_conditions: HostConditions,
    ) -> Result<Self, NetlinkError> {
        let (programs, maps) = maps::load()?;
        let mut fast_path = Self {
            own,
            programs,
            maps,
            uplink: None,
            uplink_changed: false,
            attached: false,
            receive_restriction: None,
            filters_output: false,
            has_blocked_peers: false,
            obstacle: Some(Obstacle::NoUplink),
            mtu: 0,
            remotes: RemoteEndpoints::default(),
            verified: BTreeSet::new(),
            unverified: BTreeSet::new(),
            past_traffic: BTreeMap::new(),
            local_ports: BTreeMap::new(),
            segments: BTreeMap::new(),
            limited: BTreeSet::new(),
            last: 0,
            repairs: 0,
            transit_filters: BTreeMap::new(),
            policy_filters: BTreeMap::new(),
        };
        fast_path.follow_host(host, host_conditions).await?;
        Ok(fast_path)
    }

    /// Disables the fast path, so that all packets use the bridge and the VXLAN device. This makes
    /// a downgrade safe: a release without the fast path would delete objects that the eBPF
    /// programs need.
    pub(crate) fn disable(&mut self) -> Result<(), NetlinkError> {
        let (own, port) = (self.own.address, self.own.port);
        self.maps.set_host(&Settings { own, uplink: 0, port, used: Use::Nothing, has_rules: false })
    }

    /// Adds a VXLAN segment to the fast path, including the remote endpoints that are already in
    /// its VXLAN device's FDB.
    pub(crate) async fn ensure_segment(
        &mut self,
        host: &mut Side<'_>,
        (name, network): (&str, &mut Side<'_>),
        vxlan: &Vxlan,
    ) -> Result<(), NetlinkError> {
        if vxlan.origin != Origin::Host {
            return Ok(());
        }
        if self.segments.get(&vxlan.name).is_some_and(|before| before.namespace != name) {
            self.remove_segment(host.connection, &vxlan.name).await?;
        }
        let before = self.segments.get(&vxlan.name).map(|before| before.number);
        let number = match before {
            Some(number) => number,
            None => self.free_number()?,
        };
        let transit = match self.ensure_transit_veth(host, (name, network), (number, vxlan)).await {
            Ok(transit) => transit,
            Err(error) => {
                // The veth pair that carries fast path packets to the host's namespace could not be
                // set up. Clear its link indexes in the eBPF map, so that the segment's packets use
                // the bridge and the VXLAN device in the meantime.
                let (vni, none) = (vxlan.vni.into(), 0);
                let closed = maps::Segment { vni, inner: none, outer: none, mtu: none };
                self.maps.set_segment(number, &closed)?;
                return Err(error);
            }
        };
        self.maps.set_segment(number, &transit)?;
        self.maps.set_transit_veth(number, host.namespace, transit.outer)?;
        let segment = self.segments.entry(vxlan.name.clone()).or_insert_with(|| Segment {
            number,
            namespace: name.to_owned(),
            bridge: vxlan.bridge.clone(),
            transit,
            ports: BTreeMap::new(),
        });
        segment.transit = transit;
        segment.bridge.clone_from(&vxlan.bridge);
        let device = link::get(network.connection, &vxlan.name).await?.index;
        let peers = fdb::list(network.connection, device).await?;
        self.mirror(number, &peers.into_iter().collect())
    }

    /// The next unused segment number. Freed numbers are reused only after wrapping around.
    fn free_number(&mut self) -> Result<u16, NetlinkError> {
        let taken: BTreeSet<u16> = self.segments.values().map(|segment| segment.number).collect();
        let mut numbers = (self.last + 1..maps::SEGMENTS).chain(1..=self.last);
        let full = || std::io::Error::from(std::io::ErrorKind::StorageFull);
        let doing = "add a VXLAN network to the eBPF fast path";
        let free = numbers.find(|number| !taken.contains(number));
        self.last = free.ok_or_else(|| NetlinkError::io(doing, full()))?;
        Ok(self.last)
    }

    async fn ensure_transit_veth(
        &self,
        host: &mut Side<'_>,
        (namespace, network): (&str, &mut Side<'_>),
        (number, vxlan): (u16, &Vxlan),
    ) -> Result<maps::Segment, NetlinkError> {
        let (vni, mtu) = (u32::from(vxlan.vni), vxlan.mtu);
        let (outer, inner) = (outer_name(vni), inner_name(vni));
        let there = link::find(host.connection, &outer).await?;
        let inside = link::find(network.connection, &inner).await?;
        let whole = matches!((&there, &inside), (Some(a), Some(b)) if crate::kernel::endpoint::are_pair(a, b));
        if !whole {
            link::remove(host.connection, &outer).await?;
            link::remove(network.connection, &inner).await?;
            let end = |name: &str| veth::End { group: GROUP, ..veth::End::named(name) };
            let (near, far) = (end(&outer), end(&inner));
            veth::create(host.connection, &near, &far, network.namespace, mtu).await?;
        }
        // Disable IPv6, so that the transit veth sends no traffic of its own. Enable forwarding on
        // its host end, which the eBPF programs' route lookups need.
        let silent = |name: &str| (format!("ipv6/conf/{name}/disable_ipv6"), "1");
        let forwards = |family| (format!("{family}/conf/{outer}/forwarding"), "1");
        let mut settings = vec![silent(&outer), forwards("ipv4")];
        if self.own.address.is_ipv6() {
            settings.push(forwards("ipv6"));
        }
        sysctl::write_all(host.namespace, &settings)?;
        sysctl::write_all(network.namespace, &[silent(&inner)])?;
        let index = link::get(host.connection, &outer).await?.index;
        let program = Program { name: "to_host", program: &self.programs.to_host, class: 0 };
        hook::attach(host.connection, (index, LinkUsage::Nothing), tc::FAST_PATH, &program).await?;
        let inner_index = link::get(network.connection, &inner).await?.index;
        let program =
            Program { name: "to_endpoint", program: &self.programs.to_endpoint, class: number };
        hook::attach(
            network.connection,
            (inner_index, LinkUsage::Nothing),
            tc::FAST_PATH,
            &program,
        )
        .await?;
        if let Some(filter) = self.transit_filters.get(namespace) {
            filter.attach(network.connection, inner_index).await?;
        }
        if let Some(filter) = self.policy_filters.get(namespace) {
            filter.attach_to(network.connection, &inner).await?;
        }
        link::set_up(host.connection, &outer).await?;
        link::set_up(network.connection, &inner).await?;
        Ok(maps::Segment { vni, inner: inner_index, outer: index, mtu: mtu.min(self.mtu) })
    }

    /// Stops using the fast path for a segment whose VXLAN device is being deleted. The segment
    /// stays registered, because the device may be recreated.
    pub(crate) fn close_segment(&mut self, device: &str) -> Result<(), NetlinkError> {
        let Some(segment) = self.segments.get(device) else { return Ok(()) };
        let (number, vni) = (segment.number, segment.transit.vni);
        self.maps.set_segment(number, &maps::Segment { vni, inner: 0, outer: 0, mtu: 0 })?;
        self.mirror(number, &BTreeSet::new())
    }

    /// Removes a VXLAN segment and its endpoints before its namespace is deleted.
    pub(crate) async fn remove_segment(
        &mut self,
        host: &mut Connection,
        device: &str,
    ) -> Result<(), NetlinkError> {
        self.close_segment(device)?;
        let Some(segment) = self.segments.remove(device) else { return Ok(()) };
        self.maps.remove_segment(segment.transit.vni)?;
        for mac in segment.ports.values() {
            self.local_ports.remove(&(segment.number, *mac));
            self.maps.remove_station((segment.number, *mac))?;
        }
        link::remove(host, &outer_name(segment.transit.vni)).await
    }

    /// The names of the VXLAN devices in a namespace that are registered with the fast path.
    pub(crate) fn devices_in(&self, namespace: &str) -> Vec<String> {
        let inside = self.segments.iter().filter(|(_, segment)| segment.namespace == namespace);
        inside.map(|(device, _)| device.clone()).collect()
    }

    fn segment_of(&mut self, namespace: &str, bridge: &str) -> Option<&mut Segment> {
        self.segments.values_mut().find(|s| s.namespace == namespace && s.bridge == bridge)
    }

    /// Adds a local endpoint to the fast path, unless it has bandwidth limits.
    pub(crate) async fn ensure_port(
        &mut self,
        (namespace, network): (&str, &mut Connection),
        (bridge, name, usage): (&str, &str, LinkUsage),
        mac: Mac,
    ) -> Result<(), NetlinkError> {
        let Some(number) = self.segment_of(namespace, bridge).map(|segment| segment.number) else {
            return Ok(());
        };
        if self.limited.contains(&(namespace.to_owned(), name.to_owned())) {
            return Ok(());
        }
        let index = link::get(network, name).await?.index;
        let program =
            Program { name: "from_endpoint", program: &self.programs.from_endpoint, class: number };
        if !hook::attach(network, (index, usage), tc::FAST_PATH, &program).await? {
            return Ok(());
        }
        self.local_ports.insert((number, mac), index);
        self.copy((number, mac))?;
        let before =
            self.segment_of(namespace, bridge).and_then(|s| s.ports.insert(name.to_owned(), mac));
        match before.filter(|before| *before != mac) {
            Some(before) => self.remove_local((number, before)),
            None => Ok(()),
        }
    }

    /// Removes an endpoint's bridge port from the fast path, so that the eBPF programs stop
    /// redirecting packets to it.
    pub(crate) fn remove_port(&mut self, namespace: &str, name: &str) -> Result<(), NetlinkError> {
        self.limited.remove(&(namespace.to_owned(), name.to_owned()));
        let inside = self.segments.values_mut().filter(|s| s.namespace == namespace);
        let found = inside.filter_map(|s| Some((s.number, s.ports.remove(name)?, &s.ports))).next();
        // Keep the map entry if another port of the VXLAN segment already uses the same MAC.
        let found = found.filter(|(_, mac, others)| !others.values().any(|other| other == mac));
        let Some((number, mac, _)) = found else { return Ok(()) };
        self.remove_local((number, mac))
    }

    /// Removes a local endpoint from the map. If a remote endpoint has the same MAC, the map entry
    /// points to that endpoint's host instead.
    fn remove_local(&mut self, station: EndpointKey) -> Result<(), NetlinkError> {
        self.local_ports.remove(&station);
        self.copy(station)
    }

    /// Writes an endpoint's location (its local bridge port or its remote host) to the eBPF map.
    /// Removes the entry if the fast path cannot reach the endpoint.
    fn copy(&mut self, station: EndpointKey) -> Result<(), NetlinkError> {
        let port = self.local_ports.get(&station).map(|port| Place::Port(*port));
        let host = self.remotes.host_of(station).filter(|host| self.verified.contains(host));
        match port.or(host.map(Place::Host)) {
            Some(place) => self.maps.set_station(station, place),
            None => self.maps.remove_station(station),
        }
    }

    /// Takes a port off the fast path before the port gets bandwidth limits, which the fast path
    /// would bypass.
    pub(crate) async fn release_port(
        &mut self,
        (namespace, network): (&str, &mut Connection),
        name: &str,
    ) -> Result<(), NetlinkError> {
        self.remove_port(namespace, name)?;
        self.limited.insert((namespace.to_owned(), name.to_owned()));
        match link::find(network, name).await? {
            Some(port) => tc::detach(network, port.index, tc::FAST_PATH).await,
            None => Ok(()),
        }
    }

    /// Copies a new FDB entry of a VXLAN device into the eBPF maps.
    pub(crate) fn set_peer(&mut self, device: &str, peer: &FdbEntry) -> Result<(), NetlinkError> {
        match self.segments.get(device).map(|segment| segment.number) {
            Some(number) => self.place(number, peer),
            None => Ok(()),
        }
    }

    /// Removes a VXLAN device's deleted FDB entry from the eBPF maps.
    pub(crate) fn remove_peer(
        &mut self,
        device: &str,
        peer: &FdbEntry,
    ) -> Result<(), NetlinkError> {
        match self.segments.get(device).map(|segment| segment.number) {
            Some(number) => self.displace(number, peer),
            None => Ok(()),
        }
    }

    fn place(&mut self, segment: u16, peer: &FdbEntry) -> Result<(), NetlinkError> {
        let hosts = self.remotes.set((segment, peer.mac), peer.vtep);
        if let Some(host) = hosts.added {
            self.unverified.insert(host);
            self.maps.add_member(host)?;
        }
        if let Some(host) = hosts.removed {
            self.forget_host(host)?;
        }
        self.copy((segment, peer.mac))
    }

    fn displace(&mut self, segment: u16, peer: &FdbEntry) -> Result<(), NetlinkError> {
        let Some(hosts) = self.remotes.remove((segment, peer.mac), peer.vtep) else {
            return Ok(());
        };
        if let Some(host) = hosts.removed {
            self.forget_host(host)?;
        }
        self.copy((segment, peer.mac))
    }

    fn forget_host(&mut self, host: IpAddr) -> Result<(), NetlinkError> {
        self.verified.remove(&host);
        self.unverified.remove(&host);
        *self.past_traffic.entry(host).or_default() += self.maps.traffic(host);
        self.maps.remove_member(host)
    }

    /// Makes the fast path's remote endpoints of a segment match `peers`, the FDB entries of the
    /// segment's VXLAN device.
    fn mirror(&mut self, segment: u16, peers: &BTreeSet<FdbEntry>) -> Result<(), NetlinkError> {
        let entry = |(mac, vtep)| FdbEntry { mac, vtep };
        let known: BTreeSet<FdbEntry> = self.remotes.of_segment(segment).map(entry).collect();
        for peer in known.difference(peers) {
            self.displace(segment, peer)?;
        }
        for peer in peers.difference(&known) {
            self.place(segment, peer)?;
        }
        Ok(())
    }

    /// This host's tunnel address.
    pub(crate) fn address(&self) -> IpAddr {
        self.own.address
    }

    /// The UDP port of tunnels.
    pub(crate) fn port(&self) -> u16 {
        self.own.port
    }

    /// Whether the route to some host has not been checked yet.
    pub(crate) fn has_unverified(&self) -> bool {
        !self.unverified.is_empty()
    }

    /// The namespace and name of each VXLAN device that is registered with the fast path.
    pub(crate) fn devices(&self) -> Vec<(String, String)> {
        self.segments.iter().map(|(device, s)| (s.namespace.clone(), device.clone())).collect()
    }

    /// Repairs the eBPF map `stations`, which holds the port or host of each endpoint.
    pub(crate) fn reconcile_map(&mut self) -> Result<(), NetlinkError> {
        let verified = self.remotes.iter().filter(|(_, host)| self.verified.contains(host));
        let mut wanted: BTreeMap<EndpointKey, Place> =
            verified.map(|(station, host)| (station, Place::Host(host))).collect();
        wanted
            .extend(self.local_ports.iter().map(|(station, port)| (*station, Place::Port(*port))));
        let there = self.maps.stations();
        let mut outcome = Ok(());
        for station in there.keys().filter(|station| !wanted.contains_key(station)) {
            outcome = outcome.and(self.maps.remove_station(*station));
        }
        for (station, place) in wanted.iter().filter(|(at, place)| there.get(at) != Some(place)) {
            outcome = outcome.and(self.maps.set_station(*station, *place));
        }
        outcome
    }

    /// Repairs the fast path of one VXLAN segment and of its endpoints' bridge ports.
    pub(crate) async fn repair_segment(
        &mut self,
        host: &mut Side<'_>,
        (name, network): (&str, &mut Side<'_>),
        vxlan: &Vxlan,
    ) -> Result<(), NetlinkError> {
        let Some(segment) = self.segments.get(&vxlan.name) else { return Ok(()) };
        let ports = segment.ports.clone();
        let transit = segment.transit.inner;
        self.ensure_segment(host, (name, &mut *network), vxlan).await?;
        let now = self.segments.get(&vxlan.name).map(|segment| segment.transit.inner);
        self.repairs += u64::from(now != Some(transit));
        let links = link::list_cached(network.connection).await?;
        let links: BTreeMap<_, _> = links.iter().map(|link| (&link.name, link)).collect();
        for (port, mac) in ports {
            if let Some(found) = links.get(&port)
                && tc::is_attached(network.connection, found.index, tc::FAST_PATH).await?
            {
                continue;
            }
            if link::find(network.connection, &port).await?.is_none() {
                self.remove_port(name, &port)?;
                continue;
            }
            self.repairs += 1;
            let port = (vxlan.bridge.as_str(), port.as_str(), LinkUsage::Nothing);
            self.ensure_port((name, &mut *network.connection), port, mac).await?;
        }
        Ok(())
    }

    /// The traffic to and from a host since the agent started.
    pub(crate) fn traffic(&self, host: IpAddr) -> Traffic {
        let mut all = self.maps.traffic(host);
        all += self.past_traffic.get(&host).copied().unwrap_or_default();
        all
    }

    pub(crate) fn status(&self) -> Status {
        Status {
            packets: self.maps.packets(),
            ports: self.segments.values().map(|segment| segment.ports.len()).sum(),
            peers: self.remotes.len(),
            obstacle: self.obstacle,
            repairs: self.repairs,
        }
    }
}
