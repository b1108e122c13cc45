//! Measures a path's MTU with probes of several sizes. ICMP errors cannot show it, because they are
//! addressed to WireGuard's outer packets, and because many routers send none.

use std::time::{Duration, Instant};

use weft_planner::mesh::PATH_MTU_MIN;

/// The sizes below a path's maximum, in bytes inside WireGuard, which pads to multiples of 16.
const SIZES: [u32; 9] = [1424, 1408, 1392, 1376, 1344, 1312, 1280, 1248, PATH_MTU_MIN];
/// The number of times that a size is tried before it counts as too large.
const ATTEMPTS: u32 = 3;
/// The wait for an attempt's replies, in addition to two round trips.
const REPLY_TIMEOUT: Duration = Duration::from_millis(200);
/// The interval between checks of a known MTU.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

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
}

impl MtuSearch {
    pub(super) const fn new(now: Instant) -> Self {
        Self { known: None, expected: None, attempts: 0, largest: None, due: now }
    }

    /// `None` until the first measurement has a result.
    pub(super) const fn get(&self) -> Option<u32> {
        self.known
    }

    pub(super) const fn due(&self) -> Instant {
        self.due
    }

    /// Measures again, and keeps the known MTU until then.
    pub(super) const fn restart(&mut self, now: Instant) {
        (self.attempts, self.largest, self.due) = (0, None, now);
    }

    pub(super) fn on_reply(&mut self, size: u32) {
        self.largest = self.largest.max(Some(size));
        self.known = self.known.max(Some(size));
    }

    /// Returns the sizes to probe now, largest first.
    pub(super) fn poll(&mut self, max: u32, round_trip: Duration, now: Instant) -> Vec<u32> {
        if now < self.due {
            return Vec::new();
        }
        self.known = self.known.map(|known| known.min(max));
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
            self.known = self.largest.or(self.known).or(Some(PATH_MTU_MIN.min(max)));
            self.restart(now + CHECK_INTERVAL);
            return Vec::new();
        }
        (self.attempts, self.due) = (self.attempts + 1, now + REPLY_TIMEOUT + round_trip * 2);
        sizes
    }
}
