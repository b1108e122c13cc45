//! Host and network faults.

use std::time::Duration;

use rand::RngExt;

use super::{Event, Nodes};

/// How long a flapping host stays disconnected or connected.
const FLAP_MS: std::ops::Range<u64> = 100..2500;

impl Nodes {
    /// Relaxes the invariants for a partition, in which members may declare each other failed and
    /// then act independently.
    pub(super) fn partitioned(&mut self) {
        if !self.planted.is(super::Mutation::UnseenSplit) {
            self.ledger.allowance.partitioned = true;
        }
    }

    /// Partitions the network into two sides.
    pub fn split(&mut self, one: &[usize], other: &[usize]) {
        self.note(format!("split {one:?} from {other:?}"));
        self.partitioned();
        self.ledger.tally.splits += 1;
        self.sides = vec![one.to_vec(), other.to_vec()];
        self.network.split(one, other);
    }

    /// Drops all packets from host `from` to host `to`.
    pub fn cut(&mut self, from: usize, to: usize) {
        self.note_on(from, format!("cut to {to}, one way"));
        self.partitioned();
        self.ledger.tally.one_way_cuts += 1;
        self.network.cut(from, to);
    }

    /// Removes all cuts.
    pub fn heal(&mut self) {
        self.note("heal");
        self.sides.clear();
        self.network.heal();
    }

    /// Returns whether the network is partitioned.
    pub fn is_split(&self) -> bool {
        !self.sides.is_empty()
    }

    /// Returns whether two hosts reach each other.
    pub fn reaches(&self, one: usize, other: usize) -> bool {
        self.passes(one, other) && self.passes(other, one)
    }

    /// Disconnects and reconnects a host `times` times.
    pub fn flap(&mut self, host: usize, times: u32) {
        self.note_on(host, format!("flaps {times} times"));
        self.partitioned();
        self.schedule(self.now, Event::Flap { host, left: times * 2 });
    }

    pub(super) fn flap_again(&mut self, host: usize, left: u32) {
        self.ledger.tally.flaps += 1;
        if left == 0 || !self.off.insert(host) {
            self.off.remove(&host);
        }
        if left > 0 {
            let after = Duration::from_millis(self.rng.random_range(FLAP_MS));
            self.schedule(self.now + after, Event::Flap { host, left: left - 1 });
        }
    }

    /// Ends all flapping.
    pub(super) fn steady(&mut self) {
        self.events.retain(|_, event| !matches!(event, Event::Flap { .. }));
        self.off.clear();
    }

    /// Stalls a host, like SIGSTOP or a paused or overloaded machine.
    pub fn stall(&mut self, host: usize, span: Duration) {
        self.note_on(host, format!("stalls for {span:?}"));
        self.partitioned();
        self.hosts[host].stalled = Some(self.now + span);
    }

    /// Suspends a host, which also stops its monotonic clock.
    pub fn suspend(&mut self, host: usize, span: Duration) {
        self.stall(host, span);
        self.hosts[host].clock.suspended += span;
    }

    /// Returns whether a host is stalled.
    pub fn is_stalled(&self, host: usize) -> bool {
        self.hosts[host].stalled.is_some_and(|until| until > self.now)
    }

    /// Returns whether a crash is planned for one of a host's next commits.
    pub fn is_doomed(&self, host: usize) -> bool {
        self.hosts[host].crash_point.is_some()
    }

    /// Gives each host's clock a random drift of up to `ppm` parts per million. Call this only at
    /// the start, because monotonic clocks never jump.
    pub fn drift(&mut self, ppm: u32) {
        self.drift_ppm = ppm;
        let most = i32::try_from(ppm).unwrap_or(i32::MAX);
        for host in 0..self.hosts.len() {
            let ppm = self.rng.random_range(-most..=most);
            self.hosts[host].clock.ppm = ppm;
        }
    }

    /// Records the largest clock offset.
    pub(super) fn note_drift(&mut self) {
        let errors = self.hosts.iter().map(|host| host.clock.error(self.start, self.now));
        let worst = errors.max().unwrap_or_default();
        self.ledger.tally.drift_ms_max = u64::try_from(worst.as_millis()).unwrap_or(u64::MAX);
    }

    /// Restarts all agents at once, as in a power failure.
    pub fn restart_all(&mut self, pause: Duration) {
        self.note("power cut");
        self.ledger.tally.full_restarts += 1;
        for host in 0..self.hosts.len() {
            if self.hosts[host].process.is_some() {
                self.kill(host);
            }
        }
        self.run(pause);
        for host in 0..self.hosts.len() {
            if self.is_down(host) {
                self.restart(host);
            }
        }
    }
}
