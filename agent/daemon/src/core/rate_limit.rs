//! Limits the CPU time spent on unauthenticated datagrams.
//!
//! Any host that reaches the port can send at line rate, and rejecting a datagram takes a few
//! microseconds. After too many rejections in one window, reading pauses and the kernel drops the
//! excess.

use std::time::{Duration, Instant};

use weft_networkdb::Counters;

const WINDOW: Duration = Duration::from_millis(10);
/// Maximum number of rejections per window, far above what restarts and late packets cause.
const REFUSED_MAX: u64 = 256;

/// Counts the rejected datagrams in the current window.
#[derive(Debug)]
pub(super) struct RateLimit {
    ends: Instant,
    refused: u64,
}

impl RateLimit {
    pub(super) const fn new(now: Instant) -> Self {
        Self { ends: now, refused: 0 }
    }

    /// Returns when the gossip socket may be read again, or `None` if reading is not paused.
    pub(super) fn held_until(&self, now: Instant) -> Option<Instant> {
        (self.refused >= REFUSED_MAX && now < self.ends).then_some(self.ends)
    }

    /// Counts rejected datagrams. Returns whether this call reached the window's limit.
    pub(super) fn refuse(&mut self, count: u64, now: Instant) -> bool {
        if now >= self.ends {
            *self = Self { ends: now + WINDOW, refused: 0 };
        }
        let was_left = self.refused < REFUSED_MAX;
        self.refused = self.refused.saturating_add(count);
        was_left && self.refused >= REFUSED_MAX
    }
}

/// Returns the number of datagrams rejected since the node started, for any reason.
///
/// All reasons count equally towards the rate limit, because each rejection costs about the same
/// CPU time: decrypting a datagram is cheap compared with reading it from the socket.
pub(super) const fn refused(counters: &Counters) -> u64 {
    counters.foreign_cluster
        + counters.bad_auth
        + counters.replayed
        + counters.stale_boot
        + counters.undecodable
        + counters.too_large
        + counters.other_version
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_pauses_reading_until_the_next_window() {
        let now = Instant::now();
        let mut limit = RateLimit::new(now);
        assert!(!limit.refuse(REFUSED_MAX - 1, now));
        assert_eq!(limit.held_until(now), None);
        assert!(limit.refuse(1, now));
        assert_eq!(limit.held_until(now), Some(now + WINDOW));
        assert!(!limit.refuse(1, now), "reported only once");
        let next = now + WINDOW;
        assert_eq!(limit.held_until(next), None);
        assert!(!limit.refuse(1, next));
        assert_eq!(limit.held_until(next), None);
    }
}
