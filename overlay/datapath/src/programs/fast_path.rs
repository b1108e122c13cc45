//! The eBPF fast path, which bypasses the bridge and the VXLAN device (`fast_path/fast_path.c`).
//!
//! The eBPF maps mirror the kernel's forwarding state: the port of each local endpoint and the host
//! of each remote endpoint. Packets without a map entry go through the bridge and the VXLAN device
//! (the bridge path). So a missing entry is harmless, but a stale entry misdirects packets. A
//! starting agent removes the previous fast path and builds a new one. While no agent runs, the
//! programs and maps keep working.

mod gateway;
mod host;
mod maps;
mod route_check;
pub(crate) mod transit;
mod underlay;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::Vni;
use weft_collections::SortedMap;
use weft_planner::op::{FdbEntry, KernelOp, Origin, Vxlan};

use self::gateway::Gateways;
pub use self::maps::Packets;
use self::maps::{Maps, Place, Settings, Use};
use crate::bpf;
use crate::bpf::attachments::{LinkRole, Placement, Target};
pub use crate::bpf::desired::LocalVtep;
use crate::bpf::desired::{Desired, Devices, FastPathMode, Port};
use crate::bpf::program::{Change, Context, Hook, Need, Opened, Program, Spec, next_number};
use crate::kernel::error::NetlinkError;
pub use crate::kernel::identifiers::TRANSIT_GROUP as GROUP;
use crate::kernel::namespace::Namespace;
use crate::kernel::peer_hosts::{EndpointKey, RemoteEndpoints};
use crate::kernel::tc;
use crate::kernel::traffic::Traffic;

pub(crate) static SPEC: Spec = Spec {
    name: "fast_path",
    object: aya::include_bytes_aligned!("fast_path/fast_path.o"),
    hooks: &[
        Hook::new(LinkRole::Transit, tc::FAST_PATH, "to_endpoint"),
        Hook::new(LinkRole::HostTransit, tc::FAST_PATH, "to_host"),
        Hook::new(LinkRole::Gateway, tc::FAST_PATH, "from_gateway"),
        Hook::new(LinkRole::Port, tc::FAST_PATH, "from_endpoint"),
        Hook::new(LinkRole::Uplink, tc::UPLINK, "from_host"),
        Hook::new(LinkRole::Uplink, tc::FAST_PATH, "enable"),
    ],
    reused: &[],
    tables: &[],
    resumes: false,
    is_resident: true,
    number_max: u16::MAX,
    need,
    fails_closed: |_, _| false,
    open: FastPath::open,
};

fn need(desired: &Desired, _: &str, devices: &Devices) -> Need {
    let is_unencrypted = devices.tunnels.values().any(|vxlan| vxlan.origin == Origin::Host);
    match desired.fast_path {
        FastPathMode::Unknown => Need::Unknown,
        FastPathMode::On(_) if is_unencrypted => Need::Yes,
        FastPathMode::On(_) | FastPathMode::Removing(_) | FastPathMode::Off => Need::No,
    }
}

/// Facts about the host that decide which packets may take the fast path.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HostConditions {
    /// Whether the uplink already carries overlay traffic.
    pub(crate) is_busy: bool,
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

/// The fast path's maps, and what it knows about the host.
#[derive(Debug)]
pub(crate) struct FastPath {
    own: LocalVtep,
    maps: Maps,
    gateways: Gateways,
    uplink: Option<u32>,
    /// The uplink was replaced by another link, which has no eBPF program yet.
    uplink_changed: bool,
    /// The uplink, if it can have the filters for incoming tunnel packets.
    receiver: Option<u32>,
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
    local_ports: SortedMap<EndpointKey, u32>,
    /// The segments that use the fast path, by the name of their VXLAN device.
    segments: SortedMap<String, Segment>,
    /// The number most recently assigned to a VXLAN segment. The eBPF maps identify segments by
    /// these numbers.
    last: u16,
    repairs: u64,
}

#[derive(Debug)]
struct Segment {
    number: u16,
    /// The number of the segment's network.
    network: u16,
    bridge: String,
    transit: maps::Segment,
}

impl FastPath {
    /// No packet takes the fast path until a VXLAN segment has its transit veth.
    fn open(maps: &mut bpf::Maps, desired: &Desired, _: &BTreeSet<u16>) -> Opened {
        let FastPathMode::On(own) = desired.fast_path else {
            unreachable!("the fast path is loaded only while it is on")
        };
        let (gateways, maps) = (Gateways::take(maps)?, Maps::take(maps)?);
        Ok(Box::new(Self {
            own,
            maps,
            gateways,
            uplink: None,
            uplink_changed: false,
            receiver: None,
            receive_restriction: None,
            filters_output: false,
            has_blocked_peers: false,
            obstacle: Some(Obstacle::NoUplink),
            mtu: 0,
            remotes: RemoteEndpoints::default(),
            verified: BTreeSet::new(),
            unverified: BTreeSet::new(),
            past_traffic: BTreeMap::new(),
            local_ports: SortedMap::new(),
            segments: SortedMap::new(),
            last: 0,
            repairs: 0,
        }))
    }

    /// Disables the fast path, so that all packets use the bridge and the VXLAN device. This makes
    /// a downgrade safe: a release without the fast path would delete objects that the eBPF
    /// programs need.
    pub(crate) fn disable(&mut self) -> Result<(), NetlinkError> {
        let (own, port) = (maps::address(self.own.address), self.own.port.into());
        let settings = Settings { own, uplink: 0, port, used: Use::Nothing as u8, has_rules: 0 };
        self.maps.host.insert(&0, &settings)
    }

    /// Adds a VXLAN segment with its remote endpoints.
    fn set_segment(
        &mut self,
        network: u16,
        vxlan: &Vxlan,
        fdb: &BTreeSet<FdbEntry>,
    ) -> Result<(), NetlinkError> {
        if !self.has_segment(Some(network), vxlan) {
            self.remove_segment(&vxlan.name)?;
            let taken = self.segments.values().map(|segment| segment.number).collect();
            self.last = next_number(self.last, maps::SEGMENTS - 1, &taken)?;
            let transit = maps::Segment { vni: vxlan.vni.into(), ..maps::Segment::default() };
            let segment =
                Segment { number: self.last, network, bridge: vxlan.bridge.clone(), transit };
            self.segments.insert(vxlan.name.clone(), segment);
        }
        self.mirror(self.segments[&vxlan.name].number, fdb)
    }

    pub(crate) fn has_segment(&self, network: Option<u16>, vxlan: &Vxlan) -> bool {
        self.segments.get(&vxlan.name).is_some_and(|segment| Some(segment.network) == network)
    }

    /// Sets the indexes of a transit veth's ends in the host's and in the network's namespace.
    /// Without them, the segment's packets take the bridge path.
    pub(crate) fn set_transit(
        &mut self,
        host: &Namespace,
        vxlan: &Vxlan,
        ends: Option<(u32, u32)>,
    ) -> Result<(), NetlinkError> {
        let Some(segment) = self.segments.get_mut(&vxlan.name) else { return Ok(()) };
        let (outer, inner) = ends.unwrap_or_default();
        self.repairs += u64::from(![0, inner].contains(&segment.transit.inner));
        let mtu = ends.map_or(0, |_| vxlan.mtu.min(self.mtu));
        segment.transit = maps::Segment { vni: vxlan.vni.into(), inner, outer, mtu };
        self.maps.set_segment(segment.number, &segment.transit)?;
        ends.map_or(Ok(()), |_| self.maps.set_transit_veth(segment.number, host, outer))
    }

    /// Stops using a segment. It stays registered, because its VXLAN device may be recreated.
    fn close_segment(&mut self, device: &str) -> Result<(), NetlinkError> {
        let Some(segment) = self.segments.get(device) else { return Ok(()) };
        let (number, vni) = (segment.number, segment.transit.vni);
        self.maps.set_segment(number, &maps::Segment { vni, ..maps::Segment::default() })?;
        self.mirror(number, &BTreeSet::new())
    }

    fn remove_segment(&mut self, device: &str) -> Result<(), NetlinkError> {
        self.close_segment(device)?;
        let Some(segment) = self.segments.remove(device) else { return Ok(()) };
        for (endpoint, _) in self.local_ports.extract_if(.., |key, _| key.0 == segment.number) {
            self.maps.set_location(endpoint, None)?;
        }
        self.gateways.set(segment.number, &Devices::default())?;
        self.maps.remove_segment(segment.transit.vni)
    }

    /// The number of a network's first segment that `matches`.
    fn find_segment(
        &self,
        network: Context<'_>,
        matches: impl Fn(&Segment) -> bool,
    ) -> Option<u16> {
        let mut own = network.devices.tunnels.keys().filter_map(|name| self.segments.get(name));
        own.find(|it| it.network == network.number && matches(it)).map(|it| it.number)
    }

    fn set_gateway(&mut self, network: Context<'_>) -> Result<(), NetlinkError> {
        let own = network.devices.tunnels.keys().filter_map(|name| self.segments.get(name));
        own.filter(|segment| segment.network == network.number)
            .try_for_each(|segment| self.gateways.set(segment.number, network.devices))
    }

    fn set_port(
        &mut self,
        network: Context<'_>,
        port: &Port,
        is_used: bool,
    ) -> Result<(), NetlinkError> {
        let segment = self.find_segment(network, |it| it.bridge == port.container.bridge);
        let Some(endpoint) = segment.zip(Some(port.container.mac)) else { return Ok(()) };
        if is_used {
            self.local_ports.insert(endpoint, port.index);
        } else if self.local_ports.get(&endpoint) == Some(&port.index) {
            self.local_ports.remove(&endpoint);
        }
        self.write_location(endpoint)
    }

    fn mirror_operation(&mut self, op: &KernelOp) -> Result<(), NetlinkError> {
        let (KernelOp::ReplaceFdb { device, entry, .. }
        | KernelOp::RemoveFdb { device, entry, .. }) = op
        else {
            return Ok(());
        };
        match (self.segments.get(device), op) {
            (Some(segment), KernelOp::ReplaceFdb { .. }) => self.add_peer(segment.number, entry),
            (Some(segment), _) => self.remove_peer(segment.number, entry),
            (None, _) => Ok(()),
        }
    }

    /// Writes an endpoint's location (its local bridge port or its remote host) to the eBPF map.
    /// Removes the entry if the fast path cannot reach the endpoint.
    fn write_location(&mut self, endpoint: EndpointKey) -> Result<(), NetlinkError> {
        let port = self.local_ports.get(&endpoint).map(|port| Place::Port(*port));
        let host = self.remotes.host_of(endpoint).filter(|host| self.verified.contains(host));
        self.maps.set_location(endpoint, port.or(host.map(Place::Host)))
    }

    fn add_peer(&mut self, segment: u16, peer: &FdbEntry) -> Result<(), NetlinkError> {
        let hosts = self.remotes.set((segment, peer.mac), peer.vtep);
        if let Some(host) = hosts.added {
            self.unverified.insert(host);
            self.maps.add_member(host)?;
        }
        if let Some(host) = hosts.removed {
            self.forget_host(host)?;
        }
        self.write_location((segment, peer.mac))
    }

    fn remove_peer(&mut self, segment: u16, peer: &FdbEntry) -> Result<(), NetlinkError> {
        let Some(hosts) = self.remotes.remove((segment, peer.mac), peer.vtep) else {
            return Ok(());
        };
        if let Some(host) = hosts.removed {
            self.forget_host(host)?;
        }
        self.write_location((segment, peer.mac))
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
            self.remove_peer(segment, peer)?;
        }
        for peer in peers.difference(&known) {
            self.add_peer(segment, peer)?;
        }
        Ok(())
    }

    /// This host's tunnel address.
    pub(crate) fn address(&self) -> IpAddr {
        self.own.address
    }

    /// Whether the route to some host has not been checked yet.
    pub(crate) fn has_unverified(&self) -> bool {
        !self.unverified.is_empty()
    }

    /// Repairs the eBPF map `locations`, which holds the port or host of each endpoint.
    pub(crate) fn reconcile_map(&mut self) -> Result<(), NetlinkError> {
        let verified = self.remotes.iter().filter(|(_, host)| self.verified.contains(host));
        let mut wanted: SortedMap<EndpointKey, Place> =
            verified.map(|(endpoint, host)| (endpoint, Place::Host(host))).collect();
        wanted.extend(
            self.local_ports.iter().map(|(endpoint, port)| (*endpoint, Place::Port(*port))),
        );
        let there = self.maps.locations();
        let mut outcome = Ok(());
        for endpoint in there.keys().filter(|endpoint| !wanted.contains_key(endpoint)) {
            outcome = outcome.and(self.maps.set_location(*endpoint, None));
        }
        for (endpoint, place) in wanted.iter().filter(|(at, place)| there.get(at) != Some(place)) {
            outcome = outcome.and(self.maps.set_location(*endpoint, Some(*place)));
        }
        outcome
    }

    /// The traffic to and from a host since the agent started.
    pub(crate) fn traffic(&self, host: IpAddr) -> Traffic {
        let mut all = self.maps.traffic(host);
        all += self.past_traffic.get(&host).copied().unwrap_or_default();
        all
    }

    /// A segment's traffic to and from other hosts.
    pub(crate) fn segment_traffic(&self, vni: Vni) -> Traffic {
        self.maps.segment_traffic(vni.into())
    }

    pub(crate) fn status(&self) -> Status {
        Status {
            packets: self.maps.packets(),
            ports: self.local_ports.len(),
            peers: self.remotes.len(),
            obstacle: self.obstacle,
            repairs: self.repairs,
        }
    }
}

/// The fast path would bypass bandwidth limits, and a port's qdisc is never replaced.
fn is_eligible(port: &Port) -> bool {
    !port.is_limited && port.qdisc == Some(tc::Qdisc::Clsact)
}

impl Program for FastPath {
    fn apply(&mut self, network: Context<'_>, change: Change<'_>) -> Result<(), NetlinkError> {
        match change {
            Change::Tunnel(vxlan, fdb, _) => {
                self.set_segment(network.number, vxlan, fdb)?;
                self.set_gateway(network)
            }
            Change::Bridge(_) | Change::Links(_) => self.set_gateway(network),
            Change::TunnelDown(device) => self.close_segment(device),
            Change::Port(port) => self.set_port(network, port, is_eligible(port)),
            Change::PortRemoved(port) => self.set_port(network, port, false),
            Change::Entries(ops) => {
                ops.iter().map(|op| self.mirror_operation(op)).fold(Ok(()), Result::and)
            }
            _ => Ok(()),
        }
    }

    fn remove(&mut self, number: u16) -> Result<(), NetlinkError> {
        let own = self.segments.iter().filter(|(_, segment)| segment.network == number);
        let devices: Vec<_> = own.map(|(device, _)| device.clone()).collect();
        devices.iter().try_for_each(|device| self.remove_segment(device))
    }

    /// The class id of these filters is the number of the segment.
    fn placement(&self, network: Context<'_>, link: &Target) -> Placement<u16> {
        let segment = match network.devices.ports.get(&link.name) {
            Some(port) if !is_eligible(port) => None,
            Some(port) => self.find_segment(network, |it| it.bridge == port.container.bridge),
            None if link.role == LinkRole::Gateway => {
                self.find_segment(network, |_| network.devices.can_filter_gateway)
            }
            None => {
                self.find_segment(network, |it| transit::inner_name(it.transit.vni) == link.name)
            }
        };
        segment.map_or(Placement::Remove, Placement::Attach)
    }
}
