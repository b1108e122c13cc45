//! Real nodes in virtual time. As in WireGuard, a mesh pair's packets pass only if both ends have
//! the other's address and key, and the same pre-shared key.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weft_api::mesh::{Family, is_mesh_pair, mesh_address};
use weft_api::{Boot, ClusterId, NodeId};
use weft_networkdb::{Key, KeyRing, StreamId, StreamInput};
use weft_node::Observation;
use weft_node::mesh;
use weft_node::mesh::endpoints::Destination;
use weft_node::mesh::introduction::{self, Refusal, Request};
use weft_node::{Effect, Node, NodeConfig};
use weft_planner::wireguard::PublicKey;

const STEP: Duration = Duration::from_millis(50);
const WIREGUARD_PORT: u16 = 51820;

pub(crate) struct Host {
    pub(crate) node: Node,
    pub(crate) address: SocketAddr,
    /// The effects other than writes and packets.
    pub(crate) effects: Vec<Effect>,
    pub(crate) is_offline: bool,
    /// The source of the host's streams, if they bypass WireGuard.
    pub(crate) bypass: Option<SocketAddr>,
}

type End = (usize, StreamId);

pub(crate) struct Cluster {
    pub(crate) hosts: Vec<Host>,
    pub(crate) now: Instant,
    /// The pairs of hosts between which no packet passes.
    pub(crate) cuts: Vec<[usize; 2]>,
    streams: Vec<[End; 2]>,
    accepted: u64,
}

pub(crate) fn id(host: usize) -> NodeId {
    NodeId::from_bytes([u8::try_from(host + 1).unwrap(); 16])
}

pub(crate) fn destination(address: &str) -> Destination {
    Destination { address: SocketAddr::new(address.parse().unwrap(), 7950), name: None }
}

impl Cluster {
    /// Forms a cluster of direct nodes at 198.51.100.1 and the following addresses.
    #[expect(clippy::disallowed_methods, reason = "the start of virtual time has no other source")]
    pub(crate) fn of(direct: u8) -> Self {
        let (hosts, cuts, streams) = Default::default();
        let mut cluster = Self { hosts, now: Instant::now(), cuts, streams, accepted: 0 };
        for last in 1..=direct {
            let host = cluster.add(IpAddr::from([198, 51, 100, last]));
            if host > 0 {
                cluster.join(host);
            }
            cluster.run_for(2);
            cluster.publish(host);
        }
        cluster.run_for(2);
        cluster
    }

    /// Starts a mesh node that has the cluster's first key, and no peer.
    pub(crate) fn add_mesh_node(&mut self) -> usize {
        self.add(mesh_address(id(self.hosts.len()), Family::V4))
    }

    /// Adds a mesh node as `weft join` does.
    pub(crate) fn join_mesh_node(&mut self) -> usize {
        let host = self.add_mesh_node();
        self.join(host);
        self.introduce(host, 0).unwrap();
        self.run_for(1);
        self.publish(host);
        self.run_for(10);
        host
    }

    fn add(&mut self, ip: IpAddr) -> usize {
        let (host, address) = (self.hosts.len(), SocketAddr::new(ip, 7950));
        let config = NodeConfig {
            cluster: ClusterId::from_bytes([1; 16]),
            node: id(host),
            boot: Boot { counter: 1, nonce: 5 },
            name: format!("h{host}"),
            advertise: address,
            keys: KeyRing::new(1, Key::from_bytes([3; 32])),
            seed: key(host),
            rest: Duration::ZERO,
        };
        let mut node = Node::new(config, Vec::new(), self.now).unwrap();
        let settings =
            mesh::Settings { key: key(host), port: WIREGUARD_PORT, ..Default::default() };
        node.configure_mesh(settings);
        let effects = Vec::new();
        self.hosts.push(Host { node, address, effects, is_offline: false, bypass: None });
        host
    }

    pub(crate) fn join(&mut self, host: usize) {
        let (seed, now) = (self.hosts[0].address, self.now);
        self.hosts[host].node.with_db(now, |db| db.join(&[seed], now));
    }

    fn publish(&mut self, host: usize) {
        let node = &mut self.hosts[host].node;
        node.publish_tunnel(4789, (key(host), WIREGUARD_PORT), self.now).unwrap();
    }

    pub(crate) fn request(&self, from: usize, to: usize) -> Request {
        let dialled = Destination { address: self.hosts[to].address, name: None };
        let node = &self.hosts[from].node;
        node.introduction(dialled, node.db().key_ring().primary().1.fingerprint()).unwrap()
    }

    /// Runs an introduction on a stream with the first of the sender's keys that the receiver has.
    pub(crate) fn introduce(&mut self, from: usize, to: usize) -> Result<(), Refusal> {
        self.exchange(from, to, &self.request(from, to)).expect("the receiver accepts the key")
    }

    /// Returns `None` if the receiver has none of the sender's keys.
    pub(crate) fn exchange(
        &mut self,
        from: usize,
        to: usize,
        request: &Request,
    ) -> Option<Result<(), Refusal>> {
        let [own, other] = [from, to].map(|host| self.hosts[host].node.db().key_ring());
        let key = own.iter().find(|(_, key)| other.contains(key))?.1.fingerprint();
        let received = introduction::decode(&introduction::encode(request)).unwrap();
        let reply = self.hosts[to].node.handle_introduction(&received, key, self.now)?;
        let reply: introduction::Reply =
            introduction::decode(&introduction::encode(&reply)).unwrap();
        let sender = &mut self.hosts[from].node;
        let result = sender.handle_introduction_reply(request, &reply, key, self.now);
        Some(
            result.map(|()| {
                sender.observe(Observation::TunnelReady(reply.responder.clone()), self.now)
            }),
        )
    }

    pub(crate) fn has_tunnel(&self, one: usize, other: usize) -> bool {
        let preshared = |host: usize, peer: usize| {
            let mut all = self.hosts[host].node.encrypted_peers();
            let found = all.remove(&PublicKey::from_bytes(key(peer)));
            found.filter(|it| it.vtep == self.hosts[peer].address.ip()).map(|it| it.preshared)
        };
        preshared(one, other).is_some_and(|key| preshared(other, one) == Some(key))
    }

    pub(crate) fn has_key(&self, host: usize, key: &Key) -> bool {
        self.hosts[host].node.db().key_ring().contains(key)
    }

    fn route(&self, from: usize, to: SocketAddr) -> Option<usize> {
        let peer = self.hosts.iter().position(|host| host.address == to)?;
        let is_cut = self.hosts[from].is_offline
            || self.hosts[peer].is_offline
            || self.cuts.iter().any(|cut| cut.contains(&from) && cut.contains(&peer));
        let bypasses = self.hosts[from].bypass.is_some();
        let is_direct = !is_mesh_pair(self.hosts[from].address.ip(), to.ip());
        (!is_cut && (is_direct || bypasses || self.has_tunnel(from, peer))).then_some(peer)
    }

    pub(crate) fn run_for(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.deliver();
            self.now += STEP;
            for Host { node, .. } in &mut self.hosts {
                if node.poll_timeout().is_some_and(|due| due <= self.now) {
                    node.handle_timeout(self.now);
                }
            }
        }
        self.deliver();
    }

    fn deliver(&mut self) {
        loop {
            let mut effects = VecDeque::new();
            for (host, Host { node, .. }) in self.hosts.iter_mut().enumerate() {
                effects.extend(std::iter::from_fn(|| node.poll_effect()).map(|it| (host, it)));
            }
            if effects.is_empty() {
                return;
            }
            effects.into_iter().for_each(|(host, effect)| self.apply(host, effect));
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the other effects are only recorded")]
    fn apply(&mut self, host: usize, effect: Effect) {
        let (from, now) = (self.hosts[host].address, self.now);
        match effect {
            Effect::Persist(_) => {}
            Effect::Datagram { to, bytes } => {
                if let Some(peer) = self.route(host, to) {
                    self.hosts[peer].node.handle_datagram(from, &bytes, now);
                }
            }
            Effect::OpenStream { stream, to } => {
                let Some(peer) = self.route(host, to) else {
                    let reason = "no answer".to_owned();
                    return self.input(host, StreamInput::Failed { stream, reason });
                };
                self.accepted += 1;
                let from = self.hosts[host].bypass.unwrap_or(from);
                let accepted = StreamId::accepted(self.accepted);
                self.streams.push([(host, stream), (peer, accepted)]);
                self.input(peer, StreamInput::Accepted { stream: accepted, from });
                self.input(host, StreamInput::Connected { stream });
            }
            Effect::StreamFrame { stream, bytes } => {
                if let Some((peer, stream)) = self.other_end((host, stream)) {
                    self.input(peer, StreamInput::Frame { stream, bytes });
                }
            }
            Effect::CloseStream { stream } => {
                if let Some((peer, stream)) = self.other_end((host, stream)) {
                    self.input(peer, StreamInput::Closed { stream });
                }
                self.streams.retain(|ends| !ends.contains(&(host, stream)));
            }
            other => self.hosts[host].effects.push(other),
        }
    }

    fn other_end(&self, own: End) -> Option<End> {
        let ends = self.streams.iter().find(|ends| ends.contains(&own))?;
        let other = if ends[0] == own { ends[1] } else { ends[0] };
        self.route(own.0, self.hosts[other.0].address).map(|_| other)
    }

    fn input(&mut self, host: usize, input: StreamInput) {
        self.hosts[host].node.handle_stream(input, self.now);
    }
}

fn key(host: usize) -> [u8; 32] {
    [u8::try_from(host + 1).unwrap(); 32]
}
