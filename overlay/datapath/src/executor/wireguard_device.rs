//! Creates, reads and removes the WireGuard device and its namespace.

use std::collections::{BTreeMap, BTreeSet};

use weft_planner::wireguard::{NAMESPACE, PublicKey, Wireguard};

use super::Executor;
use super::wireguard_source::WireguardSource;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace;
use crate::kernel::wireguard::{self, PeerState};

/// Why the host lacks the planned WireGuard device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WireguardFailure {
    /// `wireguard-go` cannot run. Holds the error.
    Unusable(String),
    /// Another program has this UDP port.
    PortTaken(u16),
}

impl WireguardFailure {
    fn of(error: &NetlinkError) -> Option<Self> {
        if let NetlinkError::WireguardPortTaken(port) = error {
            return Some(Self::PortTaken(*port));
        }
        error.is_wireguard_go_unusable().then(|| Self::Unusable(error.to_string()))
    }
}

impl Executor {
    pub(super) async fn ensure_wireguard(
        &mut self,
        device: &Wireguard,
        moved: &BTreeSet<PublicKey>,
    ) -> Result<(), NetlinkError> {
        let path = self.pin_path(NAMESPACE);
        let made = tokio::task::spawn_blocking(move || wireguard::make_place(&path));
        made.await
            .map_err(|e| NetlinkError::io("create a namespace", std::io::Error::other(e)))??;
        let host = self.connections.host.try_clone()?;
        let place = self.connections.wireguard().await?;
        let place = place.ok_or_else(|| NetlinkError::NamespaceGone(NAMESPACE.into()))?;
        let ensured = self.mesh.ensure(&host, place, device, moved).await;
        if matches!(ensured, Err(NetlinkError::NoWireguard)) {
            drop(self.remove_wireguard().await);
        }
        self.wireguard_failure = ensured.as_ref().err().and_then(WireguardFailure::of);
        ensured
    }

    /// Why the last attempt to set up the device has failed, if the host is the cause.
    pub const fn wireguard_failure(&self) -> Option<&WireguardFailure> {
        self.wireguard_failure.as_ref()
    }

    /// Removes the WireGuard device and its namespace. The device is deleted first to free its UDP
    /// port, because the kernel destroys a namespace asynchronously.
    pub(super) async fn remove_wireguard(&mut self) -> Result<(), NetlinkError> {
        self.wireguard_source = WireguardSource::of(None);
        self.mesh.device = None;
        self.wireguard_failure = None;
        let mut removed = Ok(());
        if let Some(place) = self.connections.wireguard().await? {
            removed = wireguard::remove(place).await;
        }
        self.connections.forget_wireguard();
        removed.and(namespace::unpin(self.pin_path(NAMESPACE)))
    }

    /// Reads the state of the WireGuard peers; empty if there is no device. Also triggers a
    /// handshake with the peers in `greeted`.
    ///
    /// # Errors
    /// When the kernel query fails.
    pub async fn wireguard_peers(
        &mut self,
        greeted: &BTreeSet<PublicKey>,
    ) -> Result<BTreeMap<PublicKey, PeerState>, NetlinkError> {
        match self.connections.wireguard().await? {
            Some(place) => {
                wireguard::start_handshakes(place, greeted).await?;
                wireguard::peers(place).await
            }
            None => Ok(BTreeMap::new()),
        }
    }
}
