//! Detects stalls of this process, by how late a one-second timer fires.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

/// The timer's interval.
const PERIOD: Duration = Duration::from_secs(1);
/// Minimum timer delay that counts as a stall. Shorter delays are normal on a busy machine.
const STALL_MIN: Duration = Duration::from_secs(2);

/// A period in which this process did not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stall {
    /// The stall's duration.
    pub length: Duration,
    /// When the stall ended.
    pub ended: Instant,
}

/// Records the last stall.
#[derive(Debug, Default)]
pub struct StallDetector {
    last: Mutex<Option<Stall>>,
}

impl StallDetector {
    /// Runs the timer until `stop`.
    pub async fn run(&self, stop: CancellationToken) {
        loop {
            let due = Instant::now() + PERIOD;
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep_until(due.into()) => self.note(due, Instant::now()),
            }
        }
    }

    fn note(&self, due: Instant, now: Instant) {
        let length = now.saturating_duration_since(due);
        if length >= STALL_MIN {
            tracing::warn!(length_ms = length.as_millis(), "the agent stalled");
            let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
            *last = Some(Stall { length, ended: now });
        }
    }

    /// Returns the last stall since the start.
    pub fn last(&self) -> Option<Stall> {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_timer_is_recorded_as_the_last_stall() {
        let (detector, due) = (StallDetector::default(), Instant::now());
        detector.note(due, due + Duration::from_millis(1900));
        assert_eq!(detector.last(), None);
        for seconds in [9, 3] {
            let (length, now) = (Duration::from_secs(seconds), due + Duration::from_secs(seconds));
            detector.note(due, now);
            assert_eq!(detector.last(), Some(Stall { length, ended: now }));
        }
    }
}
