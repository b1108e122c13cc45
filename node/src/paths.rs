//! Probes the WireGuard path to each peer, and measures its MTU (ADR 105). For a mesh pair it also
//! selects the path: direct, or through a relay (ADR 102).
//!
//! The kernel holds the result, as endpoints and routes. This state machine compares it with each
//! [`Observation`], so an agent restart or a failed [`Change`] needs no special handling. Its
//! [statuses](PathStatus) are one input of the [table of peers](crate::peers).
//!
//! After each input, call [`Paths::handle_timeout`], and execute the outputs in order.

mod direct_pair;
mod mtu;
mod pair;
mod path;
mod relays;
mod search;
#[cfg(test)]
mod tests;
mod topology;

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weft_api::NodeId;
use weft_collections::{SortedMap, SortedSet};
use weft_planner::mesh::{Change, Observation};
use weft_planner::wireguard::PublicKey;

use crate::mesh::MeshPeer;
pub use crate::mesh::endpoints::RelayOffer;
pub use crate::peers::path_status::{Obstacle, PathStatus, Selected};
use crate::reachability::{FAST_TUNNELS_MAX, INTERVAL, REPLY_AGE_MAX};
pub use crate::records::Announcement;
use direct_pair::DirectPair;
use pair::{Context, IDLE_INTERVAL, Pair};
use relays::{Reach, Relays};
use search::Sightings;
pub use topology::Topology;

/// The least interval at which the caller passes an [`Observation`]. WireGuard has no
/// notifications.
pub const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);
/// All direct pairs share one probe per second, but each has one in this time. That keeps their
/// sessions, so a container never waits for a handshake.
const DIRECT_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// The most probes that direct pairs send at once, and the pause after them. A longer burst could
/// overflow a queue, and so lower a measured MTU.
const BURST_MAX: usize = 32;
const BURST_PAUSE: Duration = Duration::from_millis(10);
/// The size of a regular probe, in bytes: the IPv4 and ICMP headers, and the time of sending.
pub const PROBE_BYTES_MIN: u32 = 20 + 8 + 8;
/// How often a relay reports a node's new endpoint to it, because a message can be lost.
const REPORTS: u32 = 3;

/// A message between the agents. Senders repeat what matters, so none is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// Asks a relay for the endpoints of a node and of the sender.
    Locate {
        /// The node.
        node: NodeId,
    },
    /// A relay's report of the endpoint from which a node's packets arrive.
    Located {
        /// The node, which may be the receiver.
        node: NodeId,
        /// Its address and port after all NATs.
        endpoint: SocketAddr,
    },
    /// The sender is trying the receiver's candidates, which works only if the receiver does the
    /// same.
    Search,
    /// The sender has left a path, so the receiver should probe its own.
    Verify,
}

/// An action for the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    /// Changes the kernel.
    Change {
        /// The peer.
        peer: NodeId,
        /// Its WireGuard key.
        key: PublicKey,
        /// The change.
        change: Change,
    },
    /// Pings a peer inside WireGuard, with fragmentation forbidden.
    Probe {
        /// The peer's path address or tunnel address.
        to: IpAddr,
        /// The size of the IP packet, in bytes.
        size: u32,
    },
    /// Sends a message to another agent.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: Message,
    },
}

/// The paths from one node to its peers.
#[derive(Debug)]
pub struct Paths {
    own: MeshPeer,
    is_relay: bool,
    relays: Relays,
    pairs: SortedMap<NodeId, Pair>,
    direct_pairs: SortedMap<NodeId, DirectPair>,
    /// The direct pairs send nothing before this time.
    paused_until: Instant,
    /// The peer of each probed address.
    owners: SortedMap<IpAddr, NodeId>,
    /// The MTU of `wg0` in the last observation.
    device_mtu: u32,
    /// The endpoints at which the relays see this node.
    sightings: Sightings,
    /// On a relay, the number of outstanding reports to each peer whose endpoint has changed.
    reports: SortedMap<NodeId, u32>,
    outputs: Vec<Output>,
}

impl Paths {
    /// Creates the state. It has no outputs until the first observation.
    pub fn new(topology: Topology, now: Instant) -> Self {
        let mut paths = Self {
            own: topology.own.clone(),
            is_relay: false,
            relays: Relays::default(),
            pairs: SortedMap::new(),
            direct_pairs: SortedMap::new(),
            paused_until: now,
            owners: SortedMap::new(),
            device_mtu: 0,
            sightings: Sightings::new(),
            reports: SortedMap::new(),
            outputs: Vec::new(),
        };
        paths.set_topology(topology, now);
        paths
    }

    /// Follows a change of the members or their records.
    pub fn set_topology(&mut self, topology: Topology, now: Instant) {
        self.is_relay = topology.layout().is_relay;
        let mut known = std::mem::take(&mut self.pairs);
        let has_moved = self.own.candidates != topology.own.candidates;
        (self.own, self.relays) = (topology.own, topology.relays);
        self.owners.clear();
        for plan in topology.pairs {
            let node = plan.peer.node;
            let mut pair = known.remove(&node).unwrap_or_else(|| Pair::new(plan.clone(), now));
            pair.set_plan(plan, now);
            if has_moved {
                pair.restart_search(now);
            }
            self.owners.extend(pair.addresses().map(|address| (address, node)));
            self.pairs.insert(node, pair);
        }
        self.sightings.retain(|relay, _| self.pairs.contains_key(relay));
        let mut known = std::mem::take(&mut self.direct_pairs);
        for peer in topology.direct_peers {
            let node = peer.node;
            self.owners.insert(peer.address, node);
            let pair = match known.remove(&node) {
                Some(pair) => pair.with_peer(&self.own, peer, now),
                None => DirectPair::new(&self.own, peer, now),
            };
            self.direct_pairs.insert(node, pair);
        }
    }

    /// Returns this node's tunnel address.
    pub const fn own_address(&self) -> IpAddr {
        self.own.address
    }

    /// Returns the time until the next [`Observation`] is needed.
    pub fn observe_interval(&self) -> Duration {
        let is_unobserved = self.direct_pairs.values().any(DirectPair::is_unobserved);
        if self.pairs.is_empty() && !is_unobserved { IDLE_INTERVAL } else { OBSERVE_INTERVAL }
    }

    /// Handles a change of this host's addresses or routes.
    pub fn handle_host_change(&mut self) {
        self.pairs.values_mut().for_each(Pair::on_host_change);
    }

    /// Returns a direct pair's status if large packets have passed since `since`. Otherwise it
    /// starts a test, unless one has started since then.
    pub fn test(&mut self, peer: NodeId, since: Instant, now: Instant) -> Option<PathStatus> {
        let pair = self.direct_pairs.get_mut(&peer)?;
        pair.test(since, now).then(|| pair.status(now))
    }

    /// Sets the peers whose backends this host uses. Their paths are probed more often.
    pub fn set_used(&mut self, used: &SortedSet<NodeId>) {
        self.pairs.iter_mut().for_each(|(node, pair)| pair.is_used = used.contains(node));
    }

    /// Handles the kernel's state, which must have been read after the last change was applied.
    pub fn handle_observation(&mut self, observation: &Observation, now: Instant) {
        let has_new_mtu =
            std::mem::replace(&mut self.device_mtu, observation.mtu) != observation.mtu;
        for pair in self.direct_pairs.values_mut() {
            pair.on_observation(observation.peers.get(&pair.key()).copied(), observation.mtu, now);
            if has_new_mtu {
                pair.verify(now);
            }
        }
        for (node, pair) in &mut self.pairs {
            let before = pair.last_endpoint();
            pair.on_observation(observation.peers.get(&pair.key()).copied(), now);
            if self.is_relay && before.is_some() && before != pair.last_endpoint() {
                self.reports.insert(*node, REPORTS);
            }
        }
        for (node, left) in std::mem::take(&mut self.reports) {
            self.report(node, node);
            self.reports.extend((left > 1).then_some((node, left - 1)));
        }
    }

    /// Handles the reply to a probe of `size` bytes that was sent `age` ago.
    pub fn handle_reply(&mut self, from: IpAddr, size: u32, age: Duration, now: Instant) {
        let Some(node) = self.owners.get(&from).filter(|_| age <= REPLY_AGE_MAX) else { return };
        if let Some(pair) = self.pairs.get_mut(node) {
            pair.on_reply(from, size, age, now);
        } else if let Some(pair) = self.direct_pairs.get_mut(node) {
            pair.on_reply(size, age, now);
        }
    }

    /// Handles another agent's message.
    pub fn handle_message(&mut self, from: NodeId, message: Message, now: Instant) {
        match message {
            Message::Locate { node } => {
                [node, from].into_iter().for_each(|it| self.report(from, it))
            }
            Message::Located { node, endpoint } if node == self.own.node => {
                if self.pairs.contains_key(&from)
                    && self.sightings.insert(from, endpoint).is_none_or(|it| it != endpoint)
                {
                    self.pairs.values_mut().for_each(|pair| pair.restart_search(now));
                }
            }
            Message::Located { node, endpoint } => {
                self.pairs.get_mut(&node).into_iter().for_each(|it| it.on_sighting(from, endpoint));
            }
            Message::Search => {
                self.pairs.get_mut(&from).into_iter().for_each(|pair| pair.join_search(now));
            }
            Message::Verify => self.pairs.get_mut(&from).into_iter().for_each(Pair::verify),
        }
    }

    /// Updates the selection, and returns what to do. Pass all received replies first.
    #[must_use]
    pub fn handle_timeout(&mut self, now: Instant) -> Vec<Output> {
        let busy = self.pairs.values().filter(|pair| pair.is_busy(now)).count();
        let factor = u32::try_from(busy.div_ceil(FAST_TUNNELS_MAX)).unwrap_or(u32::MAX);
        let (own, device_mtu) = (&self.own, self.device_mtu);
        let context = Context { own, device_mtu, busy_interval: INTERVAL * factor };
        self.pairs.values_mut().for_each(|pair| pair.advance(context, &mut self.outputs, now));
        let shared = Duration::from_secs(self.direct_pairs.len() as u64);
        let interval = shared.clamp(IDLE_INTERVAL, DIRECT_INTERVAL_MAX);
        let burst_end = self.outputs.len() + BURST_MAX;
        for pair in self.direct_pairs.values_mut() {
            if self.outputs.len() >= burst_end {
                self.paused_until = now + BURST_PAUSE;
            }
            if now < self.paused_until {
                break;
            }
            pair.advance((device_mtu, interval), &mut self.outputs, now);
        }
        std::mem::take(&mut self.outputs)
    }

    /// Returns when to call [`Self::handle_timeout`] without another input.
    pub fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let direct = self.direct_pairs.values().filter_map(|pair| pair.due(now));
        let direct = direct.map(|due| due.max(self.paused_until));
        self.pairs.values().filter_map(|pair| pair.due(now)).chain(direct).min()
    }

    /// Returns the state of each pair.
    pub fn statuses(&self, now: Instant) -> SortedMap<NodeId, PathStatus> {
        let own = (&self.own, &self.sightings);
        let direct = self.direct_pairs.iter().map(|(node, pair)| (*node, pair.status(now)));
        self.pairs.iter().map(|(node, pair)| (*node, pair.status(own, now))).chain(direct).collect()
    }

    /// Returns what this node must publish, if that differs from the topology's record.
    pub fn announcement(&self, now: Instant) -> Option<Announcement> {
        let reach = |id| self.pairs.get(&id).map_or(Reach::Lost, |pair| pair.reach(now));
        let mtu = (self.device_mtu > 0).then_some(self.device_mtu).or(self.own.announced.mtu);
        let wanted = Announcement { mtu, relays: self.relays.next_extra(&self.own, reach) };
        (wanted != self.own.announced).then_some(wanted)
    }

    /// Sends `to` the endpoint of `node`, if it is known.
    fn report(&mut self, to: NodeId, node: NodeId) {
        if let Some(endpoint) = self.pairs.get(&node).and_then(Pair::last_endpoint) {
            self.outputs.push(Output::Send { to, message: Message::Located { node, endpoint } });
        }
    }
}
