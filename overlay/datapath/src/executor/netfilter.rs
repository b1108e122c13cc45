//! Updates netfilter state after kernel operations: the rules that block containers from the VXLAN
//! port, that port's exemption from conntrack, and the conntrack entries of published ports.

use weft_planner::observed::Observed;
use weft_planner::op::{KernelOp, Origin};
use weft_planner::wireguard::NAMESPACE;

use super::Executor;
use super::bridge_guard::Target;
use crate::firewall::Firewall;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace;

impl Executor {
    /// Updates netfilter state after a successful operation.
    pub(super) async fn untrack(&mut self, op: &KernelOp) {
        if let Err(error) = self.guard_after(op).await {
            tracing::warn!(%error, "cannot update the nftables rules");
        }
        let done = match op {
            KernelOp::EnsureVxlan { vxlan, .. } if vxlan.origin == Origin::Host => {
                self.ensure_notrack(vxlan.port).await
            }
            KernelOp::RemoveNamespace { .. } => self.track_without_networks().await,
            _ => return,
        };
        report(done);
    }

    async fn guard_after(&mut self, op: &KernelOp) -> Result<(), NetlinkError> {
        match op {
            KernelOp::EnsureVxlan { namespace, vxlan } => {
                let network = self.connections.network(namespace).await?;
                Firewall::open(&network.namespace).await?.guard_vxlan_port(vxlan.port).await?;
                if let Some(target) = Target::of(vxlan) {
                    self.ensure_bridge_guard(target).await?;
                }
            }
            KernelOp::RemoveNamespace { .. } => self.remove_unused_bridge_guard().await?,
            KernelOp::EnsurePublished { ports, .. } => {
                let (host, firewall) = self.connections.outside().await?;
                firewall.redirect_flows(host, ports).await;
            }
            _ => {}
        }
        Ok(())
    }

    /// Restores conntrack exemption rules that were deleted.
    pub(super) async fn reconcile_notrack(&mut self, observed: &Observed) {
        let devices = observed.namespaces.values().flat_map(|there| there.vxlans.values());
        let unencrypted =
            devices.map(|device| &device.shape).find(|shape| shape.origin == Origin::Host);
        if let Some(port) = unencrypted.map(|shape| shape.port) {
            let compared = self.restore_notrack(port).await;
            report(compared);
        }
    }

    async fn ensure_notrack(&mut self, port: u16) -> Result<(), NetlinkError> {
        let host = self.connections.host.try_clone()?;
        self.connections.outside().await?.1.ensure_notrack(&host, port).await?;
        self.untracked =
            self.connections.outside().await?.1.has_notrack(port).await?.then_some(port);
        Ok(())
    }

    async fn restore_notrack(&mut self, port: u16) -> Result<(), NetlinkError> {
        // If the VXLAN port is exempt from conntrack, check again that this is safe. The host may
        // have gained firewall rules that need conntrack, in which case the exemption is removed.
        if self.untracked == Some(port) { self.ensure_notrack(port).await } else { Ok(()) }
    }

    pub(super) fn has_networks(&self) -> Result<bool, NetlinkError> {
        Ok(namespace::list_pinned(self.connections.pins())?.iter().any(|name| name != NAMESPACE))
    }

    async fn track_without_networks(&mut self) -> Result<(), NetlinkError> {
        if self.has_networks()? {
            return Ok(());
        }
        self.stop_counting().await;
        self.untracked = None;
        self.connections.outside().await?.1.track().await
    }
}

/// Logs the error without failing, because VXLAN traffic also works without the exemption.
fn report(outcome: Result<(), NetlinkError>) {
    if let Err(error) = outcome {
        tracing::warn!(%error, "cannot update the conntrack exemption for VXLAN");
    }
}
