//! Repairs kernel state that other programs changed.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::path::PathBuf;

use weft_api::EndpointId;
use weft_collections::SortedMap;
use weft_planner::observed::Observed;
use weft_planner::op::{Egress, KernelOp, Place};
use weft_planner::publish::PublishedPort;

use super::Executor;
use crate::firewall::gateway::Gateway;
use crate::firewall::wireguard;
use crate::kernel::error::NetlinkError;
use crate::routing::egress;
use crate::watch::Notification;

pub(super) fn changes_egress(op: &KernelOp) -> bool {
    match op {
        KernelOp::RemoveLink { place: Place::Host, name } => weft_planner::names::is_ours(name),
        op => matches!(op, KernelOp::EnsureWayOut { .. } | KernelOp::RemoveWayOut { .. }),
    }
}

impl Executor {
    /// Subscribes to changes of our nftables rules, routing rules, routes and links.
    ///
    /// # Errors
    /// When a socket cannot be opened.
    pub fn subscribe(&mut self) -> Result<(), NetlinkError> {
        self.connections.subscribe()
    }

    /// Waits for a kernel change that may need repair. Never returns unless [`Self::subscribe`] was
    /// called. Links that this executor removes are reported too. Cancel safe.
    pub async fn notification(&mut self) -> Notification {
        poll_fn(move |cx| self.connections.poll_notification(cx)).await
    }

    /// Turns off what the next agent may not maintain, because it may be of another release.
    pub async fn shut_down(&mut self) {
        self.filters.disable_fast_path();
        self.stop_counting().await;
        self.netfilter.untracked.set_wireguard(&mut self.connections, None).await;
        let removed =
            async { self.connections.outside().await?.1.remove_table(wireguard::TABLE).await };
        if let Err(error) = removed.await {
            tracing::warn!(%error, "cannot remove the rule for WireGuard's source address");
        }
    }

    /// Sets the path of the Docker Engine's socket. While it exists, forwarding that Weft has
    /// enabled carries only Weft's traffic.
    pub fn set_engine_socket(&mut self, path: Option<PathBuf>) {
        self.forwarding.engine_socket = path;
    }

    /// Tracks the tunnels' packets again if the host's firewall now needs that. Call it when other
    /// programs' rules change.
    pub async fn verify_conntrack_exemption(&mut self) {
        self.netfilter.untracked.verify(&mut self.connections).await;
    }

    /// Updates the firewall and routing rules whose place depends on other programs' rules. Call it
    /// when those change. A failure is logged, and the next call or scan tries again.
    pub async fn adapt_to_host(&mut self) {
        let adapted = async {
            let (host, firewall) = self.connections.outside().await?;
            let accepted = firewall.reconcile_accept_rules(host).await;
            let routed = self.precedence.reconcile(host).await;
            accepted.and(routed).and(self.forwarding.restrict(&mut self.connections).await)
        };
        if let Err(error) = adapted.await {
            tracing::warn!(%error, "cannot adapt to the host's firewall and routing rules");
            self.connections.reset_after(&error);
        }
    }

    /// Restores the host's rules and routes for all networks in one step, and returns the
    /// operations that are left for [`Self::apply`]. This is faster than applying each network's
    /// operation separately, because each of those operations reads all rules again.
    pub async fn restore_rules(
        &mut self,
        observed: &Observed,
        mut ops: Vec<KernelOp>,
    ) -> Vec<KernelOp> {
        self.netfilter.restore_bridge_guard(&mut self.connections, observed).await;
        let (mut egresses, mut published) = (Vec::new(), SortedMap::new());
        for op in &ops {
            match op {
                KernelOp::EnsureWayOut { way: egress, .. } => egresses.push(egress),
                KernelOp::EnsurePublished { endpoint, ports } => {
                    published.insert(*endpoint, ports);
                }
                _ => {}
            }
        }
        let restored = self.restore_together(&egresses, &published).await;
        let repaired = async {
            let (host, firewall) = self.connections.outside().await?;
            Gateway::repair(firewall, host).await
        };
        match restored.and(repaired.await) {
            Ok(()) => ops.retain(|op| !matches!(op, KernelOp::EnsurePublished { .. })),
            Err(error) if error.lost_responses() => self.connections.reset(),
            Err(error) => tracing::warn!(%error, "cannot restore the host's rules in one step"),
        }
        ops
    }

    async fn restore_together(
        &mut self,
        egresses: &[&Egress],
        published: &SortedMap<EndpointId, &BTreeSet<PublishedPort>>,
    ) -> Result<(), NetlinkError> {
        if !egresses.is_empty() {
            let (host, firewall) = self.connections.outside().await?;
            egress::restore(host, firewall, egresses).await?;
            self.adapt_to_host().await;
        }
        if published.is_empty() {
            return Ok(());
        }
        for (endpoint, ports) in published {
            self.ports.hold(&self.connections.host, *endpoint, ports)?;
        }
        let (host, firewall) = self.connections.outside().await?;
        Gateway::publish(firewall, published).await?;
        let ports = published.values().copied().flatten().copied().collect();
        firewall.redirect_flows(host, &ports).await;
        Ok(())
    }
}
