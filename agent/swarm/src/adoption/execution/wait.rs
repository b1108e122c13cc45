//! Paces a wait, and shows what it waits for.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::node::{LocalNode, POLL_INTERVAL};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Wait {
    start: Instant,
    shown_at: Instant,
    shown: String,
}

impl Wait {
    pub(super) fn new() -> Self {
        Self { start: Instant::now(), shown_at: Instant::now(), shown: String::new() }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    /// Sleeps until the next poll, and shows `event` if the wait lasts.
    pub(super) async fn pause(&mut self, node: &LocalNode, event: String) {
        if self.shown_at.elapsed() >= PROGRESS_INTERVAL && self.shown != event {
            node.show_progress(&format!("waiting for {event}"));
            (self.shown_at, self.shown) = (Instant::now(), event);
        }
        sleep(POLL_INTERVAL).await;
    }
}
