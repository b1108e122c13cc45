//! Selects the path of one mesh pair.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::SortedMap;
use weft_planner::mesh::{
    Change, Device, ObservedPair, PeerRoute, UNMEASURED_MTU, fit, path_mtu_max,
};
use weft_planner::wireguard::PublicKey;

use super::path::Path;
use super::relays::Reach;
use super::search::{self, ATTEMPT, Candidates, Initiator, Search, Sightings};
use super::topology::PairPlan;
use super::{Message, Obstacle, Output, PathStatus, Selected};
use crate::mesh::MeshPeer;
use crate::reachability::INTERVAL;

/// The interval between the probes of an idle pair's path.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// The same for the relays that are not in use.
const STANDBY_INTERVAL: Duration = Duration::from_secs(30);
/// The same for a silent path that is needed. It grows to [`IDLE_INTERVAL`] during a long outage.
pub(super) const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// A pair that sends more bytes per second carries more than probes and gossip.
const BUSY_RATE_MIN: u128 = 1500;
/// Between two observations, TCP's first window has more bytes, and checks of the MTU have fewer.
pub(super) const TRANSFER_BYTES_MIN: u64 = 8 << 10;
/// For how long a busy pair is probed like one with backends.
const BUSY_FOR: Duration = Duration::from_secs(10);
/// The time without any path after which a peer is [`Selected::Unreachable`]. It allows for a
/// repeated handshake.
pub(super) const UNREACHABLE_AFTER: Duration = Duration::from_secs(8);
/// A relay that works is replaced only by one that saves a third of the round trip, and this much.
const GAIN_MIN: Duration = Duration::from_millis(10);

/// What a pair needs to know about this node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Context<'a> {
    pub(super) own: &'a MeshPeer,
    /// The MTU of `wg0`.
    pub(super) device_mtu: u32,
    /// The interval between the probes of a busy pair's path.
    pub(super) busy_interval: Duration,
}

#[derive(Debug)]
pub(super) struct Pair {
    peer: MeshPeer,
    direct: Path,
    relays: SortedMap<NodeId, Path>,
    /// `None` while no path answers.
    device: Option<Device>,
    /// The relay that is in use, or is ready to be.
    relay: Option<NodeId>,
    /// The last time at which a path answered, or the pair's creation.
    connected_at: Instant,
    /// The same for the direct path.
    direct_at: Instant,
    /// The last observation with the later changes, and its time.
    kernel: Option<(ObservedPair, Instant)>,
    /// `None` while the direct path answers.
    search: Option<Search>,
    /// The endpoint to set at once, at which an introduction has reached the peer.
    new_contact: Option<SocketAddr>,
    /// WireGuard may still send from an address that this host has lost.
    has_stale_source: bool,
    /// The endpoint at which the peer has last answered.
    last_endpoint: Option<SocketAddr>,
    sightings: Sightings,
    /// The earliest time of the search's next messages.
    ask_at: Instant,
    /// The last observation has shown [`BUSY_RATE_MIN`]. One alone may be due to MTU probes.
    was_sending: bool,
    busy_until: Instant,
    /// A paused search probes until then, because the peer's packets have arrived.
    listen_until: Instant,
    /// The peer has a backend that this host uses.
    pub(super) is_used: bool,
}

impl Pair {
    pub(super) fn new(plan: PairPlan, now: Instant) -> Self {
        let mut pair = Self {
            peer: plan.peer.clone(),
            direct: Path::new(plan.direct.into(), now),
            relays: SortedMap::new(),
            device: None,
            relay: None,
            connected_at: now,
            direct_at: now,
            kernel: None,
            search: None,
            new_contact: None,
            has_stale_source: false,
            last_endpoint: None,
            sightings: Sightings::new(),
            ask_at: now,
            was_sending: false,
            busy_until: now,
            listen_until: now,
            is_used: false,
        };
        pair.set_plan(plan, now);
        pair
    }

    pub(super) fn set_plan(&mut self, PairPlan { peer, direct, relays }: PairPlan, now: Instant) {
        if direct != self.direct.address {
            self.direct = Path::new(direct.into(), now);
        }
        self.relays.retain(|id, path| relays.get(id).is_some_and(|it| *it == path.address));
        self.sightings.retain(|id, _| relays.contains_key(id));
        for (id, address) in relays {
            self.relays.entry(id).or_insert_with(|| Path::new(address.into(), now));
        }
        let before = std::mem::replace(&mut self.peer, peer);
        if before.contact != self.peer.contact {
            self.new_contact = self.peer.contact;
        }
        if before.announced.mtu != self.peer.announced.mtu {
            self.paths_mut().for_each(|path| path.mtu.restart(now));
        }
        if (MeshPeer { announced: self.peer.announced.clone(), ..before }) != self.peer {
            self.restart_search(now);
            self.verify();
        }
    }

    pub(super) const fn key(&self) -> PublicKey {
        PublicKey::from_bytes(self.peer.key)
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.paths().map(|path| path.address)
    }

    pub(super) const fn last_endpoint(&self) -> Option<SocketAddr> {
        self.last_endpoint
    }

    pub(super) fn is_busy(&self, now: Instant) -> bool {
        self.is_used || now < self.busy_until
    }

    pub(super) fn reach(&self, now: Instant) -> Reach {
        if self.direct.is_up(now) {
            Reach::Works
        } else if now < self.direct_at + UNREACHABLE_AFTER {
            Reach::Uncertain
        } else {
            Reach::Lost
        }
    }

    pub(super) fn on_reply(&mut self, from: IpAddr, size: u32, age: Duration, now: Instant) {
        if let Some(path) = self.paths_mut().find(|path| path.address == from) {
            path.on_reply(size, age, now);
        }
    }

    /// `None` if the device lacks the peer.
    pub(super) fn on_observation(&mut self, observed: Option<ObservedPair>, now: Instant) {
        let before = std::mem::replace(&mut self.kernel, observed.map(|it| (it, now)));
        let Some(observed) = observed else {
            self.paths_mut().for_each(|path| *path = Path::new(path.address, now));
            (self.device, self.search) = (None, None);
            return;
        };
        if self.direct.health.answers() {
            self.last_endpoint = observed.endpoint;
        }
        // The relay device roams to the relay that the peer uses. Follow it if that relay works.
        let mut relays = self.relays.iter();
        if let Some((id, path)) =
            relays.find(|(_, path)| Some(path.address) == observed.relay.map(IpAddr::V4))
            && path.is_up(now)
            && !path.health.has_missed()
        {
            self.relay = Some(*id);
        }
        let Some((before, then)) = before else { return };
        let sent = u128::from(observed.sent_bytes.saturating_sub(before.sent_bytes));
        let elapsed = now.saturating_duration_since(then).max(SEARCH_INTERVAL);
        let is_sending = sent * 1000 >= BUSY_RATE_MIN * elapsed.as_millis();
        if std::mem::replace(&mut self.was_sending, is_sending) && is_sending {
            self.busy_until = now + BUSY_FOR;
        }
        if sent >= u128::from(TRANSFER_BYTES_MIN) {
            self.paths_mut().for_each(|path| path.mtu.on_transfer());
        }
        if observed.direct_received_bytes > before.direct_received_bytes {
            self.listen_until = now + ATTEMPT;
        }
        if observed.endpoint != before.endpoint {
            self.direct.probe_now();
            self.direct.mtu.restart(now);
            self.search.iter_mut().filter(|it| !it.is_paused()).for_each(|it| it.hold(now));
        }
    }

    pub(super) fn on_sighting(&mut self, relay: NodeId, endpoint: SocketAddr) {
        if self.relays.contains_key(&relay) {
            // A silent relay's last report would hide a newer port at the same address.
            self.sightings
                .retain(|id, _| self.relays.get(id).is_some_and(|it| it.health.answers()));
            self.sightings.insert(relay, endpoint);
        }
    }

    /// The peer is searching for a direct path.
    pub(super) fn join_search(&mut self, now: Instant) {
        self.search.iter_mut().for_each(|search| search.resume(Initiator::Peer, now));
    }

    /// Starts over with short pauses, because an address has changed.
    pub(super) fn restart_search(&mut self, now: Instant) {
        if let Some(search) = &mut self.search {
            let current = self.kernel.and_then(|(kernel, _)| kernel.endpoint);
            *search = Search::new(current.filter(|_| !search.is_paused()), now);
            self.ask_at = now;
        }
    }

    /// Probes all paths at once.
    pub(super) fn verify(&mut self) {
        self.paths_mut().for_each(Path::probe_now);
    }

    /// This host's addresses or routes have changed. The peer learns of a new endpoint only from
    /// this node's packets.
    pub(super) fn on_host_change(&mut self) {
        self.has_stale_source = true;
        self.verify();
    }

    /// Updates the verdicts and the kernel, and emits the probes that are due.
    pub(super) fn advance(&mut self, context: Context<'_>, out: &mut Vec<Output>, now: Instant) {
        let Some((mut kernel, observed_at)) = self.kernel else { return };
        let selected = (self.device, self.relay);
        self.paths_mut().for_each(|path| path.update(now));
        self.select(&kernel, now);
        let changes = self.search(context.own, &kernel, now).into_iter().chain(self.route(&kernel));
        for change in changes {
            kernel.apply(change);
            out.push(Output::Change { peer: self.peer.node, key: self.key(), change });
        }
        self.kernel = Some((kernel, observed_at));
        // The peer may probe this pair rarely, and must switch too.
        if selected.0.is_some()
            && self.device == Some(Device::Relayed)
            && selected != (self.device, self.relay)
        {
            out.push(Output::Send { to: self.peer.node, message: Message::Verify });
        }
        self.ask_relays(out, now);
        self.set_intervals(context.busy_interval, now);
        let (own, peer_mtu) = (context.own.address, self.peer.announced.mtu.unwrap_or(u32::MAX));
        let max = |endpoint| fit(path_mtu_max(own, context.device_mtu, endpoint), peer_mtu);
        self.direct.probe(max(kernel.endpoint), out, now);
        self.relays.values_mut().for_each(|path| path.probe(max(None), out, now));
    }

    /// Returns when to call [`Self::advance`], apart from after each reply and observation.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        self.kernel?;
        self.paths().filter_map(|it| it.due(now)).chain(self.search.as_ref().map(Search::due)).min()
    }

    pub(super) fn status(&self, own: (&MeshPeer, &Sightings), now: Instant) -> PathStatus {
        let kernel = self.kernel.map(|(kernel, _)| kernel).unwrap_or_default();
        let selected = match (self.device, self.relay) {
            (Some(Device::Direct), _) => Selected::Direct(kernel.endpoint),
            (Some(Device::Relayed), Some(relay)) => Selected::Relay(relay),
            _ if now >= self.connected_at + UNREACHABLE_AFTER => Selected::Unreachable,
            _ => Selected::Pending,
        };
        let candidates = self.search.as_ref().map(|_| self.candidates(own.0).all);
        let obstacle = match (&self.search, &candidates) {
            _ if self.device == Some(Device::Direct) => None,
            _ if self.direct.health.answers() => Some(Obstacle::Unstable),
            (Some(search), Some(all)) if search.has_failed() => Some(if all.is_empty() {
                Obstacle::NoCandidate
            } else if search::is_symmetric(own.1) {
                Obstacle::OwnNat
            } else if search::is_symmetric(&self.sightings) {
                Obstacle::PeerNat
            } else {
                Obstacle::NoReply
            }),
            _ => Some(Obstacle::Searching),
        };
        // An IPv6 route's MTU cannot follow the path below 1,280 bytes.
        let mtu = self.device.zip(kernel.route).map(|(device, route)| {
            let measured = self.selected_path().and_then(|path| path.mtu.get());
            measured.map_or(route.mtu, |mtu| device.room(mtu).min(route.mtu))
        });
        let answering = self.paths().filter(|path| path.health.answers()).count();
        PathStatus {
            is_mesh_pair: true,
            is_narrow: false,
            selected,
            mtu,
            obstacle,
            candidates: candidates.unwrap_or_default(),
            relays: self.relays.keys().copied().collect(),
            only_relay: match selected {
                Selected::Relay(relay) if answering <= 1 => Some(relay),
                Selected::Relay(_)
                | Selected::Direct(_)
                | Selected::Pending
                | Selected::Unreachable => None,
            },
        }
    }

    fn paths(&self) -> impl Iterator<Item = &Path> {
        [&self.direct].into_iter().chain(self.relays.values())
    }

    fn paths_mut(&mut self) -> impl Iterator<Item = &mut Path> {
        [&mut self.direct].into_iter().chain(self.relays.values_mut())
    }

    fn relay_path(&self) -> Option<&Path> {
        self.relays.get(&self.relay?)
    }

    fn selected_path(&self) -> Option<&Path> {
        if self.device? == Device::Direct { Some(&self.direct) } else { self.relay_path() }
    }

    fn candidates(&self, own: &MeshPeer) -> Candidates {
        Candidates::of((own, &self.peer), &self.sightings, self.last_endpoint)
    }

    fn select(&mut self, kernel: &ObservedPair, now: Instant) {
        self.relay = self.best_relay(now).filter(|_| kernel.can_be_relayed);
        let (direct, relay) = (&self.direct, self.relay_path());
        // A switch to an unmeasured path would lower the MTU, which loses a packet.
        let is_ready = direct.is_up(now) && direct.mtu.get().is_some();
        let is_needed = self.device != Some(Device::Relayed) || relay.is_none();
        self.device = if is_ready || direct.health.answers() && is_needed {
            Some(Device::Direct)
        } else {
            // After an agent restart, the route may rightly be direct.
            let may_answer = direct.is_new(now) && self.search.is_none();
            relay.filter(|_| !may_answer).map(|_| Device::Relayed)
        };
        if self.device.is_some() {
            self.connected_at = now;
        }
        if self.direct.health.answers() {
            self.direct_at = now;
        }
    }

    fn best_relay(&self, now: Instant) -> Option<NodeId> {
        let answering = self.relays.iter().filter(|(_, path)| path.health.answers());
        let rank = |path: &Path| (path.health.has_missed(), !path.is_up(now));
        let (id, best) = answering.min_by_key(|(_, it)| (rank(it), it.health.round_trip()))?;
        let Some(current) = self.relay_path().filter(|path| path.health.answers()) else {
            return Some(*id);
        };
        let round_trip = current.health.round_trip();
        let gain = round_trip.saturating_sub(best.health.round_trip());
        let is_better = rank(best) == (false, false)
            && best.mtu.get().is_some()
            && gain >= GAIN_MIN.max(round_trip / 3);
        if is_better { Some(*id) } else { self.relay }
    }

    /// Returns the changes of `wg0`. An endpoint that answers is never replaced.
    fn search(&mut self, own: &MeshPeer, kernel: &ObservedPair, now: Instant) -> Vec<Change> {
        let mut next = None;
        if self.direct.health.answers() {
            self.search = None;
            self.new_contact.take_if(|contact| kernel.endpoint == Some(*contact));
        } else if self.direct.health.is_silent() || kernel.endpoint.is_none() {
            next = self.new_contact.take();
            if next.is_some() || self.search.is_none() {
                self.search = Some(Search::new(next.or(kernel.endpoint), now));
            }
            if self.search.as_ref().is_some_and(|search| search.due() <= now) {
                let candidates = self.candidates(own);
                next = self.search.as_mut().and_then(|search| search.poll(&candidates, now));
            }
        }
        // Setting an endpoint makes WireGuard select the source address again.
        let same = kernel.endpoint.filter(|_| std::mem::take(&mut self.has_stale_source));
        let endpoint = next.filter(|next| Some(*next) != kernel.endpoint).or(same);
        if endpoint.is_some() {
            self.direct.probe_now();
        }
        // Without an endpoint, a keepalive would only delay WireGuard's first handshake.
        let keeps_alive = next.or(kernel.endpoint).is_some() && !self.is_paused();
        let endpoint = endpoint.map(|to| Change::Endpoint { observed: kernel.endpoint, to });
        let keepalive = (keeps_alive != kernel.has_keepalive).then_some(keeps_alive);
        endpoint.into_iter().chain(keepalive.map(Change::Keepalive)).collect()
    }

    fn is_paused(&self) -> bool {
        self.search.as_ref().is_some_and(Search::is_paused)
    }

    /// Returns the changes of the relay device and the route. Both stay while no path answers.
    fn route(&self, kernel: &ObservedPair) -> Vec<Change> {
        let relay = self.relay_path().and_then(|path| match path.address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        });
        let relay = relay.filter(|address| kernel.relay != Some(*address));
        let route = self.device.zip(self.selected_path()).and_then(|(device, path)| {
            let is_set = kernel.route.is_some_and(|route| route.device == device);
            let mtu = path.mtu.get().or((!is_set).then_some(UNMEASURED_MTU))?;
            Some(PeerRoute::new(self.peer.address, device, mtu))
        });
        let route = route.filter(|route| kernel.route != Some(*route));
        relay.map(Change::Relay).into_iter().chain(route.map(Change::Route)).collect()
    }

    /// Asks the relays for the peer's endpoint, and the peer to search too.
    fn ask_relays(&mut self, out: &mut Vec<Output>, now: Instant) {
        let Some(search) = self.search.as_ref().filter(|search| !search.is_paused()) else {
            return;
        };
        if now < self.ask_at || self.device != Some(Device::Relayed) {
            return;
        }
        self.ask_at = now + ATTEMPT;
        let node = self.peer.node;
        for (relay, _) in self.relays.iter().filter(|(_, path)| path.health.answers()) {
            out.push(Output::Send { to: *relay, message: Message::Locate { node } });
        }
        if search.invites_peer() {
            out.push(Output::Send { to: node, message: Message::Search });
        }
    }

    fn set_intervals(&mut self, busy_interval: Duration, now: Instant) {
        let in_use = if self.is_busy(now) { busy_interval } else { IDLE_INTERVAL };
        let selected = self.selected_path().map(|path| (path.address, path.health.has_missed()));
        let outage = now.saturating_duration_since(self.connected_at);
        let searching = (outage / 30).clamp(SEARCH_INTERVAL, IDLE_INTERVAL);
        let has_endpoint = self.kernel.is_some_and(|(kernel, _)| kernel.endpoint.is_some());
        let rests = self.is_paused() && selected.is_some() && now >= self.listen_until;
        let direct = self.direct.address;
        for path in self.paths_mut() {
            let is_recovering = path.health.answers() && !path.is_up(now);
            path.mtu.is_in_use = selected.is_some_and(|(address, _)| address == path.address);
            path.interval = match selected {
                Some((address, _)) if address == path.address => Some(in_use),
                _ if is_recovering => Some(INTERVAL),
                _ if path.address == direct => (has_endpoint && !rests).then_some(searching),
                // The alternatives must have answered by the time that the selected path fails.
                Some((_, true)) => Some(INTERVAL),
                Some((_, false)) => Some(STANDBY_INTERVAL),
                None => Some(searching),
            };
        }
    }
}
