//! Keeps the policy filters on Docker's veths up to date.

use std::time::{Duration, Instant};

use weft_api::Mac;
use weft_datapath::filters::{EngineSandboxes, Trigger};
use weft_datapath::watch::Changes;

use super::{OverlayTask, RestoreState, Sandbox};

/// A closed veth opens again after this time, if the engine never deletes the endpoint.
const CLOSED_MAX: Duration = Duration::from_secs(10);

/// A container that has left its network, and is about to lose its veth on `docker_gwbridge`.
#[derive(Debug)]
pub(crate) struct Departure {
    pub(crate) mac: Mac,
    pub(crate) sandbox_key: String,
    pub(crate) since: Instant,
}

/// Waits for a change of the host's links, or forever without a subscription.
pub(super) async fn link_event(changes: &mut Option<Changes>) {
    match changes {
        Some(changes) => changes.next().await,
        None => std::future::pending().await,
    }
}

impl OverlayTask {
    pub(super) async fn filter_engine_links(&mut self, trigger: Trigger) {
        if !matches!(self.restore_state, RestoreState::Restored) {
            return;
        }
        let joined = self.joined.iter().filter(|it| matches!(it.1.sandbox, Sandbox::Engine { .. }));
        let endpoints = joined.map(|(id, it)| (it.network, *id, it.sandbox_key.as_str())).collect();
        self.departures.retain(|_, it| it.since.elapsed() < CLOSED_MAX);
        let closed = self.departures.values().map(|it| (it.mac, it.sandbox_key.as_str())).collect();
        let sandboxes = EngineSandboxes { endpoints, closed, open: weft_agent_dns::open_namespace };
        self.executor.sync_engine_links(&sandboxes, trigger).await;
        if !self.executor.filters().follows_engine_links() {
            self.link_events = None;
        } else if self.link_events.is_none() {
            // If the subscription fails, the periodic scan finds new veths.
            self.link_events = Changes::of_links().ok();
            self.executor.sync_engine_links(&sandboxes, Trigger::LinkEvent).await;
        }
    }
}
