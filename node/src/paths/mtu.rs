//! Measures a path's MTU with probes of several sizes. ICMP errors cannot show it, because they are
//! addressed to WireGuard's outer packets, and because many routers send none.

use std::time::{Duration, Instant};

use weft_planner::mesh::UNMEASURED_MTU;

/// The sizes below a path's maximum, in bytes inside WireGuard, which pads to multiples of 16. The
/// last one fits a link of 576 bytes.
const SIZES: [u32; 14] = [
    1440,
    1424,
    1408,
    1392,
    1376,
    1360,
    1344,
    1312,
    1280,
    1248,
    UNMEASURED_MTU,
    1024,
    768,
    SIZE_MIN,
];
/// Smaller probes do not belong to a measurement.
pub(super) const SIZE_MIN: u32 = 512;
/// The number of times that a size is tried before it counts as too large.
const ATTEMPTS: u32 = 3;
/// The wait for an attempt's replies, in addition to two round trips.
const REPLY_TIMEOUT: Duration = Duration::from_millis(200);
/// The interval between checks of the MTU of the path in use.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The same after a measurement without any reply.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The same while the pair sends large amounts.
const TRANSFER_CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct MtuSearch {
    known: Option<u32>,
    /// The known MTU at the start of the current measurement.
    expected: Option<u32>,
    /// The number of attempts of the current measurement, whose first checks the expected size.
    attempts: u32,
    /// The largest size that has answered in the current measurement.
    largest: Option<u32>,
    due: Instant,
    /// The end of the last measurement, if the next one is only a regular check.
    settled_at: Option<Instant>,
    /// The end of the last measurement that had a reply.
    measured_at: Option<Instant>,
    /// The largest size of the current measurement.
    max: u32,
    /// Other paths get no regular checks, which would be most of an idle host's traffic.
    pub(super) is_in_use: bool,
}

impl MtuSearch {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            known: None,
            expected: None,
            attempts: 0,
            largest: None,
            due: now,
            settled_at: None,
            measured_at: None,
            max: u32::MAX,
            is_in_use: false,
        }
    }

    /// `None` until the first measurement has a result.
    pub(super) const fn get(&self) -> Option<u32> {
        self.known
    }

    pub(super) const fn measured_at(&self) -> Option<Instant> {
        self.measured_at
    }

    pub(super) fn is_below_max(&self) -> bool {
        self.known.is_some_and(|known| known < self.max)
    }

    pub(super) fn due(&self) -> Option<Instant> {
        (self.is_in_use || self.settled_at.is_none()).then_some(self.due)
    }

    /// Measures again, and keeps the known MTU until then.
    pub(super) const fn restart(&mut self, now: Instant) {
        (self.attempts, self.largest, self.due, self.settled_at) = (0, None, now, None);
    }

    /// Advances the next check, because a lower MTU would stall a transfer.
    pub(super) fn on_transfer(&mut self) {
        self.due = self.settled_at.map_or(self.due, |at| at + TRANSFER_CHECK_INTERVAL);
    }

    pub(super) fn on_reply(&mut self, size: u32, now: Instant) {
        if size >= self.max && self.attempts > 0 {
            // No other reply can change the result.
            self.due = now;
        }
        self.largest = self.largest.max(Some(size));
        self.known = self.known.max(Some(size));
    }

    /// Returns the sizes to probe now, largest first.
    pub(super) fn poll(&mut self, max: u32, round_trip: Duration, now: Instant) -> Vec<u32> {
        (self.known, self.max) = (self.known.map(|known| known.min(max)), max);
        if self.due().is_none_or(|due| now < due) {
            return Vec::new();
        }
        let all = [max].into_iter().chain(SIZES.into_iter().filter(|size| *size < max));
        let sizes: Vec<_> = if self.attempts == 0 {
            (self.largest, self.expected) = (None, self.known);
            let expected = self.known.unwrap_or(max);
            all.filter(|size| *size > expected).min().into_iter().chain([expected]).collect()
        } else {
            all.filter(|size| Some(*size) > self.largest).collect()
        };
        let is_confirmed =
            self.attempts == 1 && self.largest.is_some() && self.largest == self.expected;
        if sizes.is_empty() || is_confirmed || self.attempts > ATTEMPTS {
            self.known = self.largest.or(self.known).or(Some(UNMEASURED_MTU.min(max)));
            if self.largest.is_some() {
                self.restart(now + CHECK_INTERVAL);
                (self.settled_at, self.measured_at) = (Some(now), Some(now));
            } else {
                self.restart(now + RETRY_INTERVAL);
            }
            return Vec::new();
        }
        (self.attempts, self.due) = (self.attempts + 1, now + REPLY_TIMEOUT + round_trip * 2);
        sizes
    }
}
