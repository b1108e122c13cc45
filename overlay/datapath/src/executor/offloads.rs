//! Turns off the offloads that only cost CPU time in an encrypted network (ADR 100).

use weft_planner::op::{KernelOp, Origin};
use weft_planner::wireguard::DEVICE;

use crate::connections::Connections;
use crate::kernel::error::NetlinkError;
use crate::kernel::link;
use crate::kernel::offloads::{Offload, disable};

/// Adjusts the device of a successful operation. Traffic also works if this fails.
pub(super) async fn after(sockets: &mut Connections, op: &KernelOp) {
    if let Err(error) = adjust(sockets, op).await {
        tracing::debug!(%error, "cannot adjust the offloads of an encrypted network");
    }
}

async fn adjust(sockets: &mut Connections, op: &KernelOp) -> Result<(), NetlinkError> {
    match op {
        // WireGuard's device has already merged the received segments.
        KernelOp::EnsureVxlan { namespace, vxlan } if vxlan.origin == Origin::Wireguard => {
            disable(&sockets.network(namespace).await?.namespace, &vxlan.name, Offload::Receive)
        }
        // The kernel's WireGuard copies each segment into one buffer anyway. The TUN device of
        // `wireguard-go` needs scatter-gather for its segmentation offload.
        KernelOp::EnsureWireguard { .. } => {
            let Some(place) = sockets.wireguard().await? else { return Ok(()) };
            let device = link::find(&mut place.connection, DEVICE).await?;
            if device.is_none_or(|device| device.kind != "wireguard") {
                return Ok(());
            }
            disable(&place.namespace, DEVICE, Offload::ScatterGather)
        }
        _ => Ok(()),
    }
}
