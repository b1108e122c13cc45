//! Schedules the scans that compare the kernel's state with the desired state.

use std::time::{Duration, Instant};

use weft_agent_client::backoff::Backoff;

/// Periodic scans use at most `1 / SCAN_SHARE` of the task's time, unless that would need a pause
/// longer than `PERIOD_MAX`.
const SCAN_SHARE: u32 = 100;
/// The least that each network adds to the pause, so that the scans of many networks stay well
/// below that share.
const PAUSE_PER_NETWORK: Duration = Duration::from_millis(150);
/// The longest pause between two scans, unless a longer period was requested.
const PERIOD_MAX: Duration = Duration::from_secs(30);
/// The shortest pause between two scans, which bounds the cost of a flood of notifications.
const PAUSE_MIN: Duration = Duration::from_millis(200);

/// The outcome of a scan.
#[derive(Debug, Clone, Copy)]
pub(super) struct Scan {
    /// The time spent reading the kernel.
    pub(super) took: Duration,
    pub(super) networks: u32,
    pub(super) failed: bool,
}

#[derive(Debug)]
pub(super) struct Schedule {
    period: Duration,
    due: Instant,
    earliest: Instant,
    /// The minimum pause between scans while repairs fail. Undoing a failed operation causes
    /// notifications, which would trigger the next scan.
    backoff: Backoff,
}

impl Schedule {
    pub(super) fn new(period: Duration, now: Instant) -> Self {
        let backoff = Backoff::new(period.min(PAUSE_MIN * 2), period);
        Self { period, due: now + period, earliest: now, backoff }
    }

    pub(super) const fn due(&self) -> Instant {
        self.due
    }

    /// Requests a scan at `at`, or as soon as the minimum pause allows. A request never postpones a
    /// scan that is due earlier.
    pub(super) fn request(&mut self, at: Instant) {
        self.due = self.due.min(at.max(self.earliest));
    }

    pub(super) fn scanned(&mut self, scan: Scan, now: Instant) {
        if !scan.failed {
            self.backoff.reset();
        }
        let pause = if scan.failed { self.backoff.next_delay() } else { PAUSE_MIN };
        self.earliest = now + pause;
        let by_cost = (scan.took * SCAN_SHARE).max(PAUSE_PER_NETWORK * scan.networks);
        self.due = now + self.period.max(PERIOD_MAX.min(by_cost));
        // After the first few failed repairs, scan again soon. The repairs may have failed only
        // because the program that changed the kernel's state was still making changes.
        if scan.failed && pause < self.period {
            self.request(now);
        }
    }
}

/// Delays requested work so that the work takes at most a tenth of the overlay task's time.
#[derive(Debug)]
pub(super) struct Throttle {
    due: Option<Instant>,
    earliest: Instant,
}

impl Throttle {
    pub(super) const fn new(now: Instant) -> Self {
        Self { due: None, earliest: now }
    }

    pub(super) const fn due(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn request(&mut self, now: Instant) {
        self.due.get_or_insert(now.max(self.earliest));
    }

    pub(super) fn ran(&mut self, start: Instant, now: Instant) {
        *self = Self::new(now + PAUSE_MIN.max((now - start) * 9));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_secs(5);

    #[test]
    fn a_slow_scan_delays_neither_the_next_one_nor_a_repair_without_bound() {
        let now = Instant::now();
        let mut schedule = Schedule::new(PERIOD, now);
        schedule.scanned(Scan { took: Duration::from_secs(4), networks: 1, failed: false }, now);
        assert_eq!(schedule.due(), now + PERIOD_MAX);
        schedule.request(now);
        schedule.request(now + PERIOD);
        assert_eq!(schedule.due(), now + PAUSE_MIN);
    }

    #[test]
    fn the_period_grows_with_the_networks_up_to_its_limit() {
        let now = Instant::now();
        let mut schedule = Schedule::new(PERIOD, now);
        let periods = [20, 100, 1000].map(|networks| {
            schedule.scanned(Scan { took: Duration::ZERO, networks, failed: false }, now);
            (schedule.due() - now).as_secs()
        });
        assert_eq!(periods, [5, 15, 30]);
    }

    #[test]
    fn failing_repairs_back_off_to_the_period() {
        let now = Instant::now();
        let mut schedule = Schedule::new(PERIOD, now);
        let pauses = [true, true, true, true, true, true, false].map(|failed| {
            schedule.scanned(Scan { took: Duration::ZERO, networks: 1, failed }, now);
            schedule.request(now);
            (schedule.due() - now).as_millis()
        });
        assert_eq!(pauses, [400, 800, 1600, 3200, 5000, 5000, 200]);
    }
}
