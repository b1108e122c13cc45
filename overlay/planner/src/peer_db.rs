//! A network's remote endpoints (peers), and conflicts over their addresses and MACs.
//!
//! Each address and MAC in a segment (VNI) has exactly one winning endpoint, the same on all nodes
//! with the same records: see [`crate::holders`]. The indexes are keyed by MAC and by address, like
//! the kernel's FDB and neighbour tables, so an event touches only its own entries.
//!
//! When an address gets a new MAC, the new MAC is announced to local endpoints, which may have
//! cached the old MAC. This also applies if the address was unused for a while before it got the
//! new MAC: see [`crate::released_addresses`].

use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weft_api::{EndpointId, Mac, NetworkId, Stamp};
use weft_collections::SortedMap;

use crate::holders::{Holder, Holders, Origin};
use crate::op::{FdbEntry, Neighbour};
use crate::released_addresses::ReleasedAddresses;

/// The number of changed addresses that a reader can lag behind without reading all.
const CHANGES_MAX: usize = 64;

/// The address or MAC that several endpoints claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// One address.
    Address(IpAddr),
    /// One MAC in one VXLAN segment.
    Mac(Mac),
}

/// An endpoint in a conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claimant {
    /// The logical time and node of the endpoint's address allocation. In a conflict, the lowest
    /// value wins.
    pub stamp: Stamp,
    /// The endpoint.
    pub endpoint: EndpointId,
    /// The tunnel address of the endpoint's host.
    pub vtep: IpAddr,
}

/// Two or more endpoints with one address or MAC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// The network.
    pub network: NetworkId,
    /// The shared address or MAC.
    pub subject: Subject,
    /// The endpoint that receives the traffic for the address or MAC. Every node selects the same
    /// endpoint.
    pub winner: Claimant,
    /// The other endpoints with the same address or MAC, earliest allocation first.
    pub losers: Vec<Claimant>,
}

/// An index into a network's list of segments. A segment is the bridge and VXLAN device of one VNI.
pub(crate) type SegmentIndex = usize;

/// An endpoint's addresses, MAC and host, after validation against the endpoint's network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) segment: SegmentIndex,
    pub(crate) v4: Option<Ipv4Addr>,
    pub(crate) v6: Option<Ipv6Addr>,
    pub(crate) mac: Mac,
    pub(crate) vtep: IpAddr,
    pub(crate) stamp: Stamp,
    pub(crate) replaces: Option<Stamp>,
}

impl Peer {
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.v4.map(IpAddr::V4).into_iter().chain(self.v6.map(IpAddr::V6))
    }

    fn claim<T>(&self, endpoint: EndpointId, origin: Origin, target: T) -> Holder<T> {
        let Self { stamp, vtep, replaces, .. } = *self;
        Holder { stamp, endpoint, origin, vtep, replaces, target }
    }
}

/// A change to a kernel entry, or an announcement to local endpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Change {
    SetFdb(SegmentIndex, FdbEntry),
    SetNeighbour(SegmentIndex, Neighbour),
    RemoveNeighbour(SegmentIndex, Neighbour),
    RemoveFdb(SegmentIndex, FdbEntry),
    Announce(SegmentIndex, Neighbour),
}

/// The records of all remote and joined local endpoints of one network.
#[derive(Debug, Default)]
pub(crate) struct PeerDb {
    /// Endpoints of other nodes.
    peers: SortedMap<EndpointId, Peer>,
    /// Joined endpoints of this node. A local endpoint takes precedence over a remote endpoint with
    /// the same id.
    local: SortedMap<EndpointId, Peer>,
    macs: SortedMap<(SegmentIndex, Mac), Holders<()>>,
    addresses: SortedMap<(SegmentIndex, IpAddr), Holders<Mac>>,
    /// The last MACs of addresses that no endpoint has any more. No address is both here and in
    /// `addresses`.
    released: ReleasedAddresses,
    /// Whether local endpoints get neighbour entries too. A network that lets containers add
    /// unallocated (floating) addresses needs these entries to know the owner of every allocated
    /// address.
    includes_local: bool,
    /// The number of addresses whose records have changed so far, and the last of them.
    pub(crate) changes: (usize, VecDeque<IpAddr>),
}

impl PeerDb {
    /// Creates an empty database.
    pub(crate) fn new(is_floating: bool) -> Self {
        Self { includes_local: is_floating, ..Self::default() }
    }

    pub(crate) fn len(&self) -> usize {
        self.peers.len()
    }

    /// The host of each remote endpoint.
    pub(crate) fn endpoint_hosts(&self) -> impl Iterator<Item = IpAddr> {
        self.peers.values().filter(|peer| peer.addresses().next().is_some()).map(|peer| peer.vtep)
    }

    pub(crate) fn contains(&self, endpoint: EndpointId) -> bool {
        self.peers.contains_key(&endpoint)
    }

    /// Sets or, with `None`, removes the record of another node's endpoint.
    pub(crate) fn set_peer(
        &mut self,
        endpoint: EndpointId,
        peer: Option<Peer>,
        emit: impl FnMut(Change),
    ) {
        let old = match peer {
            Some(peer) => self.peers.insert(endpoint, peer),
            None => self.peers.remove(&endpoint),
        };
        if !self.local.contains_key(&endpoint) {
            let of_peer = |p| (Origin::Peer, p);
            self.exchange(endpoint, old.map(of_peer), peer.map(of_peer), emit);
        }
    }

    /// Registers the addresses and MAC of a local endpoint that joined.
    pub(crate) fn join(&mut self, endpoint: EndpointId, own: Peer, emit: impl FnMut(Change)) {
        let shadowed = self.peers.get(&endpoint).map(|p| (Origin::Peer, *p));
        self.local.insert(endpoint, own);
        self.exchange(endpoint, shadowed, Some((Origin::Here, own)), emit);
    }

    /// Unregisters the addresses and MAC of a local endpoint that left.
    pub(crate) fn leave(&mut self, endpoint: EndpointId, emit: impl FnMut(Change)) {
        let own = self.local.remove(&endpoint).map(|p| (Origin::Here, p));
        let shadowed = self.peers.get(&endpoint).map(|p| (Origin::Peer, *p));
        self.exchange(endpoint, own, shadowed, emit);
    }

    /// Forgets the last MACs of released addresses. Call it when no local endpoint can have these
    /// MACs in its neighbour cache.
    pub(crate) fn forget_released(&mut self) {
        self.released = ReleasedAddresses::default();
    }

    /// Compares a VXLAN segment's neighbour entries from before an agent restart with the current
    /// records, and announces new and changed MACs. An address without a record is remembered as
    /// released.
    pub(crate) fn restore_neighbours<'a>(
        &mut self,
        segment: SegmentIndex,
        before: impl Iterator<Item = &'a Neighbour>,
        mut emit: impl FnMut(Change),
    ) {
        self.released.restore(before.map(|entry| ((segment, entry.ip), entry.mac)));
        for (key, holders) in self.addresses.iter().filter(|(key, _)| key.0 == segment) {
            let mac = holders.winner().target;
            let was_listed = self.includes_local || holders.remote().is_some();
            // A local endpoint without an entry had its address before the restart too.
            if (was_listed || self.released.contains(*key)) && self.released.reuse(*key, mac) {
                emit(Change::Announce(segment, Neighbour { ip: key.1, mac }));
            }
        }
    }

    /// The FDB entries that a segment's VXLAN device should have, sorted by MAC.
    pub(crate) fn fdb(&self, segment: SegmentIndex) -> impl Iterator<Item = FdbEntry> {
        let least = (segment, Mac::from_bytes([0; 6]));
        let most = (segment, Mac::from_bytes([0xff; 6]));
        self.macs.range(least..=most).filter_map(|((_, mac), holders)| {
            holders.remote().map(|claim| FdbEntry { mac: *mac, vtep: claim.vtep })
        })
    }

    /// The neighbour entries that a VXLAN segment should have, sorted by IP address.
    pub(crate) fn neighbours(&self, segment: SegmentIndex) -> impl Iterator<Item = Neighbour> {
        let least = (segment, IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let most = (segment, IpAddr::V6(Ipv6Addr::from_bits(u128::MAX)));
        self.addresses.range(least..=most).filter_map(|((_, ip), holders)| {
            self.listed(holders).map(|mac| Neighbour { ip: *ip, mac })
        })
    }

    /// The addresses and MACs that several endpoints claim.
    pub(crate) fn conflicts(&self, network: NetworkId) -> impl Iterator<Item = Conflict> {
        let addresses = self
            .addresses
            .iter()
            .filter_map(move |((_, ip), holders)| holders.conflict(network, Subject::Address(*ip)));
        let macs = self
            .macs
            .iter()
            .filter_map(move |((_, mac), holders)| holders.conflict(network, Subject::Mac(*mac)));
        addresses.chain(macs)
    }

    /// Replaces an endpoint's addresses and MAC, and emits the kernel changes. Additions come
    /// before removals, so that an endpoint that moved always has a kernel entry. Announcements
    /// come last.
    fn exchange(
        &mut self,
        endpoint: EndpointId,
        old: Option<(Origin, Peer)>,
        new: Option<(Origin, Peer)>,
        mut emit: impl FnMut(Change),
    ) {
        if old == new {
            return;
        }
        let touched = Touched::by(old.map(|o| o.1), new.map(|n| n.1));
        let (count, last) = &mut self.changes;
        for (_, ip) in touched.addresses.into_iter().flatten() {
            *count += 1;
            last.push_back(ip);
        }
        last.drain(..last.len().saturating_sub(CHANGES_MAX));
        let macs = touched.macs.map(|key| key.map(|k| (k, self.fdb_entry(k))));
        let addresses = touched.addresses.map(|key| key.map(|k| (k, self.neighbour(k))));
        let holders = touched.addresses.map(|key| key.map(|k| (k, self.holder(k))));
        if let Some((origin, peer)) = old {
            self.withdraw(endpoint, origin, &peer);
        }
        if let Some((origin, peer)) = new {
            self.enter(endpoint, origin, &peer);
        }
        for ((segment, mac), before) in macs.iter().flatten() {
            if let Some(now) = self.fdb_entry((*segment, *mac)).filter(|n| Some(*n) != *before) {
                emit(Change::SetFdb(*segment, FdbEntry { mac: *mac, vtep: now }));
            }
        }
        for ((segment, ip), before) in addresses.iter().flatten() {
            match (before, self.neighbour((*segment, *ip))) {
                (before, Some(now)) if *before != Some(now) => {
                    emit(Change::SetNeighbour(*segment, Neighbour { ip: *ip, mac: now }));
                }
                (Some(released), None) => {
                    emit(Change::RemoveNeighbour(*segment, Neighbour { ip: *ip, mac: *released }));
                }
                (_, _) => {}
            }
        }
        for ((segment, mac), before) in macs.iter().flatten() {
            if let (Some(released), None) = (before, self.fdb_entry((*segment, *mac))) {
                emit(Change::RemoveFdb(*segment, FdbEntry { mac: *mac, vtep: *released }));
            }
        }
        for (key, before) in holders.into_iter().flatten() {
            if let Some(mac) = self.changed(key, before) {
                emit(Change::Announce(key.0, Neighbour { ip: key.1, mac }));
            }
        }
    }

    /// Returns the MAC that an IP address has now, if that MAC changed and must be announced to
    /// local endpoints. The old MAC is `before` or, for a reused address, the MAC that the address
    /// had when it was released. If the address has just been released, remembers its last MAC
    /// instead.
    fn changed(&mut self, key: (SegmentIndex, IpAddr), before: Option<Mac>) -> Option<Mac> {
        match (before, self.holder(key)) {
            (Some(released), None) => {
                self.released.put(key, released);
                None
            }
            (None, None) => None,
            (None, Some(now)) => self.released.reuse(key, now).then_some(now),
            (Some(before), Some(now)) => (before != now).then_some(now),
        }
    }

    fn fdb_entry(&self, key: (SegmentIndex, Mac)) -> Option<IpAddr> {
        self.macs.get(&key)?.remote().map(|claim| claim.vtep)
    }

    fn neighbour(&self, key: (SegmentIndex, IpAddr)) -> Option<Mac> {
        self.listed(self.addresses.get(&key)?)
    }

    /// The MAC for an address's neighbour entry; `None` if the address needs no entry.
    fn listed(&self, holders: &Holders<Mac>) -> Option<Mac> {
        let listed = if self.includes_local { Some(holders.winner()) } else { holders.remote() };
        listed.map(|claim| claim.target)
    }

    /// The MAC of an address's owner, local or remote.
    pub(crate) fn holder(&self, key: (SegmentIndex, IpAddr)) -> Option<Mac> {
        self.addresses.get(&key).map(|holders| holders.winner().target)
    }

    /// The tunnel address of the host of an address's owner.
    pub(crate) fn host(&self, key: (SegmentIndex, IpAddr)) -> Option<IpAddr> {
        self.addresses.get(&key).map(|holders| holders.winner().vtep)
    }

    fn enter(&mut self, endpoint: EndpointId, origin: Origin, peer: &Peer) {
        Holders::enter(self.macs.entry((peer.segment, peer.mac)), peer.claim(endpoint, origin, ()));
        for ip in peer.addresses() {
            Holders::enter(
                self.addresses.entry((peer.segment, ip)),
                peer.claim(endpoint, origin, peer.mac),
            );
        }
    }

    fn withdraw(&mut self, endpoint: EndpointId, origin: Origin, peer: &Peer) {
        Holders::withdraw(self.macs.entry((peer.segment, peer.mac)), endpoint, origin);
        for ip in peer.addresses() {
            Holders::withdraw(self.addresses.entry((peer.segment, ip)), endpoint, origin);
        }
    }
}

/// The distinct FDB keys (MACs) and neighbour keys (addresses) that a change to one endpoint's
/// record can affect.
struct Touched {
    macs: [Option<(SegmentIndex, Mac)>; 2],
    addresses: [Option<(SegmentIndex, IpAddr)>; 4],
}

impl Touched {
    fn by(old: Option<Peer>, new: Option<Peer>) -> Self {
        let mac = |p: Peer| (p.segment, p.mac);
        let v4 = |p: Peer| p.v4.map(|ip| (p.segment, IpAddr::V4(ip)));
        let v6 = |p: Peer| p.v6.map(|ip| (p.segment, IpAddr::V6(ip)));
        let macs = once_each(old.map(mac), new.map(mac));
        let [a, b] = once_each(old.and_then(v4), new.and_then(v4));
        let [c, d] = once_each(old.and_then(v6), new.and_then(v6));
        Self { macs, addresses: [a, b, c, d] }
    }
}

fn once_each<T: PartialEq>(old: Option<T>, new: Option<T>) -> [Option<T>; 2] {
    if old == new { [None, new] } else { [old, new] }
}
