//! Detects stalls of this process, by how late a one-second timer fires.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

/// The timer's interval.
const PERIOD: Duration = Duration::from_secs(1);
/// Shorter delays are normal on a busy machine.
const STALL_MIN: Duration = Duration::from_secs(2);

/// A time in which nothing of this process ran.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stall {
    /// How long it lasted.
    pub length: Duration,
    /// When it was over.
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
            tracing::warn!(length_ms = length.as_millis(), "the agent stood still");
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
    fn a_beat_that_comes_late_is_a_standstill_and_the_last_one_is_remembered() {
        let (pulse, due) = (StallDetector::default(), Instant::now());
        pulse.note(due, due + Duration::from_millis(1900));
        assert_eq!(pulse.last(), None);
        for seconds in [9, 3] {
            let (length, now) = (Duration::from_secs(seconds), due + Duration::from_secs(seconds));
            pulse.note(due, now);
            assert_eq!(pulse.last(), Some(Stall { length, ended: now }));
        }
    }
}
