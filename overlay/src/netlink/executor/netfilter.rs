//! Netfilter state that follows operations: the guards of the VXLAN port, its exemption from
//! conntrack, and the flows of published ports.

use super::Executor;
use super::bridge_guard::Target;
use crate::netlink::error::NetlinkError;
use crate::netlink::namespace;
use crate::netlink::nft::Firewall;
use crate::observed::Observed;
use crate::op::{KernelOp, Origin};
use crate::wireguard::NAMESPACE;

impl Executor {
    /// Does what belongs to an operation that was carried out.
    pub(super) async fn untrack(&mut self, op: &KernelOp) {
        if let Err(error) = self.guard_after(op).await {
            tracing::warn!(%error, "the packet filter was not updated");
        }
        let done = match op {
            KernelOp::EnsureVxlan { vxlan, .. } if vxlan.origin == Origin::Host => {
                self.pass_by(vxlan.port).await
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

    /// Rules of ours that somebody took away are made again.
    pub(super) async fn compare_tracking(&mut self, observed: &Observed) {
        let devices = observed.namespaces.values().flat_map(|there| there.vxlans.values());
        let plain = devices.map(|device| &device.shape).find(|shape| shape.origin == Origin::Host);
        if let Some(port) = plain.map(|shape| shape.port) {
            let compared = self.pass_by_again(port).await;
            report(compared);
        }
    }

    async fn pass_by(&mut self, port: u16) -> Result<(), NetlinkError> {
        let host = self.connections.host.try_clone()?;
        self.connections.outside().await?.1.pass_by(&host, port).await?;
        self.untracked = self.connections.outside().await?.1.passes_by(port).await?.then_some(port);
        Ok(())
    }

    async fn pass_by_again(&mut self, port: u16) -> Result<(), NetlinkError> {
        // Rules of the host that mind may have come since.
        if self.untracked == Some(port) { self.pass_by(port).await } else { Ok(()) }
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

/// Packets pass either way.
fn report(outcome: Result<(), NetlinkError>) {
    if let Err(error) = outcome {
        tracing::warn!(%error, "the host keeps connections of tunnels");
    }
}
