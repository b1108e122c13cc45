//! Keeps the eBPF fast path in step with kernel operations. Fast path errors never fail an
//! operation, because the bridge path always works.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_planner::observed::Observed;
use weft_planner::op::{EndpointLink, HandedLink, KernelOp, Place};
use weft_planner::wireguard::NAMESPACE;

use super::Executor;
use crate::kernel::connection::Side;
use crate::kernel::error::NetlinkError;
use crate::kernel::traffic::Traffic;
use crate::kernel::{link, namespace};
use crate::programs::fast_path::{self, FastPath, HostConditions, LinkUsage, LocalVtep, Status};

impl Executor {
    /// Starts the fast path, or disables it if `own` is `None`. Call it before the first operation:
    /// it removes the fast path of an earlier run.
    ///
    /// # Errors
    /// The kernel is older than 5.10, lacks a feature, or denies its use. Packets then take the
    /// bridge path.
    pub async fn start_shortcut(&mut self, own: Option<LocalVtep>) -> Result<(), NetlinkError> {
        self.adopt_balancer().await;
        let adopted = self.adopt_policy_filter().await;
        let started = self.try_start_fast_path(own.filter(|_| adopted.is_ok())).await.and(adopted);
        self.share_transit_filters();
        self.share_policy_filters();
        self.fast_path_failure = started.as_ref().err().map(ToString::to_string);
        started
    }

    async fn try_start_fast_path(&mut self, own: Option<LocalVtep>) -> Result<(), NetlinkError> {
        self.fast_path = None;
        let mut networks = namespace::list_pinned(self.connections.pins())?;
        networks.retain(|name| name != NAMESPACE);
        let usage = if networks.is_empty() { LinkUsage::Nothing } else { LinkUsage::Packets };
        self.remove_previous_fast_path(networks).await?;
        if let Some(own) = own {
            let host_conditions = self.host_conditions(usage, own.port).await?;
            let namespace = self.connections.host.try_clone()?;
            let connection = self.connections.host().await?;
            let mut host = Side { connection, namespace: &namespace };
            self.fast_path = Some(FastPath::start(own, &mut host, host_conditions).await?);
        }
        Ok(())
    }

    /// Removes the fast path of an earlier agent process. Continues after a failure, because any
    /// eBPF program that remains would forward packets according to stale maps.
    async fn remove_previous_fast_path(
        &mut self,
        networks: Vec<String>,
    ) -> Result<(), NetlinkError> {
        let mut outcome = fast_path::detach_from_host(self.connections.host().await?).await;
        for name in networks {
            let retired = match self.connections.network(&name).await {
                Ok(network) => fast_path::detach_from_network(&mut network.connection).await,
                Err(error) => Err(error),
            };
            outcome = outcome.and(retired);
        }
        outcome.and(fast_path::remove_transit_veths(self.connections.host().await?).await)
    }

    async fn host_conditions(
        &mut self,
        usage: LinkUsage,
        port: u16,
    ) -> Result<HostConditions, NetlinkError> {
        let host = self.connections.host.try_clone()?;
        let firewall = self.connections.outside().await?.1;
        let watched = firewall.watches_tunnels(port).await?;
        Ok(HostConditions { usage, watched, filters_output: firewall.filters_output(&host).await? })
    }

    /// Disables the fast path when the agent stops, so that all packets use the bridge and the
    /// VXLAN device. The next agent may be a release without the fast path. If the agent is killed,
    /// this is not called and the fast path keeps working.
    pub fn rest_shortcut(&mut self) {
        report(self.fast_path.as_mut().map_or(Ok(()), FastPath::disable));
    }

    /// The fast path's status; `None` if it is not running.
    pub fn shortcut(&self) -> Option<Status> {
        self.fast_path.as_ref().map(FastPath::status)
    }

    /// The fast path's traffic to and from a host.
    pub fn shortcut_traffic(&self, host: IpAddr) -> Traffic {
        self.fast_path.as_ref().map(|fast_path| fast_path.traffic(host)).unwrap_or_default()
    }

    /// Why the fast path failed to start, or why it carries only some packets.
    pub fn shortcut_failure(&self) -> Option<&str> {
        self.fast_path_failure.as_deref().or_else(|| self.fast_path.as_ref()?.restriction())
    }

    /// Removes from the fast path the objects that an operation is about to delete or rate-limit.
    pub(super) async fn precede(&mut self, op: &KernelOp) {
        if self.fast_path.is_some() {
            let preceded = self.try_precede(op).await;
            report(preceded);
        }
    }

    async fn try_precede(&mut self, op: &KernelOp) -> Result<(), NetlinkError> {
        let Some(fast_path) = &mut self.fast_path else { return Ok(()) };
        match op {
            KernelOp::RemoveLink { place: Place::Network(namespace), name } => {
                if fast_path.devices_in(namespace).contains(name) {
                    return fast_path.close_segment(name);
                }
                fast_path.remove_port(namespace, name)
            }
            KernelOp::RemoveNamespace { name } => {
                let host = self.connections.host().await?;
                for device in fast_path.devices_in(name) {
                    fast_path.remove_segment(host, &device).await?;
                }
                Ok(())
            }
            KernelOp::EnsureLimits { namespace, port, .. } => {
                let network = self.connections.network(namespace).await?;
                fast_path.release_port((namespace, &mut network.connection), port).await
            }
            KernelOp::EnsureEndpoint { namespace, link: EndpointLink { port, .. } }
            | KernelOp::EnsureHanded { namespace, link: HandedLink { port, .. } } => {
                let network = self.connections.network(namespace).await?;
                let there = link::find(&mut network.connection, port).await?;
                self.port = if there.is_some() { LinkUsage::Packets } else { LinkUsage::Nothing };
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Adds the objects that an operation created to the fast path.
    pub(super) async fn follow(&mut self, op: &KernelOp) {
        if self.fast_path.is_some() {
            let followed = self.try_follow(op).await;
            report(followed);
        }
    }

    async fn try_follow(&mut self, op: &KernelOp) -> Result<(), NetlinkError> {
        let Some(fast_path) = &mut self.fast_path else { return Ok(()) };
        let (namespace, port, bridge, mac) = match op {
            KernelOp::EnsureVxlan { namespace, vxlan } => {
                let both = self.connections.both(namespace).await?;
                let mut host = Side { connection: both.host, namespace: both.host_namespace };
                let connection = &mut both.network.connection;
                let mut network = Side { connection, namespace: &both.network.namespace };
                fast_path.ensure_segment(&mut host, (namespace, &mut network), vxlan).await?;
                return fast_path.verify_routes(&mut host).await;
            }
            KernelOp::EnsureEndpoint { namespace, link } => {
                (namespace, &link.port, &link.bridge, link.mac)
            }
            KernelOp::EnsureHanded { namespace, link } => {
                (namespace, &link.port, &link.bridge, link.mac)
            }
            _ => return Ok(()),
        };
        let network = self.connections.network(namespace).await?;
        let port = (bridge.as_str(), port.as_str(), self.port);
        fast_path.ensure_port((namespace, &mut network.connection), port, mac).await
    }

    /// Mirrors FDB operations into the fast path, except those that `failed`.
    pub(super) async fn follow_entries(&mut self, ops: &[KernelOp], failed: &BTreeSet<usize>) {
        self.copy_entries(ops, failed);
        if self.fast_path.as_ref().is_some_and(FastPath::has_unverified) {
            let verified = self.verify_hosts().await;
            report(verified);
        }
    }

    async fn verify_hosts(&mut self) -> Result<(), NetlinkError> {
        let Some(fast_path) = &mut self.fast_path else { return Ok(()) };
        let namespace = self.connections.host.try_clone()?;
        let connection = self.connections.host().await?;
        fast_path.verify_routes(&mut Side { connection, namespace: &namespace }).await
    }

    fn copy_entries(&mut self, ops: &[KernelOp], failed: &BTreeSet<usize>) {
        let Some(fast_path) = &mut self.fast_path else { return };
        let done = ops.iter().enumerate().filter(|(at, _)| !failed.contains(at));
        let results = done.map(|(_, op)| match op {
            KernelOp::ReplaceFdb { device, entry, .. } => fast_path.set_peer(device, entry),
            KernelOp::RemoveFdb { device, entry, .. } => fast_path.remove_peer(device, entry),
            _ => Ok(()),
        });
        report(results.fold(Ok(()), Result::and));
    }

    /// Reconciles the fast path with the observed kernel state.
    pub(super) async fn reconcile_fast_path(&mut self, observed: &Observed) {
        if self.fast_path.is_some() {
            let compared = self.try_compare(observed).await;
            report(compared);
        }
    }

    /// Checks again which packets may take the fast path. Call it when the host's routes, routing
    /// rules, firewall or IPsec policies change. It enters no network's namespace.
    pub async fn refresh_fast_path(&mut self) {
        let refreshed = self.try_refresh().await;
        report(refreshed);
    }

    async fn try_refresh(&mut self) -> Result<(), NetlinkError> {
        let Some(port) = self.fast_path.as_ref().map(FastPath::port) else { return Ok(()) };
        let usage = if self.has_networks()? { LinkUsage::Packets } else { LinkUsage::Nothing };
        let host_conditions = self.host_conditions(usage, port).await?;
        let Some(fast_path) = &mut self.fast_path else { return Ok(()) };
        let namespace = self.connections.host.try_clone()?;
        let connection = self.connections.host().await?;
        let mut host = Side { connection, namespace: &namespace };
        fast_path.follow_host(&mut host, host_conditions).await.and(fast_path.reconcile_map())
    }

    async fn try_compare(&mut self, observed: &Observed) -> Result<(), NetlinkError> {
        let mut outcome = self.try_refresh().await;
        let Some(fast_path) = &mut self.fast_path else { return Ok(()) };
        for (name, device) in fast_path.devices() {
            let there = observed.namespaces.get(&name);
            let Some(vxlan) = there.and_then(|there| there.vxlans.get(&device)) else {
                outcome = outcome.and(fast_path.close_segment(&device));
                continue;
            };
            let both = self.connections.both(&name).await?;
            let mut host = Side { connection: both.host, namespace: both.host_namespace };
            let connection = &mut both.network.connection;
            let mut network = Side { connection, namespace: &both.network.namespace };
            let repaired = fast_path.repair_segment(&mut host, (&name, &mut network), &vxlan.shape);
            outcome = outcome.and(repaired.await);
        }
        outcome
    }
}

/// Logs a fast path error. The error is not returned, because packets can still use the bridge
/// path.
fn report(outcome: Result<(), NetlinkError>) {
    if let Err(error) = outcome {
        tracing::warn!(%error, "eBPF fast path update failed; some packets use the bridge path");
    }
}
