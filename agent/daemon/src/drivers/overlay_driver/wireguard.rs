//! The overlay driver's calls for WireGuard: peers, paths and `weft network encrypt`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::driver::DriverError;
use weft_api::{Definition, EndpointId, NetworkId};
use weft_datapath::executor::WireguardFailure;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::wireguard::PeerState;
use weft_planner::mesh::{Change, Layout, Observation};
use weft_planner::wireguard::{Encryption, PublicKey};
use weft_planner::{EncryptionPlan, PlanError, names};

use super::task::netlink_error;
use super::{OverlayDriver, OverlayTask, stopping};

impl OverlayDriver {
    /// Sets this node's keys and the members that have keys. With a layout, the host has the device
    /// even without an encrypted network. Returns once the kernel has changed.
    pub(crate) async fn set_tunnels(
        &self,
        (address, encryption): (IpAddr, Encryption),
        layout: Option<Layout>,
    ) -> Result<(), DriverError> {
        self.plan(move |task| {
            let holds = layout.is_some();
            let is_changed = task.executor.set_mesh_layout(layout.unwrap_or_default());
            task.planner.set_address(address);
            task.planner.set_encryption(encryption);
            if is_changed {
                task.planner.retry_wireguard();
            }
            task.planner.hold_wireguard(holds);
            Ok(())
        })
        .await
    }

    /// Removes the device, unless an encrypted network needs it.
    pub(crate) async fn release_wireguard(&self) -> Result<(), DriverError> {
        self.plan(|task| {
            task.planner.hold_wireguard(false);
            Ok(())
        })
        .await
    }

    pub(crate) async fn observe_paths(&self) -> Result<Observation, DriverError> {
        let read = self.query(|task| Box::pin(task.executor.observe_paths()));
        read.await?.map_err(|error| netlink_error(&error).into())
    }

    pub(crate) async fn relayed_peers(
        &self,
    ) -> Result<BTreeMap<PublicKey, PeerState>, DriverError> {
        let read = self.query(|task| Box::pin(task.executor.relayed_peers()));
        read.await?.map_err(|error| netlink_error(&error).into())
    }

    pub(crate) async fn forwarded_bytes(&self) -> Result<Vec<(PublicKey, u64)>, DriverError> {
        let read = self.query(|task| Box::pin(task.executor.forwarded_bytes()));
        read.await?.map_err(|error| netlink_error(&error).into())
    }

    pub(crate) async fn change_paths(
        &self,
        changes: Vec<(PublicKey, Change)>,
    ) -> Result<(), DriverError> {
        let changed =
            self.query(|task| Box::pin(async move { task.executor.change_paths(&changes).await }));
        changed.await?.map_err(|error| netlink_error(&error).into())
    }

    /// Reads the state of this host's WireGuard peers, which is empty while no encrypted network is
    /// in use here. Triggers a handshake with the peers in `greeted`.
    ///
    /// # Errors
    /// The kernel query fails.
    pub async fn encrypted_peers(
        &self,
        greeted: BTreeSet<PublicKey>,
    ) -> Result<BTreeMap<PublicKey, PeerState>, DriverError> {
        let peers =
            self.query(|it| Box::pin(async move { it.executor.wireguard_peers(&greeted).await }));
        peers.await?.map_err(|error| netlink_error(&error).into())
    }

    /// Why the host lacks the planned device, if the host is the cause.
    pub(crate) async fn wireguard_failure(&self) -> Option<WireguardFailure> {
        self.call(|task| task.executor.wireguard_failure().cloned()).await.flatten()
    }

    /// Applies a plan, and returns once the kernel has changed.
    pub(crate) async fn set_encryption_plan(
        &self,
        plan: EncryptionPlan,
    ) -> Result<(), DriverError> {
        self.plan(move |task| {
            task.planner.set_encryption_plan(plan);
            Ok(())
        })
        .await
    }

    /// Creates the plan's WireGuard device if an earlier attempt has failed. Returns whether the
    /// device is up.
    pub(crate) async fn ensure_wireguard(&self) -> Result<bool, DriverError> {
        let retry = |task: &mut OverlayTask| {
            task.planner.retry_wireguard();
            Ok(())
        };
        self.plan(retry).await?;
        let observed = self.query(|task| Box::pin(task.executor.observe())).await?;
        Ok(observed.map_err(|error| netlink_error(&error))?.wireguard.is_some())
    }

    /// Names the networks that this host could not have if they were encrypted.
    pub(crate) async fn unfit_for_encryption(
        &self,
        networks: Vec<Definition>,
    ) -> Result<Vec<(String, PlanError)>, DriverError> {
        let checked = self.call(move |task| {
            let error = |it: &Definition| task.planner.check_encryption(it).err();
            networks.iter().filter_map(|it| Some((it.name.clone(), error(it)?))).collect()
        });
        checked.await.ok_or_else(stopping)
    }

    /// Finds the endpoints whose MTU cannot be lowered to that of an encrypted network.
    pub(crate) async fn fixed_mtus(
        &self,
        networks: Vec<NetworkId>,
    ) -> Result<Vec<(EndpointId, NetlinkError)>, DriverError> {
        self.query(|task| Box::pin(fixed_mtus(task, networks))).await
    }

    /// Names the networks that do not use only WireGuard, according to the kernel.
    pub(crate) async fn unswitched(
        &self,
        networks: Vec<(NetworkId, String)>,
    ) -> Result<Vec<String>, DriverError> {
        let found = self.query(|task| Box::pin(unswitched(task, networks))).await?;
        found.map_err(|error| netlink_error(&error).into())
    }
}

async fn fixed_mtus(
    task: &mut OverlayTask,
    networks: Vec<NetworkId>,
) -> Vec<(EndpointId, NetlinkError)> {
    let mut found = Vec::new();
    for network in networks {
        let Some((mtu, changes)) = task.planner.mtu_changes(network) else { continue };
        for (id, op) in changes {
            found.extend(task.executor.check_mtu_change(&op, mtu).await.err().map(|it| (id, it)));
        }
    }
    found
}

async fn unswitched(
    task: &mut OverlayTask,
    networks: Vec<(NetworkId, String)>,
) -> Result<Vec<String>, NetlinkError> {
    let (observed, mut found) = (task.executor.observe().await?, Vec::new());
    for (id, name) in networks {
        if !task.planner.has_switched(id, &observed)
            || task.executor.has_transit(&names::namespace(id)).await?
        {
            found.push(name);
        }
    }
    Ok(found)
}
