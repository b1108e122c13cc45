//! The clock for the ages of stored records, and optional deadlines.

use std::sync::LazyLock;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// Returns Unix time in seconds: the wall clock at the agent's start plus the monotonic time since.
/// It is only used for ages, which changes to the wall clock must not affect.
pub(crate) fn now_s() -> u64 {
    static START: LazyLock<(u64, Instant)> = LazyLock::new(|| {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH);
        (wall.map_or(0, |since| since.as_secs()), Instant::now())
    });
    START.0 + START.1.elapsed().as_secs()
}

/// Clamps a timestamp from an earlier run to the current time. Otherwise, setting the clock back
/// would delay expiry until the clock caught up.
pub(crate) fn since_s(kept_s: u64) -> u64 {
    kept_s.min(now_s())
}

/// Sleeps until `time`, or forever if it is `None`.
pub(crate) async fn sleep_until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time.into()).await,
        None => std::future::pending().await,
    }
}
