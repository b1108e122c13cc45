//! Updates netfilter state after kernel operations: the rules that block containers from the VXLAN
//! port, the tunnels' exemption from conntrack, and the conntrack entries of published ports.

use weft_planner::observed::Observed;
use weft_planner::op::{KernelOp, Origin};

use super::batch::Batch;
use super::bridge_guard::Target;
use super::untracked::Untracked;
use crate::connections::Connections;
use crate::firewall::Firewall;
use crate::firewall::guard::NetworkGuard;
use crate::firewall::senders::SenderFilter;
use crate::kernel::error::NetlinkError;

#[derive(Debug, Default)]
pub(super) struct Netfilter {
    /// The VXLAN address and port from which containers on the host's bridges are blocked even
    /// while this host has no endpoint. `None` if the block is needed only while the host has
    /// networks.
    pub(super) standing_guard: Option<Target>,
    pub(super) is_guard_released: bool,
    pub(super) senders: SenderFilter,
    pub(super) untracked: Untracked,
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
        match op {
            KernelOp::EnsureVxlan { vxlan, .. }
                if vxlan.origin == Origin::Host && batch.untracked != Some(vxlan.port) =>
            {
                self.untracked.set_vxlan_port(sockets, Some(vxlan.port)).await;
                batch.untracked = Some(vxlan.port);
            }
            KernelOp::RemoveNamespace { .. } => self.clean_up_without_networks(sockets).await,
            KernelOp::RemoveWireguard => self.untracked.set_wireguard(sockets, None).await,
            _ => {}
        }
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
                let target = Target::of(vxlan);
                if batch.guarded != Some(target) {
                    self.add_bridge_guard(sockets, target).await?;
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
        let mut devices = observed.namespaces.values().flat_map(|there| there.vxlans.values());
        if !devices.any(|device| device.shape.origin == Origin::Host) {
            self.untracked.forget_vxlan_port();
            self.clean_up_without_networks(sockets).await;
        }
        self.untracked.verify(sockets).await;
    }

    async fn clean_up_without_networks(&mut self, sockets: &mut Connections) {
        match sockets.has_networks() {
            Ok(true) => {}
            Ok(false) => {
                super::peer_counters::remove(sockets).await;
                self.untracked.set_vxlan_port(sockets, None).await;
            }
            Err(error) => tracing::warn!(%error, "cannot list the host's networks"),
        }
    }
}
