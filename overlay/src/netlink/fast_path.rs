//! The shortcut: packets of endpoints pass by bridge and VXLAN device (`fast_path/fast_path.c`).
//!
//! It is a copy of what the kernel holds anyway, made as that is programmed: which endpoints are
//! behind ports of this host, and which behind other hosts. What is not in it takes the plain way,
//! so it may lack anything, and must not have more than there is. An agent that starts takes away
//! what an earlier one left and begins anew; between the two, programs and copy work on.

mod hook;
mod host;
mod maps;
mod previous;
mod reach;
mod traffic;
mod underlay;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::Mac;

pub(crate) use self::hook::Carries;
pub use self::maps::Packets;
use self::maps::{Maps, Place, Programs, Settings, Use};
pub(crate) use self::previous::{retire_inside, retire_passages, retire_uplink};
pub(crate) use self::traffic::traffic;
use super::connection::Connection;
use super::egress::Side;
use super::error::NetlinkError;
use super::peer_hosts::{Roster, Station};
use super::tc::{self, Program};
use super::traffic::Traffic;
use super::{fdb, link, sysctl, veth};
use crate::op::{FdbEntry, Origin, Vxlan};

/// Link group of both ends of a passage ("ws").
pub const GROUP: u32 = 0x7773;

/// What the programs need to know of this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Own {
    /// The outer source address of its tunnels.
    pub address: IpAddr,
    /// UDP port of the tunnels.
    pub port: u16,
}

/// What of its host the shortcut has to know, and cannot see.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Around {
    /// Whether the uplink has packets of networks to carry.
    pub(crate) carries: Carries,
    /// The host's firewall has a rule for what tunnels send.
    pub(crate) watched: bool,
    /// The host's firewall drops some outgoing packets.
    pub(crate) filters_output: bool,
}

/// How the shortcut is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Status {
    /// Packets that took it.
    pub packets: Packets,
    /// Endpoints of this host that use it.
    pub ports: usize,
    /// Endpoints on other hosts that it leads to.
    pub peers: usize,
    /// Why packets to other hosts take the plain way, though those from them need not.
    pub obstacle: Option<Obstacle>,
    /// What was missing or wrong in it, and was mended.
    pub repairs: u64,
}

/// What keeps packets to other hosts from the shortcut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// No Ethernet link has the host's address.
    NoUplink,
    /// The kernel is older than 6.1.
    Kernel,
    /// The host has IPsec policies, which the programs would pass by. Nor do packets from other
    /// hosts take it.
    Ipsec,
    /// The host's firewall has a rule for what tunnels send.
    Firewall,
}

/// The programs, what they know, and where they are.
#[derive(Debug)]
pub(crate) struct Shortcut {
    own: Own,
    programs: Programs,
    maps: Maps,
    uplink: Option<u32>,
    /// The uplink was replaced, and has no program yet.
    uplink_changed: bool,
    /// Packets from other hosts are seen there.
    attached: bool,
    /// Why packets from other hosts may not reach the program on the uplink.
    receive_restriction: Option<&'static str>,
    filters_output: bool,
    /// The host's firewall drops tunnel packets to some peer.
    has_blocked_peers: bool,
    obstacle: Option<Obstacle>,
    /// The largest packet of an endpoint that fits into one of the uplink.
    mtu: u32,
    roster: Roster,
    /// Hosts that are reached by the uplink, and those that are yet to be looked for.
    proven: BTreeSet<IpAddr>,
    unproven: BTreeSet<IpAddr>,
    /// What was counted of hosts while they had endpoints before.
    gone: BTreeMap<IpAddr, Traffic>,
    /// Endpoints behind ports of this host.
    here: BTreeMap<Station, u32>,
    /// By VXLAN device.
    segments: BTreeMap<String, Segment>,
    /// Ports whose traffic is limited, by namespace.
    limited: BTreeSet<(String, String)>,
    /// The number that a segment got at last.
    last: u16,
    repairs: u64,
}

#[derive(Debug)]
struct Segment {
    number: u16,
    namespace: String,
    bridge: String,
    passage: maps::Segment,
    /// MACs of endpoints, by port.
    ports: BTreeMap<String, Mac>,
}

fn outer_name(vni: u32) -> String {
    format!("ws{vni}")
}

fn inner_name(vni: u32) -> String {
    format!("wt{vni}")
}

impl Shortcut {
    /// Loads the programs. Nothing takes the shortcut before there are segments.
    pub(crate) async fn start(
        own: Own,
        host: &mut Side<'_>,
        around: Around,
    ) -> Result<Self, NetlinkError> {
        let (programs, maps) = maps::load()?;
        let mut shortcut = Self {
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
            roster: Roster::default(),
            proven: BTreeSet::new(),
            unproven: BTreeSet::new(),
            gone: BTreeMap::new(),
            here: BTreeMap::new(),
            segments: BTreeMap::new(),
            limited: BTreeSet::new(),
            last: 0,
            repairs: 0,
        };
        shortcut.follow_host(host, around).await?;
        Ok(shortcut)
    }

    /// Leads all packets the plain way. Whoever comes next may be of a release that does not know
    /// the programs, and takes away what they need.
    pub(crate) fn rest(&mut self) -> Result<(), NetlinkError> {
        let (own, port) = (self.own.address, self.own.port);
        self.maps.set_host(&Settings { own, uplink: 0, port, used: Use::Nothing, has_rules: false })
    }

    /// Takes a segment up, with the peers that its device has already.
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
        let passage = match self.ensure_passage(host, network, (number, vxlan)).await {
            Ok(passage) => passage,
            Err(error) => {
                // Its packets take the plain way until there is one.
                let (vni, none) = (vxlan.vni.into(), 0);
                let closed = maps::Segment { vni, inner: none, outer: none, mtu: none };
                self.maps.set_segment(number, &closed)?;
                return Err(error);
            }
        };
        self.maps.set_segment(number, &passage)?;
        self.maps.set_passage(number, host.namespace, passage.outer)?;
        let segment = self.segments.entry(vxlan.name.clone()).or_insert_with(|| Segment {
            number,
            namespace: name.to_owned(),
            bridge: vxlan.bridge.clone(),
            passage,
            ports: BTreeMap::new(),
        });
        segment.passage = passage;
        segment.bridge.clone_from(&vxlan.bridge);
        let device = link::get(network.connection, &vxlan.name).await?.index;
        let peers = fdb::list(network.connection, device).await?;
        self.mirror(number, &peers.into_iter().collect())
    }

    /// The next number that no segment has. Those of segments that are gone wait for their turn.
    fn free_number(&mut self) -> Result<u16, NetlinkError> {
        let taken: BTreeSet<u16> = self.segments.values().map(|segment| segment.number).collect();
        let mut numbers = (self.last + 1..maps::SEGMENTS).chain(1..=self.last);
        let full = || std::io::Error::from(std::io::ErrorKind::StorageFull);
        let doing = "take one more segment into the shortcut";
        let free = numbers.find(|number| !taken.contains(number));
        self.last = free.ok_or_else(|| NetlinkError::io(doing, full()))?;
        Ok(self.last)
    }

    async fn ensure_passage(
        &self,
        host: &mut Side<'_>,
        network: &mut Side<'_>,
        (number, vxlan): (u16, &Vxlan),
    ) -> Result<maps::Segment, NetlinkError> {
        let (vni, mtu) = (u32::from(vxlan.vni), vxlan.mtu);
        let (outer, inner) = (outer_name(vni), inner_name(vni));
        let there = link::find(host.connection, &outer).await?;
        let inside = link::find(network.connection, &inner).await?;
        let whole =
            matches!((&there, &inside), (Some(a), Some(b)) if super::endpoint::are_pair(a, b));
        if !whole {
            link::remove(host.connection, &outer).await?;
            link::remove(network.connection, &inner).await?;
            let end = |name: &str| veth::End { group: GROUP, ..veth::End::named(name) };
            let (near, far) = (end(&outer), end(&inner));
            veth::create(host.connection, &near, &far, network.namespace, mtu).await?;
        }
        // Nobody is to talk on it. The kernel tells programs of routes where packets may be
        // forwarded from.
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
        hook::attach(host.connection, (index, Carries::Nothing), tc::FAST_PATH, &program).await?;
        let inner_index = link::get(network.connection, &inner).await?.index;
        let program =
            Program { name: "to_endpoint", program: &self.programs.to_endpoint, class: number };
        hook::attach(network.connection, (inner_index, Carries::Nothing), tc::FAST_PATH, &program)
            .await?;
        link::set_up(host.connection, &outer).await?;
        link::set_up(network.connection, &inner).await?;
        Ok(maps::Segment { vni, inner: inner_index, outer: index, mtu: mtu.min(self.mtu) })
    }

    /// Leads the packets of a segment the plain way: its device goes, and may come again.
    pub(crate) fn close_segment(&mut self, device: &str) -> Result<(), NetlinkError> {
        let Some(segment) = self.segments.get(device) else { return Ok(()) };
        let (number, vni) = (segment.number, segment.passage.vni);
        self.maps.set_segment(number, &maps::Segment { vni, inner: 0, outer: 0, mtu: 0 })?;
        self.mirror(number, &BTreeSet::new())
    }

    /// Forgets a segment and everybody in it; its namespace goes.
    pub(crate) async fn remove_segment(
        &mut self,
        host: &mut Connection,
        device: &str,
    ) -> Result<(), NetlinkError> {
        self.close_segment(device)?;
        let Some(segment) = self.segments.remove(device) else { return Ok(()) };
        self.maps.remove_segment(segment.passage.vni)?;
        for mac in segment.ports.values() {
            self.here.remove(&(segment.number, *mac));
            self.maps.remove_station((segment.number, *mac))?;
        }
        link::remove(host, &outer_name(segment.passage.vni)).await
    }

    /// The devices of a namespace that have a segment here.
    pub(crate) fn devices_in(&self, namespace: &str) -> Vec<String> {
        let inside = self.segments.iter().filter(|(_, segment)| segment.namespace == namespace);
        inside.map(|(device, _)| device.clone()).collect()
    }

    fn segment_of(&mut self, namespace: &str, bridge: &str) -> Option<&mut Segment> {
        self.segments.values_mut().find(|s| s.namespace == namespace && s.bridge == bridge)
    }

    /// Lets an endpoint use the shortcut, and others reach it by that. One whose traffic is limited
    /// does not.
    pub(crate) async fn ensure_port(
        &mut self,
        (namespace, network): (&str, &mut Connection),
        (bridge, name, carries): (&str, &str, Carries),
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
        if !hook::attach(network, (index, carries), tc::FAST_PATH, &program).await? {
            return Ok(());
        }
        self.here.insert((number, mac), index);
        self.copy((number, mac))?;
        let before =
            self.segment_of(namespace, bridge).and_then(|s| s.ports.insert(name.to_owned(), mac));
        match before.filter(|before| *before != mac) {
            Some(before) => self.let_go((number, before)),
            None => Ok(()),
        }
    }

    /// Nobody is led to a port any more.
    pub(crate) fn remove_port(&mut self, namespace: &str, name: &str) -> Result<(), NetlinkError> {
        self.limited.remove(&(namespace.to_owned(), name.to_owned()));
        let inside = self.segments.values_mut().filter(|s| s.namespace == namespace);
        let found = inside.filter_map(|s| Some((s.number, s.ports.remove(name)?, &s.ports))).next();
        // Its successor may have its MAC already.
        let found = found.filter(|(_, mac, others)| !others.values().any(|other| other == mac));
        let Some((number, mac, _)) = found else { return Ok(()) };
        self.let_go((number, mac))
    }

    /// An endpoint is not behind a port of this host any more; it may be behind another host.
    fn let_go(&mut self, station: Station) -> Result<(), NetlinkError> {
        self.here.remove(&station);
        self.copy(station)
    }

    /// Tells the programs where an endpoint is.
    fn copy(&mut self, station: Station) -> Result<(), NetlinkError> {
        let port = self.here.get(&station).map(|port| Place::Port(*port));
        let host = self.roster.host_of(station).filter(|host| self.proven.contains(host));
        match port.or(host.map(Place::Host)) {
            Some(place) => self.maps.set_station(station, place),
            None => self.maps.remove_station(station),
        }
    }

    /// A port is to be limited: its packets take the plain way from now on.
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

    /// An endpoint is behind another host: as the device of its segment was told.
    pub(crate) fn set_peer(&mut self, device: &str, peer: &FdbEntry) -> Result<(), NetlinkError> {
        match self.segments.get(device).map(|segment| segment.number) {
            Some(number) => self.place(number, peer),
            None => Ok(()),
        }
    }

    /// An endpoint is not behind that host any more.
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
        let hosts = self.roster.set((segment, peer.mac), peer.vtep);
        if let Some(host) = hosts.came {
            self.unproven.insert(host);
            self.maps.add_member(host)?;
        }
        if let Some(host) = hosts.left {
            self.forget_host(host)?;
        }
        self.copy((segment, peer.mac))
    }

    fn displace(&mut self, segment: u16, peer: &FdbEntry) -> Result<(), NetlinkError> {
        let Some(hosts) = self.roster.remove((segment, peer.mac), peer.vtep) else { return Ok(()) };
        if let Some(host) = hosts.left {
            self.forget_host(host)?;
        }
        self.copy((segment, peer.mac))
    }

    fn forget_host(&mut self, host: IpAddr) -> Result<(), NetlinkError> {
        self.proven.remove(&host);
        self.unproven.remove(&host);
        *self.gone.entry(host).or_default() += self.maps.traffic(host);
        self.maps.remove_member(host)
    }

    /// Makes the peers of a segment those that its device has.
    fn mirror(&mut self, segment: u16, peers: &BTreeSet<FdbEntry>) -> Result<(), NetlinkError> {
        let entry = |(mac, vtep)| FdbEntry { mac, vtep };
        let known: BTreeSet<FdbEntry> = self.roster.of_segment(segment).map(entry).collect();
        for peer in known.difference(peers) {
            self.displace(segment, peer)?;
        }
        for peer in peers.difference(&known) {
            self.place(segment, peer)?;
        }
        Ok(())
    }

    /// This host's address, as tunnels have it.
    pub(crate) fn address(&self) -> IpAddr {
        self.own.address
    }

    /// The UDP port of tunnels.
    pub(crate) fn port(&self) -> u16 {
        self.own.port
    }

    /// Tells whether there are hosts to be looked for.
    pub(crate) fn has_unproven(&self) -> bool {
        !self.unproven.is_empty()
    }

    /// All segments: the namespace and the VXLAN device of each.
    pub(crate) fn devices(&self) -> Vec<(String, String)> {
        self.segments.iter().map(|(device, s)| (s.namespace.clone(), device.clone())).collect()
    }

    /// Makes the copy in the kernel what it should be.
    pub(crate) fn compare_copy(&mut self) -> Result<(), NetlinkError> {
        let proven = self.roster.iter().filter(|(_, host)| self.proven.contains(host));
        let mut wanted: BTreeMap<Station, Place> =
            proven.map(|(station, host)| (station, Place::Host(host))).collect();
        wanted.extend(self.here.iter().map(|(station, port)| (*station, Place::Port(*port))));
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

    /// Ensures a segment and its ports again.
    pub(crate) async fn mend_segment(
        &mut self,
        host: &mut Side<'_>,
        (name, network): (&str, &mut Side<'_>),
        vxlan: &Vxlan,
    ) -> Result<(), NetlinkError> {
        let Some(segment) = self.segments.get(&vxlan.name) else { return Ok(()) };
        let ports = segment.ports.clone();
        let passage = segment.passage.inner;
        self.ensure_segment(host, (name, &mut *network), vxlan).await?;
        let now = self.segments.get(&vxlan.name).map(|segment| segment.passage.inner);
        self.repairs += u64::from(now != Some(passage));
        for (port, mac) in ports {
            let Some(found) = link::find(network.connection, &port).await? else {
                self.remove_port(name, &port)?;
                continue;
            };
            if tc::is_attached(network.connection, found.index, tc::FAST_PATH).await? {
                continue;
            }
            self.repairs += 1;
            let port = (vxlan.bridge.as_str(), port.as_str(), Carries::Nothing);
            self.ensure_port((name, &mut *network.connection), port, mac).await?;
        }
        Ok(())
    }

    /// What came from a host and went there since the agent's start.
    pub(crate) fn traffic(&self, host: IpAddr) -> Traffic {
        let mut all = self.maps.traffic(host);
        all += self.gone.get(&host).copied().unwrap_or_default();
        all
    }

    /// How it is.
    pub(crate) fn status(&self) -> Status {
        Status {
            packets: self.maps.packets(),
            ports: self.segments.values().map(|segment| segment.ports.len()).sum(),
            peers: self.roster.len(),
            obstacle: self.obstacle,
            repairs: self.repairs,
        }
    }
}
