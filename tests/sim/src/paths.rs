//! Runs path selection on hosts behind NAT, over a model of WireGuard. The membership is fixed,
//! and all hosts see a changed record at once.

mod internet;
mod kernel;

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weft_api::NodeId;
use weft_node::mesh::{Candidate, CandidateKind, MeshPeer};
use weft_node::paths::{
    Announcement, OBSERVE_INTERVAL, Output, PathStatus, Paths, RelayOffer, Topology,
};
use weft_planner::mesh::Observation;
use weft_planner::mtu::WIREGUARD_V4;

pub use internet::{Internet, Site};
use kernel::{Delivery, Kernel, Packet, PathPacket, Payload};

/// The delay of every link.
const LATENCY: Duration = Duration::from_millis(15);
/// The interval between the requests of a [`Flow`].
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
struct Host {
    topology: Topology,
    kernel: Kernel,
    /// `None` while the agent is down.
    paths: Option<Paths>,
    observe_at: Instant,
    /// The next deadline, or the time of an input that is yet to be handled.
    wake_at: Instant,
}

#[derive(Debug)]
struct InFlight {
    arrives: Instant,
    sender: (usize, SocketAddr),
    receiver: usize,
    packet: (Packet, u32),
}

/// The result of sending requests from one host to another, which answers each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Flow {
    /// The number of requests without a response.
    pub lost: u32,
    /// The longest time without a response.
    pub longest_gap: Duration,
}

/// Hosts with their agents and kernels.
#[derive(Debug)]
pub struct Mesh {
    /// The network, with its faults.
    pub internet: Internet,
    /// The number of packets that each host has sent and that nobody has received.
    pub misdirected: BTreeMap<usize, u32>,
    /// The bytes that each host has sent, with all headers.
    pub sent_bytes: BTreeMap<usize, u64>,
    records: Vec<MeshPeer>,
    hosts: Vec<Host>,
    in_flight: VecDeque<InFlight>,
    /// The times of the current flow's responses.
    responses: Vec<Instant>,
    rng: ChaCha8Rng,
    now: Instant,
}

/// Returns a host's node id.
pub const fn node_id(host: usize) -> NodeId {
    NodeId::from_bytes([host as u8; 16])
}

fn describe(internet: &Internet, host: usize) -> MeshPeer {
    let (endpoint, is_public) = (internet.local(host), internet.is_public(host));
    let kind = if is_public { CandidateKind::Public } else { CandidateKind::Local };
    MeshPeer {
        node: node_id(host),
        address: if is_public { endpoint.ip() } else { IpAddr::from([0, 128, 0, host as u8]) },
        // A relay with a key of zeros would get the path addresses of the direct paths.
        key: std::array::from_fn(|index| if index == 0 { host as u8 } else { 1 }),
        port: internet::PORT,
        candidates: vec![Candidate { endpoint, kind }],
        relay_offer: RelayOffer { has_ipv4: is_public, ..RelayOffer::default() },
        contact: None,
        epoch: 0,
        announced: Announcement::default(),
        is_member: true,
    }
}

fn topology(records: &[MeshPeer], host: usize) -> Topology {
    let mut others = records.to_vec();
    Topology::new(others.remove(host), &others)
}

impl Mesh {
    /// Starts one host for each site. `seed` selects their timing and the lost packets.
    pub fn new(seed: u64, sites: &[Site]) -> Self {
        let (internet, now) = (Internet::new(sites), Instant::now());
        let records: Vec<_> = (0..sites.len()).map(|host| describe(&internet, host)).collect();
        let host = |host| {
            let topology = topology(&records, host);
            let kernel = Kernel::new(host, topology.layout());
            Host { topology, kernel, paths: None, observe_at: now, wake_at: now }
        };
        let (hosts, rng) = ((0..sites.len()).map(host).collect(), ChaCha8Rng::seed_from_u64(seed));
        let (misdirected, sent_bytes, in_flight, responses) = Default::default();
        let mut mesh = Self {
            internet,
            misdirected,
            sent_bytes,
            records,
            hosts,
            in_flight,
            responses,
            rng,
            now,
        };
        for host in 0..sites.len() {
            mesh.start_agent(host);
            let delay = mesh.rng.random_range(0..700);
            mesh.run(Duration::from_millis(delay));
        }
        mesh
    }

    /// Starts or restarts an agent, which finds the kernel as it was.
    pub fn start_agent(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        host.paths = Some(Paths::new(host.topology.clone(), self.now));
        (host.observe_at, host.wake_at) = (self.now, self.now);
    }

    /// Kills an agent.
    pub fn stop_agent(&mut self, host: usize) {
        self.hosts[host].paths = None;
    }

    /// Restarts a host, which loses its sessions, endpoints and routes.
    pub fn reboot(&mut self, host: usize) {
        self.hosts[host].kernel = Kernel::new(host, self.hosts[host].topology.layout());
        self.start_agent(host);
    }

    /// Changes what a host's agent reads from its kernel.
    pub fn distort(&mut self, host: usize, change: fn(&mut Observation)) {
        self.hosts[host].kernel.distortion = Some(change);
    }

    /// Drops all packets from and to a host.
    pub fn isolate(&mut self, host: usize) {
        let others = 0..self.hosts.len();
        self.internet.cuts.extend(others.flat_map(|other| [(host, other), (other, host)]));
    }

    /// Returns a running agent's view of a mesh pair.
    ///
    /// # Panics
    /// The agent is down, or the hosts are no mesh pair.
    pub fn status(&self, host: usize, peer: usize) -> PathStatus {
        let paths = self.hosts[host].paths.as_ref().expect("a running agent");
        paths.statuses(self.now).remove(&node_id(peer)).expect("a mesh pair")
    }

    /// Returns the MTU of a host's route to a peer.
    pub fn route_mtu(&self, host: usize, peer: usize) -> Option<u32> {
        self.hosts[host].kernel.route(peer).map(|route| route.mtu)
    }

    /// Sends requests of `size` bytes for `span`, and calls `event` after the first two seconds.
    pub fn flow(
        &mut self,
        (from, to): (usize, usize),
        (size, span): (u32, Duration),
        event: impl FnOnce(&mut Self),
    ) -> Flow {
        self.run(LATENCY * 10);
        self.responses.clear();
        let (start, mut event, mut sent) = (self.now, Some(event), 0);
        while self.now < start + span {
            if let Some(event) = event.take_if(|_| self.now >= start + Duration::from_secs(2)) {
                event(self);
            }
            self.hosts[from].kernel.send(to, Payload::Request, size, self.now);
            self.transmit(from);
            sent += 1;
            self.run(REQUEST_INTERVAL);
        }
        let end = self.now;
        self.run(LATENCY * 10);
        let times = [&[start][..], &self.responses, &[end]].concat();
        let gaps = times.windows(2).map(|pair| pair[1].saturating_duration_since(pair[0]));
        let lost = sent - self.responses.len().min(sent);
        Flow { lost: lost as u32, longest_gap: gaps.max().unwrap_or_default() }
    }

    /// Advances the time.
    pub fn run(&mut self, span: Duration) {
        let end = self.now + span;
        loop {
            let wakes = self.hosts.iter().map(|host| host.wake_at);
            let next = wakes.chain(self.in_flight.front().map(|it| it.arrives)).min();
            let Some(next) = next.filter(|next| *next <= end) else { break };
            self.now = self.now.max(next);
            while let Some(packet) = self.in_flight.pop_front_if(|it| it.arrives <= next) {
                self.deliver(packet);
            }
            for host in 0..self.hosts.len() {
                if self.hosts[host].wake_at <= self.now {
                    self.wake(host);
                }
            }
        }
        self.now = end;
    }

    fn publish(&mut self, index: usize) {
        let paths = self.hosts[index].paths.as_ref();
        let Some(announced) = paths.and_then(|it| it.announcement(self.now)) else { return };
        self.records[index].announced = announced;
        for (index, host) in self.hosts.iter_mut().enumerate() {
            host.topology = topology(&self.records, index);
            host.kernel.layout = host.topology.layout().clone();
            host.paths.iter_mut().for_each(|it| it.set_topology(host.topology.clone(), self.now));
            host.wake_at = self.now;
        }
    }

    fn wake(&mut self, index: usize) {
        if self.hosts[index].observe_at <= self.now {
            self.publish(index);
        }
        let (Host { kernel, paths, observe_at, wake_at, .. }, now) =
            (&mut self.hosts[index], self.now);
        if *observe_at <= now {
            *observe_at = now + OBSERVE_INTERVAL;
            kernel.tick(now);
            paths.iter_mut().for_each(|paths| paths.handle_observation(&kernel.observe(), now));
        }
        for output in paths.iter_mut().flat_map(|paths| paths.handle_timeout(now)) {
            match output {
                Output::Change { key, change, .. } => kernel.change(&key, change),
                Output::Probe { to: IpAddr::V4(to), size } => {
                    kernel.send_on_path(to, PathPacket::Ping(now), size, now)
                }
                Output::Probe { to, .. } => panic!("{to} is no path address"),
                Output::Send { to, message } => {
                    kernel.send(to.as_bytes()[0].into(), Payload::Message(message), 150, now);
                }
            }
        }
        let due = paths.as_ref().and_then(|paths| paths.poll_timeout(now));
        assert!(due.is_none_or(|due| due > now), "host {index} would never sleep");
        *wake_at = due.map_or(*observe_at, |due| due.min(*observe_at));
        self.transmit(index);
    }

    fn deliver(&mut self, InFlight { sender, receiver, packet, .. }: InFlight) {
        let (Host { kernel, paths, wake_at, .. }, now) = (&mut self.hosts[receiver], self.now);
        match (kernel.receive(sender, packet, now), paths) {
            (Some(Delivery::Payload(from, Payload::Request)), _) => {
                kernel.send(from, Payload::Response, 100, now);
            }
            (Some(Delivery::Payload(_, Payload::Response)), _) => self.responses.push(now),
            (Some(Delivery::Payload(from, Payload::Message(message))), Some(paths)) => {
                paths.handle_message(node_id(from), message, now);
                *wake_at = now;
            }
            (Some(Delivery::Pong { from, size, sent }), Some(paths)) => {
                paths.handle_reply(from.into(), size, now - sent, now);
                *wake_at = now;
            }
            (Some(_), None) | (None, _) => {}
        }
        self.transmit(receiver);
    }

    fn transmit(&mut self, host: usize) {
        for (to, packet, size) in std::mem::take(&mut self.hosts[host].kernel.outgoing) {
            let outer = size.next_multiple_of(16).min(1440) + WIREGUARD_V4;
            *self.sent_bytes.entry(host).or_default() += u64::from(outer);
            let Some((receiver, source)) = self.internet.route((host, to), outer, self.now) else {
                *self.misdirected.entry(host).or_default() += 1;
                continue;
            };
            if !self.rng.random_bool(self.internet.loss) {
                let (arrives, sender) = (self.now + LATENCY, (host, source));
                self.in_flight.push_back(InFlight {
                    arrives,
                    sender,
                    receiver,
                    packet: (packet, size),
                });
            }
        }
    }
}
