//! Monitors host settings that may change while the agent runs: tracks the uplink's MTU, and raises
//! the limits of the kernel's neighbour tables.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use weft_api::Definition;
use weft_overlay::netlink::neighbour_tables::{self, LowThreshold};
use weft_overlay::netlink::{Connection, Namespace, NetlinkError, link::Link, uplink};

use super::Controller;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The MTU of the interface that holds the advertised address, in bytes.
#[derive(Debug)]
pub(super) struct UplinkMtu(AtomicU32);

impl UplinkMtu {
    pub(super) const fn new(mtu: u32) -> Self {
        Self(AtomicU32::new(mtu))
    }
}

impl Controller {
    /// The uplink's last observed MTU, in bytes.
    pub(crate) fn uplink_mtu(&self) -> u32 {
        self.uplink_mtu.0.load(Ordering::Relaxed)
    }

    /// Finds the interface that holds this host's address on the underlay.
    pub(crate) async fn uplink(&self) -> Option<Link> {
        let mut connection = Connection::open(&Namespace::current().ok()?).await.ok()?;
        uplink::find(&mut connection, self.settings.local_address).await.ok()?
    }

    /// Polls the host's settings until `stop`.
    pub(crate) async fn follow_host(&self, stop: CancellationToken) {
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
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            self.follow_uplink().await;
        }
    }

    /// Applies a changed uplink MTU. Does nothing if the uplink is missing or has lost its address.
    pub(crate) async fn follow_uplink(&self) {
        let Some(Link { name, mtu, .. }) = self.uplink().await else { return };
        let before = self.uplink_mtu.0.swap(mtu, Ordering::Relaxed);
        if before != mtu {
            tracing::info!(uplink = name, before, mtu, "uplink MTU changed");
            self.overlay.set_uplink_mtu(mtu).await;
            let [plain, encrypted] = [Definition::OVERLAY, Definition::ENCRYPTED_OVERLAY]
                .map(|driver| self.largest_mtu(driver));
            let of =
                move |network: &Definition| if network.is_encrypted() { encrypted } else { plain };
            // Ignore the error: this node is then not in a cluster, so it has no endpoints to
            // update.
            drop(self.node(move |node, now| node.note_mtu(of, now)).await);
        }
    }
}

fn raise() -> Result<Vec<LowThreshold>, NetlinkError> {
    neighbour_tables::raise(&Namespace::current()?)
}
