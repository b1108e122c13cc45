//! Applies the replicated records of exposed networks and published services to this host.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep};
use weft_api::NetworkId;
use weft_api::control::ControlError;
use weft_collections::SortedMap;
use weft_node::access;
use weft_planner::access::Access;

use super::reply_routes::{self, ReplyRouter};
use crate::control::Answer;
use crate::core::catalog::CatalogHandle;
use crate::core::{Core, CoreHandle};
use crate::drivers::overlay_driver::OverlayDriver;
use crate::engine::EngineState;
use crate::runtime::settings::Settings;

/// The interval at which the records are applied even without a change notification. It is also the
/// longest delay before a retry.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long after a backend has left its published ports make clients retry. A Swarm stops the next
/// task as soon as a new one runs, and the two changes can arrive in either order.
const REPLACEMENT_PERIOD: Duration = Duration::from_secs(5);
/// Changes are batched for this long.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// How long the driver may take to create the networks that this host forwards into.
const DRIVER_TIMEOUT: Duration = Duration::from_secs(10);

/// Applies the records of exposed networks and published services to this host's data path.
#[derive(Debug)]
pub(crate) struct AccessSync {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) overlay: OverlayDriver,
    pub(crate) engine: EngineState,
    pub(crate) access_changes: watch::Sender<()>,
    /// The state of the last update. The lock is held during an update, so updates run in order.
    pub(crate) state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    /// The state that was last applied to the data path.
    applied: Option<Access>,
    /// The networks that this node was last told to stay attached to, because it forwards host
    /// traffic into them, and the time of that request.
    requested: Option<(BTreeSet<NetworkId>, Instant)>,
    /// When `REPLACEMENT_PERIOD` ends for each published service.
    replacements: SortedMap<(NetworkId, String), Instant>,
}

impl State {
    /// Marks the published services that have recently lost a backend.
    fn mark_replacements(&mut self, desired: &mut Access, now: Instant) {
        self.replacements.retain(|_, end| now < *end);
        for (id, network) in &mut desired.networks {
            let before = self.applied.as_ref().and_then(|applied| applied.networks.get(id));
            for (name, service) in &mut network.published {
                let (key, before) =
                    ((*id, name.clone()), before.and_then(|it| it.published.get(name)));
                let mut backends = before.into_iter().flat_map(|before| before.backends.keys());
                if backends.any(|backend| !service.backends.contains_key(backend)) {
                    self.replacements.insert(key.clone(), now + REPLACEMENT_PERIOD);
                }
                service.awaits_replacement = self.replacements.contains_key(&key);
            }
        }
    }
}

impl AccessSync {
    /// Returns this host's own address if it differs from the address that peers use, as it does
    /// behind NAT.
    pub(super) fn address_behind_nat(&self) -> Option<IpAddr> {
        let settings = &self.settings;
        Some(settings.local_address).filter(|local| *local != settings.advertise.ip())
    }

    /// Runs until the agent stops, which leaves the kernel state as it is.
    pub(crate) async fn run(&self, mut catalog: CatalogHandle) {
        let mut changed = self.access_changes.subscribe();
        let mut router = ReplyRouter::default();
        loop {
            let seen = self.core.with_core(|core, _| core.revision()).await.unwrap_or_default();
            // Ignore the error: the data path reports failures in its status, and retries them in
            // its periodic scan.
            drop(self.apply().await);
            let access = self.state.lock().await.applied.clone().unwrap_or_default();
            let containers = self.engine.containers();
            let wanted = self
                .core
                .with_node(move |node, _| reply_routes::wanted(node, &access, &containers));
            let retry_after = router.apply(wanted.await.unwrap_or_default()).await;
            let expiry = self.state.lock().await.replacements.values().min().copied();
            let delays = retry_after.into_iter().chain(expiry.map(|at| at - Instant::now()));
            // Exposures can depend on the peers' attachments, which change without an event.
            let follows = self.core.with_node(|node, _| access::waiting::follows_attachments(node));
            let follows = follows.await.unwrap_or(false);
            tokio::select! {
                _ = changed.changed() => {}
                Ok(()) = catalog.changed() => {}
                Ok(()) = self.core.changed_since(seen), if follows => {}
                () = sleep(delays.fold(POLL_INTERVAL, Duration::min)) => {}
            }
            sleep(BATCH_DELAY).await;
            changed.mark_unchanged();
            catalog.mark_unchanged();
        }
    }

    /// Applies the access records, and waits until this host has the devices of all networks that
    /// it forwards traffic into. At start-up, call this before orphaned devices are removed.
    pub(crate) async fn apply_and_wait(&self) -> Answer<()> {
        self.apply().await?;
        let is_ready = |core: &Core| core.node().is_none_or(|it| !it.endpoints().awaits_driver());
        let late = || ControlError::unavailable("the network's devices are not ready yet");
        self.core.wait_until_core(DRIVER_TIMEOUT, is_ready).await?.then_some(()).ok_or_else(late)
    }

    /// Like [`Self::apply_and_wait`], and fails unless this host then forwards into the network.
    pub(super) async fn apply_to(&self, network: NetworkId) -> Answer<()> {
        self.apply_and_wait().await?;
        let refused =
            self.core.with_endpoints(move |all| all.refused_by_driver().any(|id| id == network));
        let error = if refused.await? {
            Some("the network's devices cannot be created; its MTU may be too large".to_owned())
        } else {
            self.overlay.access_status().await.and_then(|status| status.error)
        };
        error.map_or(Ok(()), |error| {
            Err(ControlError::internal(format!(
                "this host cannot forward into the network: {error}"
            ))
            .with_hint("run `weft doctor`"))
        })
    }

    async fn apply(&self) -> Answer<()> {
        let mut state = self.state.lock().await;
        let address = self.address_behind_nat();
        let reconcile = move |node: &mut _, now| access::waiting::reconcile(node, address, now);
        if let Ok(Err(error)) = self.core.with_node(reconcile).await {
            tracing::warn!(%error, "cannot update this host's exposed networks");
        }
        let desired = self.core.with_core(|core, _| core.node().map(access::desired));
        let mut desired = desired.await?.unwrap_or_default();
        state.mark_replacements(&mut desired, Instant::now());
        let mut outcome = Ok(());
        if state.applied.as_ref() != Some(&desired) {
            outcome = self.overlay.set_access(desired.clone()).await;
        }
        let forwarding = desired.networks.iter().filter(|(_, access)| access.forwards());
        let networks: BTreeSet<_> = forwarding.map(|(id, _)| *id).collect();
        state.applied = Some(desired);
        let is_current =
            |(last, at): &(_, Instant)| *last == networks && at.elapsed() < POLL_INTERVAL;
        if !state.requested.as_ref().is_some_and(is_current) {
            state.requested = Some((networks.clone(), Instant::now()));
            // This fails only outside a cluster, where there are no networks.
            drop(self.core.with_node(move |node, now| node.forward_into(networks, now)).await);
        }
        outcome.map_err(crate::runtime::errors::driver_error)
    }
}
