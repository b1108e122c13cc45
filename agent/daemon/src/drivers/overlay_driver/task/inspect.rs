//! Compares one network's kernel state with the desired state, for diagnostics.

use tokio::sync::oneshot;
use weft_agent_diagnostics::trace::side::Kernel;
use weft_api::NetworkId;
use weft_api::driver::DriverError;
use weft_api::error::Error;
use weft_planner::names;
use weft_planner::op::KernelOp;

use super::{OverlayTask, RestoreState, netlink_error};

/// The reply channel of an inspection.
pub(in crate::drivers::overlay_driver) type InspectReply =
    oneshot::Sender<Result<Kernel, DriverError>>;

impl OverlayTask {
    /// Reads a network's kernel state without changing it. All earlier requests have been applied,
    /// so any difference from the desired state was caused by another program.
    pub(super) async fn inspect(&mut self, network: NetworkId) -> Result<Kernel, DriverError> {
        if matches!(self.restore_state, RestoreState::Restoring(_)) {
            return Err(Error::unavailable("the agent is starting").into());
        }
        let mut observed = self.executor.observe().await.map_err(|e| netlink_error(&e))?;
        let mut amiss = self.planner.reconcile(&observed, self.sync_state).ops;
        let name = names::namespace(network);
        amiss.retain(|op| concerns(op, &name));
        let there = observed.namespaces.remove(&name).unwrap_or_default();
        Ok(Kernel { there, amiss, is_unattended: false })
    }
}

/// Returns whether an operation creates an object on the network's packet path.
fn concerns(op: &KernelOp, network: &str) -> bool {
    match op {
        KernelOp::EnsureNamespace { name: namespace }
        | KernelOp::EnsureBridge { namespace, .. }
        | KernelOp::EnsureVxlan { namespace, .. }
        | KernelOp::EnsureEndpoint { namespace, .. }
        | KernelOp::EnsureHanded { namespace, .. }
        | KernelOp::EnsureLimits { namespace, .. }
        | KernelOp::EnsureWayOut { namespace, .. }
        | KernelOp::ReplaceFdb { namespace, .. }
        | KernelOp::ReplaceNeighbour { namespace, .. } => namespace == network,
        KernelOp::EnsureWireguard { .. } => true,
        KernelOp::RemoveNamespace { .. }
        | KernelOp::RemoveWireguard
        | KernelOp::RemoveWayOut { .. }
        | KernelOp::EnsurePublished { .. }
        | KernelOp::RemovePublished { .. }
        | KernelOp::RemoveLink { .. }
        | KernelOp::RemoveFdb { .. }
        | KernelOp::RemoveNeighbour { .. }
        | KernelOp::Announce { .. } => false,
    }
}
