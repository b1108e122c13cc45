//! Notices an engine that hangs or stays down. Its event stream shows neither (ADR 88).

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use weft_agent_docker::engine::{Outage, Status};

use super::EngineApi;
use crate::runtime::locks::locked;

const PING_INTERVAL: Duration = Duration::from_secs(3);
/// How long a fault must last to count as an [`Outage`].
const OUTAGE_AFTER: Duration = Duration::from_secs(10);

/// Keeps the snapshot's outage up to date. Never returns.
pub(super) async fn run(api: &EngineApi) {
    let mut stopped_since = None;
    loop {
        sleep(PING_INTERVAL).await;
        // The agent contacts no engine that it does not need.
        if locked(&api.follower).is_started() {
            // An error is a response too, or shows in the follower's status.
            let mut ping = pin!(api.pool.ping());
            if timeout(OUTAGE_AFTER, &mut ping).await.is_err() {
                tracing::warn!("Docker does not respond");
                set(api, Some(Outage::Hanging));
                drop(ping.await);
            }
        }
        let is_stopped = locked(&api.follower).snapshot().status == Status::Stopped;
        stopped_since = is_stopped.then(|| stopped_since.unwrap_or_else(Instant::now));
        let is_lasting = stopped_since.is_some_and(|since| since.elapsed() >= OUTAGE_AFTER);
        set(api, is_lasting.then_some(Outage::Stopped));
    }
}

/// Only a change wakes the snapshot's readers.
fn set(api: &EngineApi, outage: Option<Outage>) {
    if locked(&api.follower).snapshot().outage != outage {
        api.update(|follower, _| follower.set_outage(outage));
    }
}
