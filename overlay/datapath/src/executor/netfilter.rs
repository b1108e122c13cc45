//! Updates netfilter state after kernel operations: the rules that block containers from the VXLAN
//! port, that port's exemption from conntrack, and the conntrack entries of published ports.

use weft_planner::observed::Observed;
use weft_planner::op::{KernelOp, Origin};

use super::batch::Batch;
use super::bridge_guard::Target;
use crate::connections::Connections;
use crate::firewall::guard::NetworkGuard;
use crate::firewall::senders::SenderFilter;
use crate::firewall::{Firewall, untracked};
use crate::kernel::error::NetlinkError;

#[derive(Debug, Default)]
pub(super) struct Netfilter {
    /// The VXLAN address and port from which containers on the host's bridges are blocked even
    /// while this host has no endpoint. `None` if the block is needed only while the host has
    /// networks.
    pub(super) standing_guard: Option<Target>,
    pub(super) is_guard_released: bool,
    pub(super) senders: SenderFilter,
    /// The VXLAN port that is exempt from conntrack.
    untracked: Option<u16>,
}

impl Netfilter {
    /// Updates netfilter state after a successful operation.
    pub(super) async fn after(
        &mut self,
        sockets: &mut Connections,
        op: &KernelOp,
        batch: &mut Batch,
    ) {
        if let Err(error) = self.guard_after(sockets, op, batch).await {
            tracing::warn!(%error, "cannot update the nftables rules");
        }
        let done = match op {
            KernelOp::EnsureVxlan { vxlan, .. }
                if vxlan.origin == Origin::Host && batch.untracked != Some(vxlan.port) =>
            {
                let ensured = self.ensure_notrack(sockets, vxlan.port).await;
                ensured.map(|()| batch.untracked = Some(vxlan.port))
            }
            KernelOp::RemoveNamespace { .. } => self.track_without_networks(sockets).await,
            _ => return,
        };
        report(done);
    }

    async fn guard_after(
        &mut self,
        sockets: &mut Connections,
        op: &KernelOp,
        batch: &mut Batch,
    ) -> Result<(), NetlinkError> {
        match op {
            KernelOp::EnsureVxlan { namespace, vxlan } => {
                let network = sockets.network(namespace).await?;
                let inside = &mut Firewall::open(&network.namespace).await?;
                let guard = NetworkGuard::read(inside).await?;
                NetworkGuard { vxlan_port: Some(vxlan.port), ..guard }.apply(inside).await?;
                if let Some(target) = Target::of(vxlan).filter(|it| batch.guarded != Some(*it)) {
                    self.ensure_bridge_guard(sockets, target).await?;
                    batch.guarded = Some(target);
                }
            }
            KernelOp::RemoveNamespace { .. } => self.remove_unused_bridge_guard(sockets).await?,
            KernelOp::EnsurePublished { ports, .. } => {
                let (host, firewall) = sockets.outside().await?;
                firewall.redirect_flows(host, ports).await;
            }
            _ => {}
        }
        Ok(())
    }

    /// Repairs the conntrack exemption, or removes one that a saved ruleset has brought back.
    pub(super) async fn verify(&mut self, sockets: &mut Connections, observed: &Observed) {
        let devices = observed.namespaces.values().flat_map(|there| there.vxlans.values());
        let unencrypted =
            devices.map(|device| &device.shape).find(|shape| shape.origin == Origin::Host);
        if let Some(port) = unencrypted.map(|shape| shape.port) {
            let compared = self.restore_notrack(sockets, port).await;
            report(compared);
        } else {
            report(self.track_without_networks(sockets).await);
        }
    }

    async fn ensure_notrack(
        &mut self,
        sockets: &mut Connections,
        port: u16,
    ) -> Result<(), NetlinkError> {
        let host = sockets.host.try_clone()?;
        let is_exempt = sockets.outside().await?.1.ensure_notrack(&host, port).await?;
        self.untracked = is_exempt.then_some(port);
        Ok(())
    }

    async fn restore_notrack(
        &mut self,
        sockets: &mut Connections,
        port: u16,
    ) -> Result<(), NetlinkError> {
        // If the VXLAN port is exempt from conntrack, check again that this is safe. The host may
        // have gained firewall rules that need conntrack, in which case the exemption is removed.
        if self.untracked == Some(port) { self.ensure_notrack(sockets, port).await } else { Ok(()) }
    }

    async fn track_without_networks(
        &mut self,
        sockets: &mut Connections,
    ) -> Result<(), NetlinkError> {
        if sockets.has_networks()? {
            return Ok(());
        }
        super::peer_counters::remove(sockets).await;
        self.untracked = None;
        sockets.outside().await?.1.remove_table(untracked::TABLE).await
    }
}

/// Logs the error without failing, because VXLAN traffic also works without the exemption.
fn report(outcome: Result<(), NetlinkError>) {
    if let Err(error) = outcome {
        tracing::warn!(%error, "cannot update the conntrack exemption for VXLAN");
    }
}
