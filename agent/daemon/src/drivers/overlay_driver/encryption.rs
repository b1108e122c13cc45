//! The data path's side of `weft network encrypt`.

use weft_api::driver::DriverError;
use weft_api::{Definition, EndpointId, NetworkId};
use weft_datapath::kernel::error::NetlinkError;
use weft_planner::{EncryptionPlan, PlanError, names};

use super::task::netlink_error;
use super::{OverlayDriver, OverlayTask, stopping};

/// The requests about encryption to the overlay task.
#[derive(Debug, Clone)]
pub(crate) struct EncryptionDriver(pub(crate) OverlayDriver);

impl EncryptionDriver {
    /// Applies a plan, and returns once the kernel has changed.
    pub(crate) async fn set_encryption_plan(
        &self,
        plan: EncryptionPlan,
    ) -> Result<(), DriverError> {
        self.0
            .plan(move |task| {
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
        self.0.plan(retry).await?;
        let observed = self.0.query(|task| Box::pin(task.executor.observe())).await?;
        Ok(observed.map_err(|error| netlink_error(&error))?.wireguard.is_some())
    }

    /// Names the networks that this host could not have if they were encrypted.
    pub(crate) async fn unfit_for_encryption(
        &self,
        networks: Vec<Definition>,
    ) -> Result<Vec<(String, PlanError)>, DriverError> {
        let checked = self.0.call(move |task| {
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
        self.0.query(|task| Box::pin(fixed_mtus(task, networks))).await
    }

    /// Names the networks that do not use only WireGuard, according to the kernel.
    pub(crate) async fn unswitched(
        &self,
        networks: Vec<(NetworkId, String)>,
    ) -> Result<Vec<String>, DriverError> {
        let found = self.0.query(|task| Box::pin(unswitched(task, networks))).await?;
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
