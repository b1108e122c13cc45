//! Tries a peer's candidate endpoints while the direct path is silent. Both ends do so at the same
//! time, which opens their NATs for each other.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weft_api::NodeId;
use weft_collections::{SharedSort, SortedMap};

use super::topology::{has_family_of, public_endpoints};
use crate::mesh::{CandidateKind, MeshPeer};

/// The time for one candidate. WireGuard repeats a handshake after at most 5.34 s.
pub(super) const ATTEMPT: Duration = Duration::from_millis(5500);
/// The number of times that all candidates are tried before a pause.
const ROUNDS: u32 = 3;
/// The first pause. Each further one is twice as long.
const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(540);

/// The endpoints at which relays see a node, by relay.
pub(super) type Sightings = SortedMap<NodeId, SocketAddr>;

/// Which end has started a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Initiator {
    ThisNode,
    Peer,
}

#[derive(Debug)]
pub(super) struct Search {
    initiator: Initiator,
    /// The number of finished rounds.
    rounds: u32,
    /// The candidates of the current round so far.
    tried: Vec<SocketAddr>,
    /// The end of the current attempt or pause.
    due: Instant,
    is_paused: bool,
    next_pause: Duration,
}

impl Search {
    /// Starts with the device's current endpoint, because most outages end by themselves.
    pub(super) fn new(current: Option<SocketAddr>, now: Instant) -> Self {
        Self {
            initiator: Initiator::ThisNode,
            rounds: 0,
            tried: Vec::from_iter(current),
            due: if current.is_some() { now + ATTEMPT } else { now },
            is_paused: false,
            next_pause: PAUSE_MIN,
        }
    }

    pub(super) const fn due(&self) -> Instant {
        self.due
    }

    pub(super) const fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Whether every candidate has been tried.
    pub(super) const fn has_failed(&self) -> bool {
        self.rounds > 0 || self.next_pause.as_secs() > PAUSE_MIN.as_secs()
    }

    /// Whether the peer should be asked to search too. It does not ask back, so that two nodes
    /// cannot keep each other searching.
    pub(super) fn invites_peer(&self) -> bool {
        self.initiator == Initiator::ThisNode && self.rounds < ROUNDS
    }

    /// Ends a pause.
    pub(super) fn resume(&mut self, initiator: Initiator, now: Instant) {
        if std::mem::take(&mut self.is_paused) {
            (self.initiator, self.rounds, self.due) = (initiator, 0, now);
        }
    }

    /// Keeps the current endpoint for one attempt.
    pub(super) fn hold(&mut self, now: Instant) {
        self.due = self.due.max(now + ATTEMPT);
    }

    /// Returns the endpoint to set now. A peer with a public endpoint may return at any time, so
    /// its search never pauses.
    pub(super) fn poll(&mut self, candidates: &Candidates, now: Instant) -> Option<SocketAddr> {
        if now < self.due {
            return None;
        }
        self.resume(Initiator::ThisNode, now);
        let untried = candidates.all.iter().find(|it| !self.tried.contains(it)).copied();
        if untried.is_none() {
            self.tried.clear();
            self.rounds = self.rounds.saturating_add(1);
            if self.rounds >= ROUNDS && !candidates.has_public {
                (self.is_paused, self.due) = (true, now + self.next_pause);
                self.next_pause = PAUSE_MAX.min(self.next_pause * 2);
                return candidates.idle;
            }
        }
        let next = untried.or(candidates.all.first().copied());
        self.tried.extend(next);
        self.due = now + ATTEMPT;
        next
    }
}

/// The endpoints at which a peer may be reachable.
#[derive(Debug)]
pub(super) struct Candidates {
    /// The most promising first.
    pub(super) all: Vec<SocketAddr>,
    has_public: bool,
    /// The endpoint during a pause, to which gossip may still cause handshakes.
    idle: Option<SocketAddr>,
}

impl Candidates {
    /// `last` is the endpoint at which the peer has last answered.
    pub(super) fn of(
        (own, peer): (&MeshPeer, &MeshPeer),
        sightings: &Sightings,
        last: Option<SocketAddr>,
    ) -> Self {
        let has_public = peer.contact.is_some() || public_endpoints(peer).next().is_some();
        let mut ranked = Vec::new();
        for candidate in &peer.candidates {
            let (endpoint, ip) = (candidate.endpoint, candidate.endpoint.ip());
            let is_local = candidate.kind == CandidateKind::Local;
            let own_ips = || own.candidates.iter().map(|it| it.endpoint.ip());
            let rank = match (is_local, ip) {
                // Two sites can have the same LAN addresses.
                (true, _) if own_ips().any(|own| own == ip) => continue,
                (true, _) if own_ips().any(|own| may_share_lan(own, ip)) => 0,
                (false, _) => 1,
                (true, IpAddr::V6(ip)) if !ip.is_unique_local() => 3,
                (true, _) if has_public => continue,
                (true, _) => 4,
            };
            ranked.push((rank, endpoint));
        }
        // A NAT that gives each relay another port gives this node yet another one.
        let by_ip: SortedMap<_, _> = sightings.values().map(|it| (it.ip(), *it)).collect();
        ranked.extend(by_ip.into_values().map(|endpoint| (2, endpoint)));
        ranked.retain(|(_, endpoint)| has_family_of(own, *endpoint));
        ranked.shared_sort_by_key(|(rank, _)| *rank);
        let public = ranked.iter().find(|(rank, _)| (1..=3).contains(rank)).map(|it| it.1);
        let mut all = Vec::new();
        for endpoint in peer.contact.into_iter().chain(ranked.iter().map(|it| it.1)).chain(last) {
            if !all.contains(&endpoint) {
                all.push(endpoint);
            }
        }
        Self { all, has_public, idle: last.or(public) }
    }
}

/// Whether relays see one address with different ports.
pub(super) fn is_symmetric(sightings: &Sightings) -> bool {
    let differs = |one: &SocketAddr| sightings.values().any(|it| it.ip() == one.ip() && it != one);
    sightings.values().any(differs)
}

/// The records have no prefix lengths, so this assumes the usual ones.
fn may_share_lan(one: IpAddr, other: IpAddr) -> bool {
    match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => one.octets()[..3] == other.octets()[..3],
        (IpAddr::V6(one), IpAddr::V6(other)) => one.octets()[..8] == other.octets()[..8],
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => false,
    }
}
