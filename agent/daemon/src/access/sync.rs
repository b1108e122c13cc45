//! Applies the replicated records of exposed networks and published services to this host.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use weft_api::control::ControlError;
use weft_node::access;
use weft_overlay::access::Access;

use super::reply_routes::{self, ReplyRouter};
use crate::control::Answer;
use crate::controller::Controller;

/// Notifications are dropped when the dispatcher falls behind.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Changes are batched for this long.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// How long the driver may take to create the networks that this host forwards into.
const DRIVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps the data path in line with the records.
#[derive(Debug)]
pub(crate) struct AccessSync {
    controller: Arc<Controller>,
    /// The state that the data path has. The lock keeps updates in order.
    applied: Mutex<Option<Access>>,
}

impl AccessSync {
    pub(crate) fn new(controller: Arc<Controller>) -> Self {
        Self { controller, applied: Mutex::default() }
    }

    pub(super) const fn controller(&self) -> &Arc<Controller> {
        &self.controller
    }

    /// Runs until the agent stops, which leaves the kernel state as it is.
    pub(crate) async fn run(&self) {
        let mut changed = self.controller.access_changes().subscribe();
        let mut synced = self.controller.dns().synced.subscribe();
        let mut router = ReplyRouter::default();
        loop {
            // Failures are in the data path's status, and its periodic scan retries them.
            drop(self.apply().await);
            let access = self.applied.lock().await.clone().unwrap_or_default();
            let wanted = self.controller.node(move |node, _| reply_routes::wanted(node, &access));
            let retry_after = router.apply(wanted.await.unwrap_or_default()).await;
            tokio::select! {
                _ = changed.changed() => sleep(BATCH_DELAY).await,
                _ = synced.changed() => {}
                () = sleep(retry_after.unwrap_or(POLL_INTERVAL)) => {}
            }
            changed.mark_unchanged();
        }
    }

    /// Applies the records, and waits until this host has the devices of all networks that it
    /// forwards into. At start-up this must precede the removal of orphaned devices.
    pub(crate) async fn apply_and_wait(&self) -> Answer<()> {
        self.apply().await?;
        let created = async {
            while self.controller.endpoints(|all| all.awaits_driver()).await? {
                sleep(BATCH_DELAY).await;
            }
            Ok(())
        };
        let late = || Err(ControlError::unavailable("the network's devices are not ready yet"));
        timeout(DRIVER_TIMEOUT, created).await.unwrap_or_else(|_| late())
    }

    async fn apply(&self) -> Answer<()> {
        let mut applied = self.applied.lock().await;
        let desired = self.controller.core(|core, _| core.node().map(access::desired)).await?;
        let is_member = desired.is_some();
        let mut desired = desired.unwrap_or_default();
        desired.is_complete = *self.controller.dns().synced.borrow();
        let mut outcome = Ok(());
        if applied.as_ref() != Some(&desired) {
            outcome = self.controller.overlay().set_access(desired.clone()).await;
        }
        let forwarding = desired.networks.iter().filter(|(_, access)| access.forwards());
        let networks = forwarding.map(|(id, _)| *id).collect();
        *applied = Some(desired);
        if is_member {
            self.controller.node(move |node, now| node.forward_into(networks, now)).await?;
        }
        outcome.map_err(crate::errors::driver_error)
    }
}
