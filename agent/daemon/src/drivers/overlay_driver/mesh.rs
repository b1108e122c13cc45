//! The overlay task's requests for mesh pairs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_api::driver::DriverError;
use weft_datapath::executor::MeshExecutor;
use weft_datapath::kernel::wireguard::PeerState;
use weft_planner::mesh::{Change, Layout, Observation};
use weft_planner::wireguard::{Encryption, PublicKey};

use super::OverlayDriver;
use super::task::netlink_error;

/// A wrapper of the driver that makes the requests about the tunnels of mesh pairs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MeshTunnels<'a>(pub(crate) &'a OverlayDriver);

impl MeshTunnels<'_> {
    /// Like [`OverlayDriver::set_encryption`], with the layout if the cluster has a mesh node.
    /// Returns once the kernel has both.
    pub(crate) async fn set_tunnels(
        self,
        (address, encryption): (IpAddr, Encryption),
        layout: Option<Layout>,
    ) -> Result<(), DriverError> {
        self.0
            .plan(move |task| {
                let has_mesh = layout.is_some();
                let is_changed =
                    MeshExecutor(&mut task.executor).set_layout(layout.unwrap_or_default());
                task.planner.set_address(address);
                task.planner.set_encryption(encryption);
                if is_changed || has_mesh != task.planner.has_mesh() {
                    task.planner.set_mesh(has_mesh);
                }
                Ok(())
            })
            .await
    }

    pub(crate) async fn observe_paths(self) -> Result<Observation, DriverError> {
        let read = self.0.query(|task| Box::pin(MeshExecutor(&mut task.executor).observe_paths()));
        read.await?.map_err(|error| netlink_error(&error).into())
    }

    pub(crate) async fn relayed_peers(self) -> Result<BTreeMap<PublicKey, PeerState>, DriverError> {
        let read = self.0.query(|task| Box::pin(MeshExecutor(&mut task.executor).relayed_peers()));
        read.await?.map_err(|error| netlink_error(&error).into())
    }

    pub(crate) async fn forwarded_bytes(self) -> Result<Vec<(PublicKey, u64)>, DriverError> {
        let read =
            self.0.query(|task| Box::pin(MeshExecutor(&mut task.executor).forwarded_bytes()));
        read.await?.map_err(|error| netlink_error(&error).into())
    }

    pub(crate) async fn change_paths(
        self,
        changes: Vec<(PublicKey, Change)>,
    ) -> Result<(), DriverError> {
        let changed = self.0.query(|task| {
            Box::pin(async move { MeshExecutor(&mut task.executor).change_paths(&changes).await })
        });
        changed.await?.map_err(|error| netlink_error(&error).into())
    }
}
