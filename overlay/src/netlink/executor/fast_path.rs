//! What operations mean for the shortcut. It follows them, and no operation fails because of it:
//! the plain way is always there.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::Executor;
use crate::netlink::egress::Side;
use crate::netlink::error::NetlinkError;
use crate::netlink::fast_path::{self, Around, Carries, Own, Shortcut, Status};
use crate::netlink::traffic::Traffic;
use crate::netlink::{link, namespace};
use crate::observed::Observed;
use crate::op::{EndpointLink, HandedLink, KernelOp, Place};
use crate::wireguard::NAMESPACE;

impl Executor {
    /// Lets packets of endpoints take the shortcut from now on, or none with `None`. To be called
    /// before the first operation: what an earlier start left of it is taken away.
    ///
    /// # Errors
    /// The kernel lacks what it needs (5.10 and later have it), or does not let us use it. Packets
    /// take the plain way then.
    pub async fn start_shortcut(&mut self, own: Option<Own>) -> Result<(), NetlinkError> {
        let started = self.try_start_shortcut(own).await;
        self.shortcut_failure = started.as_ref().err().map(ToString::to_string);
        started
    }

    async fn try_start_shortcut(&mut self, own: Option<Own>) -> Result<(), NetlinkError> {
        self.shortcut = None;
        let mut networks = namespace::list_pinned(self.connections.pins())?;
        networks.retain(|name| name != NAMESPACE);
        let carries = if networks.is_empty() { Carries::Nothing } else { Carries::Packets };
        self.retire_shortcut(networks).await?;
        if let Some(own) = own {
            let around = self.around(carries, own.port).await?;
            let namespace = self.connections.host.try_clone()?;
            let connection = self.connections.host().await?;
            let mut host = Side { connection, namespace: &namespace };
            self.shortcut = Some(Shortcut::start(own, &mut host, around).await?);
        }
        Ok(())
    }

    /// Takes away what an earlier start left, and goes on after a failure: each part of it that
    /// stays would lead packets by what nobody keeps up any more.
    async fn retire_shortcut(&mut self, networks: Vec<String>) -> Result<(), NetlinkError> {
        let mut outcome = fast_path::retire_uplink(self.connections.host().await?).await;
        for name in networks {
            let retired = match self.connections.network(&name).await {
                Ok(network) => fast_path::retire_inside(&mut network.connection).await,
                Err(error) => Err(error),
            };
            outcome = outcome.and(retired);
        }
        outcome.and(fast_path::retire_passages(self.connections.host().await?).await)
    }

    async fn around(&mut self, carries: Carries, port: u16) -> Result<Around, NetlinkError> {
        let host = self.connections.host.try_clone()?;
        let firewall = self.connections.outside().await?.1;
        let watched = firewall.watches_tunnels(port).await?;
        Ok(Around { carries, watched, filters_output: firewall.filters_output(&host).await? })
    }

    /// Leads all packets the plain way, for an agent that is stopped: the next one may be of a
    /// release without the shortcut. Where an agent is killed, it works on.
    pub fn rest_shortcut(&mut self) {
        report(self.shortcut.as_mut().map_or(Ok(()), Shortcut::rest));
    }

    /// How the shortcut is; `None` where there is none.
    pub fn shortcut(&self) -> Option<Status> {
        self.shortcut.as_ref().map(Shortcut::status)
    }

    /// What came from a host and went there by the shortcut.
    pub fn shortcut_traffic(&self, host: IpAddr) -> Traffic {
        self.shortcut.as_ref().map(|shortcut| shortcut.traffic(host)).unwrap_or_default()
    }

    /// Why there is none, though it was asked for, or why it carries only some of the packets.
    pub fn shortcut_failure(&self) -> Option<&str> {
        self.shortcut_failure.as_deref().or_else(|| self.shortcut.as_ref()?.restriction())
    }

    /// Takes out of the shortcut what an operation is about to remove or to limit.
    pub(super) async fn precede(&mut self, op: &KernelOp) {
        if self.shortcut.is_some() {
            let preceded = self.try_precede(op).await;
            report(preceded);
        }
    }

    async fn try_precede(&mut self, op: &KernelOp) -> Result<(), NetlinkError> {
        let Some(shortcut) = &mut self.shortcut else { return Ok(()) };
        match op {
            KernelOp::RemoveLink { place: Place::Network(namespace), name } => {
                if shortcut.devices_in(namespace).contains(name) {
                    return shortcut.close_segment(name);
                }
                shortcut.remove_port(namespace, name)
            }
            KernelOp::RemoveNamespace { name } => {
                let host = self.connections.host().await?;
                for device in shortcut.devices_in(name) {
                    shortcut.remove_segment(host, &device).await?;
                }
                Ok(())
            }
            KernelOp::EnsureLimits { namespace, port, .. } => {
                let network = self.connections.network(namespace).await?;
                shortcut.release_port((namespace, &mut network.connection), port).await
            }
            KernelOp::EnsureEndpoint { namespace, link: EndpointLink { port, .. } }
            | KernelOp::EnsureHanded { namespace, link: HandedLink { port, .. } } => {
                let network = self.connections.network(namespace).await?;
                let there = link::find(&mut network.connection, port).await?;
                self.port = if there.is_some() { Carries::Packets } else { Carries::Nothing };
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Takes into the shortcut what an operation has made.
    pub(super) async fn follow(&mut self, op: &KernelOp) {
        if self.shortcut.is_some() {
            let followed = self.try_follow(op).await;
            report(followed);
        }
    }

    async fn try_follow(&mut self, op: &KernelOp) -> Result<(), NetlinkError> {
        let Some(shortcut) = &mut self.shortcut else { return Ok(()) };
        let (namespace, port, bridge, mac) = match op {
            KernelOp::EnsureVxlan { namespace, vxlan } => {
                let both = self.connections.both(namespace).await?;
                let mut host = Side { connection: both.host, namespace: both.host_namespace };
                let connection = &mut both.network.connection;
                let mut network = Side { connection, namespace: &both.network.namespace };
                shortcut.ensure_segment(&mut host, (namespace, &mut network), vxlan).await?;
                return shortcut.prove(&mut host).await;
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
        shortcut.ensure_port((namespace, &mut network.connection), port, mac).await
    }

    /// Tells the shortcut of forwarding entries that were set and removed. `failed` were not.
    pub(super) async fn follow_entries(&mut self, ops: &[KernelOp], failed: &BTreeSet<usize>) {
        self.copy_entries(ops, failed);
        if self.shortcut.as_ref().is_some_and(Shortcut::has_unproven) {
            let proven = self.prove_hosts().await;
            report(proven);
        }
    }

    async fn prove_hosts(&mut self) -> Result<(), NetlinkError> {
        let Some(shortcut) = &mut self.shortcut else { return Ok(()) };
        let namespace = self.connections.host.try_clone()?;
        let connection = self.connections.host().await?;
        shortcut.prove(&mut Side { connection, namespace: &namespace }).await
    }

    fn copy_entries(&mut self, ops: &[KernelOp], failed: &BTreeSet<usize>) {
        let Some(shortcut) = &mut self.shortcut else { return };
        let done = ops.iter().enumerate().filter(|(at, _)| !failed.contains(at));
        let told = done.map(|(_, op)| match op {
            KernelOp::ReplaceFdb { device, entry, .. } => shortcut.set_peer(device, entry),
            KernelOp::RemoveFdb { device, entry, .. } => shortcut.remove_peer(device, entry),
            _ => Ok(()),
        });
        report(told.fold(Ok(()), Result::and));
    }

    /// Compares the shortcut with what the kernel was seen to hold, and mends it.
    pub(super) async fn compare_shortcut(&mut self, observed: &Observed) {
        if self.shortcut.is_some() {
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
        let Some(port) = self.shortcut.as_ref().map(Shortcut::port) else { return Ok(()) };
        let carries = if self.has_networks()? { Carries::Packets } else { Carries::Nothing };
        let around = self.around(carries, port).await?;
        let Some(shortcut) = &mut self.shortcut else { return Ok(()) };
        let namespace = self.connections.host.try_clone()?;
        let connection = self.connections.host().await?;
        let mut host = Side { connection, namespace: &namespace };
        shortcut.follow_host(&mut host, around).await.and(shortcut.compare_copy())
    }

    async fn try_compare(&mut self, observed: &Observed) -> Result<(), NetlinkError> {
        let mut outcome = self.try_refresh().await;
        let Some(shortcut) = &mut self.shortcut else { return Ok(()) };
        for (name, device) in shortcut.devices() {
            let there = observed.namespaces.get(&name);
            let Some(vxlan) = there.and_then(|there| there.vxlans.get(&device)) else {
                outcome = outcome.and(shortcut.close_segment(&device));
                continue;
            };
            let both = self.connections.both(&name).await?;
            let mut host = Side { connection: both.host, namespace: both.host_namespace };
            let connection = &mut both.network.connection;
            let mut network = Side { connection, namespace: &both.network.namespace };
            let mended = shortcut.mend_segment(&mut host, (&name, &mut network), &vxlan.shape);
            outcome = outcome.and(mended.await);
        }
        outcome
    }
}

/// Nobody waits for the shortcut, so a failure is told here.
fn report(outcome: Result<(), NetlinkError>) {
    if let Err(error) = outcome {
        tracing::warn!(%error, "some packets take the plain way instead of the shortcut");
    }
}
