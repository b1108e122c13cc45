//! One path to a peer: its probes, its health and its MTU.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::mtu::{self, MtuSearch};
use super::{Output, PROBE_BYTES_MIN};
use crate::peers::Verdict;
use crate::reachability::KERNEL_TIMEOUT;
use crate::reachability::health::Health;

#[derive(Debug)]
pub(super) struct Path {
    /// The peer's path address in a mesh pair, and its tunnel address in a direct pair.
    pub(super) address: IpAddr,
    pub(super) health: Health,
    pub(super) mtu: MtuSearch,
    /// Between regular probes. `None` while the path is not probed.
    pub(super) interval: Option<Duration>,
    last_probe: Option<Instant>,
}

impl Path {
    pub(super) fn new(address: IpAddr, now: Instant) -> Self {
        let (health, mtu) = (Health::new(None), MtuSearch::new(now));
        Self { address, health, mtu, interval: None, last_probe: None }
    }

    /// Whether the path answers, and is not avoided after a failure.
    pub(super) fn is_up(&self, now: Instant) -> bool {
        self.health.verdict(now) == Some(Verdict::Up)
    }

    /// Whether the path has neither answered nor timed out yet.
    pub(super) fn is_new(&self, now: Instant) -> bool {
        self.health.verdict(now).is_none()
    }

    pub(super) const fn probe_now(&mut self) {
        self.last_probe = None;
    }

    pub(super) fn on_reply(&mut self, size: u32, age: Duration, now: Instant) {
        let is_first = !self.health.answers();
        if is_first {
            self.mtu.restart(now);
        }
        // Probes can wait for a handshake, so a short round trip says more than a long one.
        if is_first || age < self.health.round_trip() {
            self.health.assume_round_trip(age);
        }
        self.health.on_reply(age, now);
        if size >= mtu::SIZE_MIN {
            self.mtu.on_reply(size, now);
        }
    }

    pub(super) fn update(&mut self, now: Instant) {
        self.health.update(KERNEL_TIMEOUT, now);
    }

    /// Emits the probes that are due.
    pub(super) fn probe(&mut self, mtu_max: u32, outputs: &mut Vec<Output>, now: Instant) {
        let to = self.address;
        if self.probe_due(now).is_some_and(|due| due <= now) {
            self.health.on_probe(now);
            self.last_probe = Some(now);
            outputs.push(Output::Probe { to, size: PROBE_BYTES_MIN });
        }
        if self.health.answers() {
            let sizes = self.mtu.poll(mtu_max, self.health.round_trip(), now);
            outputs.extend(sizes.into_iter().map(|size| Output::Probe { to, size }));
        }
    }

    /// Returns when to call [`Self::probe`], or `now` if the path is yet to be probed.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        self.probe_due(now)
            .into_iter()
            .chain(self.mtu.due().filter(|_| self.health.answers()))
            .min()
    }

    fn probe_due(&self, now: Instant) -> Option<Instant> {
        let interval = self.interval?;
        let interval = self.health.retry_interval().map_or(interval, |retry| retry.min(interval));
        Some(self.last_probe.map_or(now, |last| last + interval))
    }
}
