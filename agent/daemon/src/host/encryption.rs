//! Runs this host's tasks in `weft network encrypt`. `weft_node::encryption` makes the decisions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_agent_diagnostics::doctor::encryption::remedy;
use weft_agent_diagnostics::doctor::paths::{self, Shortfall};
use weft_api::NodeId;
use weft_node::Node;
use weft_node::Observation;
use weft_node::encryption::{Inspection, Obstacle, Step, Task};

use super::{Uplink, WireGuard, kernel_release};
use crate::control::Answer;
use crate::core::{CoreHandle, Snapshot};
use crate::drivers::overlay_driver::OverlayDriver;
use crate::runtime::errors::driver_error;

/// An older measurement of a path is repeated.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(3);
/// Long enough for the measurements in a LAN.
const TEST_TIMEOUT: Duration = Duration::from_millis(100);

/// Passes the node's plan to the data path, and inspects the result.
#[derive(Debug, Clone)]
pub(crate) struct EncryptionTasks {
    pub(crate) core: CoreHandle,
    pub(crate) overlay: OverlayDriver,
    pub(crate) uplink: Arc<Uplink>,
    pub(crate) wireguard: Arc<WireGuard>,
}

impl EncryptionTasks {
    /// Runs until the agent stops.
    pub(crate) async fn run(self) {
        let has_task = |it: &Snapshot| it.activity.has_encryption_task;
        let (mut switched, mut last_step, mut was_preparing) = (Vec::new(), None, false);
        while self.core.wait_for_snapshot(Duration::MAX, has_task).await.is_ok() {
            let task = self.core.with_node(Node::poll_encryption_task).await;
            let Ok(Some(Task { plan, inspections })) = task else { continue };
            for Inspection { step, .. } in &inspections {
                if last_step.replace(*step) != Some(*step) {
                    tracing::info!(%step, "encrypting networks");
                }
            }
            let (has_changed, is_preparing) = (plan.networks != switched, plan.is_preparing);
            switched.clone_from(&plan.networks);
            if std::mem::replace(&mut was_preparing, is_preparing) != is_preparing {
                // The inspections report a device that is missing.
                drop(self.wireguard.update_peers().await);
            }
            let applied = self.overlay.set_encryption_plan(plan).await.map_err(driver_error);
            if has_changed {
                self.uplink.record_mtus().await;
            }
            for inspection in inspections {
                let found = match &applied {
                    Ok(()) => self.inspect(&inspection).await,
                    Err(error) => Err(error.clone()),
                };
                let found = found.unwrap_or_else(|error| vec![Obstacle::Kernel(error.message)]);
                self.core.notify(Observation::Inspected(inspection, found)).await;
            }
        }
    }

    async fn inspect(&self, inspection: &Inspection) -> Answer<Vec<Obstacle>> {
        let mut found = Vec::new();
        match inspection.step {
            Step::Check => {
                if let Err(error) = self.wireguard.prepare().await {
                    let hint = remedy(error.obstacle, &kernel_release());
                    found.push(Obstacle::NoWireguard { error: error.text, hint });
                }
                found.extend(self.mtu_obstacles(inspection).await?);
            }
            Step::Start => {
                if !self.overlay.ensure_wireguard().await.map_err(driver_error)? {
                    found.push(Obstacle::Kernel("the WireGuard device is missing".to_owned()));
                }
            }
            Step::Connect => found.extend(self.path_obstacles(inspection).await?),
            Step::ConnectBack => {
                found.extend(self.path_obstacles(inspection).await?);
                found.extend(self.mtu_obstacles(inspection).await?);
            }
            Step::Switch => {
                let networks = inspection.networks.clone();
                let plaintext = self.overlay.unswitched(networks).await.map_err(driver_error)?;
                found.extend(plaintext.into_iter().map(Obstacle::Plaintext));
                found.extend(self.mtu_obstacles(inspection).await?);
            }
        }
        Ok(found)
    }

    /// Finds the peers that large packets do not reach. The command repeats its request, so this
    /// need not wait for a slow measurement.
    async fn path_obstacles(&self, inspection: &Inspection) -> Answer<Vec<Obstacle>> {
        let now = Instant::now();
        let since = now.checked_sub(MEASUREMENT_AGE_MAX).unwrap_or(now);
        let measured = self.wireguard.paths.test(&inspection.peers, since, TEST_TIMEOUT).await;
        let state = self.core.state().await?;
        let networks =
            || state.definitions().filter(|it| it.is_encrypted()).chain(&inspection.unencrypted);
        let obstacle = |peer: &NodeId| match measured.get(peer) {
            None => Some(Obstacle::NoSession(*peer)),
            Some(path) => Some(match paths::shortfall(&state, *peer, path, networks())? {
                Shortfall::EarlierRelease => Obstacle::NarrowPathToEarlierRelease(*peer),
                Shortfall::BelowMinimum(_) | Shortfall::Fragments => Obstacle::NarrowPath(*peer),
            }),
        };
        Ok(inspection.peers.iter().filter_map(obstacle).collect())
    }

    /// Finds the networks and containers that cannot have the lower MTU.
    async fn mtu_obstacles(&self, inspection: &Inspection) -> Answer<Vec<Obstacle>> {
        let networks = self.overlay.unfit_for_encryption(inspection.unencrypted.clone()).await;
        let networks = networks.map_err(driver_error)?.into_iter();
        let mut found: Vec<_> = networks
            .map(|(network, error)| Obstacle::Mtu { network, error: error.to_string() })
            .collect();
        // All steps test the same containers, so that none fails only after the commit.
        let ids = inspection.networks.iter().map(|it| it.0).collect();
        for (id, error) in self.overlay.fixed_mtus(ids).await.map_err(driver_error)? {
            let name = self.core.read_endpoints(move |all| all.get(id).map(|it| it.called()));
            let error = error.to_string();
            found.extend(name.await?.map(|name| Obstacle::Container { name, error }));
        }
        Ok(found)
    }
}
