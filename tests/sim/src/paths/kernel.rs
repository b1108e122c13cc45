//! A host's two WireGuard devices and routes: handshakes, roaming, allowed IPs and forwarding.

use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use weft_node::paths::Message;
use weft_planner::mesh::{
    Change, Device, KEEPALIVE_S, Layout, Observation, ObservedPair, PeerRoute, UNMEASURED_MTU,
};
use weft_planner::mtu::WIREGUARD_V4;
use weft_planner::wireguard::PublicKey;

/// WireGuard sends at most one handshake in this time.
const REKEY_TIMEOUT: Duration = Duration::from_secs(5);
/// It starts a new handshake when its data has had no reply for this long.
const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
const QUEUED_MAX: usize = 128;

/// What the hosts' tunnel addresses exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Payload {
    Request,
    Response,
    Message(Message),
}

/// The contents of a packet between two path addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PathPacket {
    Ping(Instant),
    Pong(Instant),
    /// A packet of this host's relay device.
    Relayed(usize, Payload),
}

/// A packet of `wg0`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Packet {
    Initiation,
    Acceptance,
    Keepalive,
    Direct(Payload),
    Path { from: Ipv4Addr, to: Ipv4Addr, contents: PathPacket },
}

/// What a host's applications receive.
#[derive(Debug, Clone, Copy)]
pub(super) enum Delivery {
    Payload(usize, Payload),
    Pong { from: Ipv4Addr, size: u32, sent: Instant },
}

#[derive(Debug, Default)]
struct Peer {
    state: ObservedPair,
    has_session: bool,
    initiated: Option<Instant>,
    unanswered_since: Option<Instant>,
    last_sent: Option<Instant>,
    queue: VecDeque<(Packet, u32)>,
}

/// The relay device's session is assumed to exist.
#[derive(Debug, Default)]
pub(super) struct Kernel {
    own: usize,
    pub(super) layout: Layout,
    pub(super) distortion: Option<fn(&mut Observation)>,
    peers: BTreeMap<usize, Peer>,
    /// The packets to send, each with its size inside WireGuard.
    pub(super) outgoing: Vec<(SocketAddr, Packet, u32)>,
}

/// A host's key starts with its index.
fn host_of(key: &PublicKey) -> usize {
    usize::from(key.as_bytes()[0])
}

impl Kernel {
    pub(super) fn new(own: usize, layout: &Layout) -> Self {
        let peers = layout.pairs.iter().map(|(key, pair)| {
            let route = Some(PeerRoute { device: Device::Direct, mtu: UNMEASURED_MTU });
            let (endpoint, has_keepalive) = (pair.endpoint, pair.endpoint.is_some());
            let state = ObservedPair {
                endpoint,
                has_keepalive,
                route,
                can_be_relayed: true,
                ..ObservedPair::default()
            };
            (host_of(key), Peer { state, ..Peer::default() })
        });
        Self { own, layout: layout.clone(), peers: peers.collect(), ..Self::default() }
    }

    pub(super) fn observe(&self) -> Observation {
        let keys = self.layout.pairs.keys();
        let peers = keys.map(|key| (*key, self.peers[&host_of(key)].state));
        let mut observation = Observation { mtu: 1440, peers: peers.collect() };
        self.distortion.iter().for_each(|change| change(&mut observation));
        observation
    }

    pub(super) fn route(&self, to: usize) -> Option<PeerRoute> {
        self.peers.get(&to)?.state.route
    }

    pub(super) fn change(&mut self, key: &PublicKey, change: Change) {
        let state = &mut self.peers.get_mut(&host_of(key)).expect("a mesh pair").state;
        if !matches!(change, Change::Endpoint { observed, .. } if observed != state.endpoint) {
            state.apply(change);
        }
    }

    /// Sends the keepalives that are due.
    pub(super) fn tick(&mut self, now: Instant) {
        let interval = Duration::from_secs(KEEPALIVE_S.into());
        let is_due = |peer: &Peer| {
            peer.state.has_keepalive && peer.last_sent.is_none_or(|last| now >= last + interval)
        };
        let due = self.peers.iter().filter(|(_, peer)| is_due(peer)).map(|(host, _)| *host);
        for host in due.collect::<Vec<_>>() {
            self.encrypt(host, Packet::Keepalive, 0, now);
        }
    }

    /// Sends to a host's tunnel address. A packet above the route's MTU is dropped.
    pub(super) fn send(&mut self, to: usize, payload: Payload, size: u32, now: Instant) {
        let Some(Peer { state, .. }) = self.peers.get_mut(&to) else { return };
        match (state.route.filter(|route| size <= route.mtu).map(|it| it.device), state.relay) {
            (Some(Device::Direct), _) => self.encrypt(to, Packet::Direct(payload), size, now),
            (Some(Device::Relayed), Some(relay)) => {
                state.sent_bytes += u64::from(size);
                let contents = PathPacket::Relayed(self.own, payload);
                self.send_on_path(relay, contents, size + WIREGUARD_V4, now);
            }
            (Some(Device::Relayed), None) | (None, _) => {}
        }
    }

    pub(super) fn send_on_path(
        &mut self,
        to: Ipv4Addr,
        contents: PathPacket,
        size: u32,
        now: Instant,
    ) {
        let Some(&from) = self.layout.sources.get(&to) else { return };
        self.forward(to, Packet::Path { from, to, contents }, size, now);
    }

    pub(super) fn receive(
        &mut self,
        (sender, source): (usize, SocketAddr),
        (packet, size): (Packet, u32),
        now: Instant,
    ) -> Option<Delivery> {
        let peer = self.peers.get_mut(&sender)?;
        let is_handshake = matches!(packet, Packet::Initiation | Packet::Acceptance);
        if !is_handshake && !peer.has_session {
            return None;
        }
        (peer.state.endpoint, peer.unanswered_since, peer.has_session) = (Some(source), None, true);
        peer.state.direct_received_bytes += u64::from(size) + 32;
        if packet == Packet::Initiation {
            self.outgoing.push((source, Packet::Acceptance, 60));
        }
        self.outgoing.extend(peer.queue.drain(..).map(|(packet, size)| (source, packet, size)));
        let (from, to, contents) = match packet {
            Packet::Initiation | Packet::Acceptance | Packet::Keepalive => return None,
            Packet::Direct(payload) => return Some(Delivery::Payload(sender, payload)),
            Packet::Path { from, to, contents } => (from, to, contents),
        };
        self.owner(from).filter(|owner| *owner == sender)?;
        if self.layout.sources.get(&from) != Some(&to) {
            if self.layout.is_relay {
                self.forward(to, packet, size, now);
            }
            return None;
        }
        match contents {
            PathPacket::Ping(sent) => {
                self.send_on_path(from, PathPacket::Pong(sent), size, now);
                None
            }
            PathPacket::Pong(sent) => Some(Delivery::Pong { from, size, sent }),
            PathPacket::Relayed(origin, payload) => {
                self.peers.get_mut(&origin)?.state.relay = Some(from);
                Some(Delivery::Payload(origin, payload))
            }
        }
    }

    fn owner(&self, address: Ipv4Addr) -> Option<usize> {
        let mut all = self.layout.allowed.iter();
        all.find(|(_, allowed)| allowed.contains(&address)).map(|(key, _)| host_of(key))
    }

    fn forward(&mut self, to: Ipv4Addr, packet: Packet, size: u32, now: Instant) {
        if let Some(next_hop) = self.owner(to) {
            self.encrypt(next_hop, packet, size, now);
        }
    }

    fn encrypt(&mut self, to: usize, packet: Packet, size: u32, now: Instant) {
        let Some(peer) = self.peers.get_mut(&to) else { return };
        let Some(endpoint) = peer.state.endpoint else { return };
        peer.last_sent = Some(now);
        let is_stale = peer.unanswered_since.is_some_and(|since| now >= since + SESSION_TIMEOUT);
        if (is_stale || !peer.has_session)
            && peer.initiated.is_none_or(|last| now >= last + REKEY_TIMEOUT)
        {
            peer.initiated = Some(now);
            self.outgoing.push((endpoint, Packet::Initiation, 116));
        }
        if peer.has_session {
            peer.unanswered_since.get_or_insert(now);
            peer.state.sent_bytes += u64::from(size.next_multiple_of(16)) + 32;
            self.outgoing.push((endpoint, packet, size));
        } else if peer.queue.len() < QUEUED_MAX {
            peer.queue.push_back((packet, size));
        }
    }
}
