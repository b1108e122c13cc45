//! Keeps the policy filters on Docker's veths up to date.

use weft_overlay::netlink::filters::{EngineSandboxes, Trigger};
use weft_overlay::netlink::watch::Changes;

use super::{OverlayTask, RestoreState, Sandbox};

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
        let sandboxes = EngineSandboxes { endpoints, open: weft_agent_dns::namespace };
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
