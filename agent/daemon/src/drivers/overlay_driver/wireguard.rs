//! Requests about the host's WireGuard device.

use super::OverlayDriver;

/// A wrapper of the driver that makes the requests about the WireGuard device.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WireguardDevice<'a>(pub(crate) &'a OverlayDriver);

impl WireguardDevice<'_> {
    /// Why `wireguard-go` is not running, if it is needed and failed to start.
    pub(crate) async fn start_failure(self) -> Option<String> {
        self.0.call(|task| task.executor.wireguard_failure().map(str::to_owned)).await.flatten()
    }
}
