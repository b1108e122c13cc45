//! Probes the only path between two direct nodes, and gives its route the measured MTU (ADR 105).

use std::time::{Duration, Instant};

use weft_planner::mesh::{Change, Device, ObservedPair, PeerRoute, fit};
use weft_planner::wireguard::PublicKey;

use super::pair::{SEARCH_INTERVAL, TRANSFER_BYTES_MIN, UNREACHABLE_AFTER};
use super::path::Path;
use super::{Output, PathStatus, Selected};
use crate::mesh::MeshPeer;

/// How long the end with the higher key waits for the other end's first handshake. WireGuard
/// discards both of two handshakes that cross.
const YIELD_TIME: Duration = Duration::from_millis(300);
/// How long an end waits for the result of its first handshake, before it repeats it once.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(700);
/// A transfer has more full-size packets than this between two observations, and the checks of the
/// MTU have fewer.
const TRANSFER_PACKETS_MIN: u64 = 5;

#[derive(Debug)]
pub(super) struct DirectPair {
    peer: MeshPeer,
    path: Path,
    /// The last observation, with the later changes.
    kernel: Option<ObservedPair>,
    /// The time that this end leaves to the other one.
    yield_time: Duration,
    /// No probe is sent before this time.
    starts_at: Instant,
    /// When to repeat the handshake, unless the peer has answered by then.
    repeat_at: Option<Instant>,
    /// The start of the last test.
    tested_at: Option<Instant>,
    /// The last time at which the path answered, or the pair's creation.
    connected_at: Instant,
}

impl DirectPair {
    pub(super) fn new(own: &MeshPeer, peer: MeshPeer, now: Instant) -> Self {
        Self {
            path: Path::new(peer.address, now),
            kernel: None,
            yield_time: if own.key > peer.key { YIELD_TIME } else { Duration::ZERO },
            starts_at: now,
            repeat_at: None,
            tested_at: None,
            connected_at: now,
            peer,
        }
    }

    /// Follows a change of the peer's record.
    pub(super) fn with_peer(mut self, own: &MeshPeer, peer: MeshPeer, now: Instant) -> Self {
        let identity = |it: &MeshPeer| (it.address, it.key, it.port);
        if identity(&peer) != identity(&self.peer) {
            return Self::new(own, peer, now);
        }
        // A peer announces its MTU once it has a device.
        if peer.announced.mtu != self.peer.announced.mtu {
            self.verify(now);
        }
        Self { peer, ..self }
    }

    pub(super) const fn key(&self) -> PublicKey {
        PublicKey::from_bytes(self.peer.key)
    }

    /// Whether the pair needs observations more often than an idle one.
    pub(super) const fn is_unobserved(&self) -> bool {
        self.kernel.is_none()
    }

    /// `None` if the device lacks the peer.
    pub(super) fn on_observation(
        &mut self,
        observed: Option<ObservedPair>,
        device_mtu: u32,
        now: Instant,
    ) {
        let before = std::mem::replace(&mut self.kernel, observed);
        let Some(observed) = observed else {
            self.path = Path::new(self.peer.address, now);
            return;
        };
        match before {
            Some(before) if observed.has_handshake || !before.has_handshake => {
                let sent = observed.sent_bytes.saturating_sub(before.sent_bytes);
                if sent >= TRANSFER_BYTES_MIN.max(TRANSFER_PACKETS_MIN * u64::from(device_mtu)) {
                    self.path.mtu.on_transfer();
                }
            }
            // The peer or its device is new.
            Some(_) | None => {
                if !observed.has_handshake {
                    self.starts_at = now + self.yield_time;
                }
                self.verify(now);
            }
        }
    }

    pub(super) fn on_reply(&mut self, size: u32, age: Duration, now: Instant) {
        self.repeat_at = None;
        self.path.on_reply(size, age, now);
    }

    /// Probes and measures the path at once.
    pub(super) fn verify(&mut self, now: Instant) {
        self.path.probe_now();
        self.path.mtu.restart(now);
        self.repeat_at.get_or_insert(now + self.yield_time * 2 + HANDSHAKE_TIMEOUT);
    }

    /// Returns whether large packets have passed since `since`. If not, it starts a test.
    pub(super) fn test(&mut self, since: Instant, now: Instant) -> bool {
        let is_measured = self.path.mtu.measured_at().is_some_and(|at| at >= since);
        if is_measured && self.path.health.answers() {
            return true;
        }
        if self.tested_at.is_none_or(|at| at < since) {
            self.tested_at = Some(now);
            self.verify(now);
        }
        false
    }

    /// Updates the verdict and the route, and emits the probes that are due.
    pub(super) fn advance(
        &mut self,
        (device_mtu, idle_interval): (u32, Duration),
        out: &mut Vec<Output>,
        now: Instant,
    ) {
        let Some(mut kernel) = self.kernel.filter(|_| self.starts_at <= now) else { return };
        self.path.update(now);
        if self.path.health.answers() {
            self.connected_at = now;
        }
        let outage = now.saturating_duration_since(self.connected_at);
        let searching = (outage / 30).clamp(SEARCH_INTERVAL, idle_interval);
        self.path.interval = Some(if outage.is_zero() { idle_interval } else { searching });
        self.path.mtu.is_in_use = true;
        let repeats = self.repeat_at.take_if(|at| *at <= now).is_some() && !kernel.has_handshake;
        if repeats {
            self.path.probe_now();
        }
        let mut probes = Vec::new();
        let max = fit(device_mtu, self.peer.announced.mtu.unwrap_or(u32::MAX));
        self.path.probe(max, &mut probes, now);
        let repetition = repeats.then_some(Change::RepeatHandshake);
        for change in repetition.into_iter().chain(self.route_change(&kernel, device_mtu)) {
            kernel.apply(change);
            out.push(Output::Change { peer: self.peer.node, key: self.key(), change });
        }
        out.extend(probes);
        self.kernel = Some(kernel);
    }

    /// Returns when to call [`Self::advance`], apart from after each reply and observation.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        self.kernel?;
        if now < self.starts_at {
            return Some(self.starts_at);
        }
        self.path.due(now).into_iter().chain(self.repeat_at).min()
    }

    pub(super) fn status(&self, now: Instant) -> PathStatus {
        let answers = self.path.health.answers();
        let selected = if answers {
            Selected::Direct(self.kernel.and_then(|kernel| kernel.endpoint))
        } else if now >= self.connected_at + UNREACHABLE_AFTER {
            Selected::Unreachable
        } else {
            Selected::Pending
        };
        PathStatus {
            is_mesh_pair: false,
            selected,
            mtu: self.measured_mtu().filter(|_| answers),
            is_narrow: self.path.mtu.is_below_max(),
            obstacle: None,
            candidates: Vec::new(),
            relays: Vec::new(),
            only_relay: None,
        }
    }

    fn measured_mtu(&self) -> Option<u32> {
        self.path.mtu.measured_at().and(self.path.mtu.get())
    }

    /// The route stays until a measurement has ended, because containers remember a lower MTU for
    /// ten minutes.
    fn route_change(&self, kernel: &ObservedPair, device_mtu: u32) -> Option<Change> {
        let mtu = self.measured_mtu()?;
        let route = PeerRoute::new(self.peer.address, Device::Direct, mtu);
        let route = (route.mtu < device_mtu).then_some(route);
        (route != kernel.route).then(|| route.map_or(Change::RemoveRoute, Change::Route))
    }
}
