//! Monitors host settings that may change while the agent runs: tracks the uplink's MTU, and raises
//! the limits of the kernel's neighbour tables.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use weft_api::Definition;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::link::Link;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::kernel::neighbour_tables::{self, LowThreshold};
use weft_datapath::routing::uplink;
use weft_node::Observation;

use crate::core::CoreHandle;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::runtime::settings::Settings;

/// The kernel sends no notification when another program changes a sysctl.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The interface that holds this host's address on the underlay.
#[derive(Debug)]
pub(crate) struct Uplink {
    core: CoreHandle,
    settings: Arc<Settings>,
    overlay: OverlayDriver,
    mtu: AtomicU32,
}

impl Uplink {
    pub(crate) fn new(core: CoreHandle, settings: Arc<Settings>, overlay: OverlayDriver) -> Self {
        Self { mtu: AtomicU32::new(settings.uplink_mtu), core, settings, overlay }
    }

    /// The uplink's last observed MTU, in bytes.
    pub(crate) fn mtu(&self) -> u32 {
        self.mtu.load(Ordering::Relaxed)
    }

    /// Finds the interface that holds this host's address on the underlay.
    pub(crate) async fn link(&self) -> Option<Link> {
        let mut connection = Connection::open(&Namespace::current().ok()?).await.ok()?;
        uplink::find(&mut connection, self.settings.local_address).await.ok()?
    }

    /// Polls the host's settings.
    pub(crate) async fn monitor(self: Arc<Self>) {
        let mut refused = false;
        loop {
            match tokio::task::spawn_blocking(raise).await {
                Ok(Ok(raised)) => {
                    refused = false;
                    for LowThreshold { key, is, wanted } in raised {
                        tracing::info!(setting = key, before = is, now = wanted, "limit raised");
                    }
                }
                Ok(Err(error)) if !std::mem::replace(&mut refused, true) => {
                    tracing::warn!(%error, "cannot raise the neighbour table limits");
                }
                Ok(Err(_)) | Err(_) => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            self.refresh().await;
        }
    }

    /// Applies a changed uplink MTU. Does nothing if the uplink is missing or has lost its address.
    pub(crate) async fn refresh(&self) {
        let Some(Link { name, mtu, .. }) = self.link().await else { return };
        let before = self.mtu.swap(mtu, Ordering::Relaxed);
        if before != mtu {
            tracing::info!(uplink = name, before, mtu, "uplink MTU changed");
            self.overlay.set_uplink_mtu(mtu).await;
            self.record_mtus().await;
        }
    }

    /// Updates the MTU in the records of the local endpoints.
    pub(crate) async fn record_mtus(&self) {
        let [plain, encrypted] = [Definition::OVERLAY, Definition::ENCRYPTED_OVERLAY]
            .map(|driver| self.largest_mtu(driver));
        self.core.notify(Observation::Mtus { plain, encrypted }).await;
    }

    /// Returns the largest MTU for a network with this driver: the uplink's MTU minus the
    /// encapsulation overhead.
    pub(crate) fn largest_mtu(&self, driver: &str) -> u32 {
        let is_encrypted = driver == Definition::ENCRYPTED_OVERLAY;
        let overhead = weft_planner::mtu::overhead(self.settings.advertise.ip(), is_encrypted);
        self.mtu().saturating_sub(overhead)
    }
}

fn raise() -> Result<Vec<LowThreshold>, NetlinkError> {
    neighbour_tables::raise(&Namespace::current()?)
}
