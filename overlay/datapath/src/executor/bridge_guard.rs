//! Keeps containers on the host's bridges from sending to the VXLAN port.
//!
//! The host masquerades such containers' packets to its own address, from which other nodes accept
//! VXLAN packets. So while the cluster has an unencrypted network, every node needs these firewall
//! rules, even a node without an endpoint in that network. A host whose networks are all encrypted
//! needs only the rules that keep Weft's containers out of Docker's bridges.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::Vni;
use weft_collections::SortedSet;
use weft_planner::Planner;
use weft_planner::observed::Observed;
use weft_planner::op::{Origin, Vxlan};

use super::{Executor, Netfilter};
use crate::connections::Connections;
use crate::firewall::guard::{self, HostGuard};
use crate::firewall::senders::{self, SenderFilter, Senders};
use crate::kernel::error::NetlinkError;
use crate::kernel::{address, link};

/// The local address of a tunnel, and its UDP port if it is unencrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Target {
    local: IpAddr,
    port: Option<u16>,
}

impl Target {
    pub(super) fn of(vxlan: &Vxlan) -> Self {
        Self { local: vxlan.local, port: (vxlan.origin == Origin::Host).then_some(vxlan.port) }
    }
}

impl Executor {
    /// Sets the hosts whose packets for these VNIs [`Self::keep_bridge_guard`] accepts.
    pub fn set_senders(&mut self, senders: Senders, vnis: SortedSet<Vni>) {
        self.netfilter.senders = SenderFilter { senders, vnis };
    }

    /// Reads the sources of the tunnel probes that were recently rejected.
    ///
    /// # Errors
    /// The kernel query fails.
    pub async fn rejected_senders(&mut self) -> Result<BTreeSet<IpAddr>, NetlinkError> {
        senders::rejected(self.connections.outside().await?.1).await
    }

    /// Blocks containers on the host's bridges from the VXLAN port, even while this host has no
    /// tunnel.
    pub async fn keep_bridge_guard(&mut self, planner: &Planner) {
        let port = Some(planner.host().vxlan_port);
        self.netfilter.standing_guard = Some(Target { local: planner.local_address(), port });
        self.netfilter.restore_bridge_guard(&mut self.connections, &Observed::default()).await;
    }

    /// Undoes [`Self::keep_bridge_guard`]. The firewall rules stay while this host has networks.
    pub async fn release_bridge_guard(&mut self) {
        self.netfilter.standing_guard = None;
        self.netfilter.is_guard_released = true;
        if let Err(error) = self.netfilter.remove_unused_bridge_guard(&mut self.connections).await {
            tracing::warn!(%error, "could not remove the table `weft-guard`");
        }
    }
}

impl Netfilter {
    pub(super) async fn restore_bridge_guard(
        &mut self,
        sockets: &mut Connections,
        observed: &Observed,
    ) {
        let devices = observed.namespaces.values().flat_map(|there| there.vxlans.values());
        let in_use = || devices.map(|device| Target::of(&device.shape)).max_by_key(|it| it.port);
        let restored = match self.standing_guard.or_else(in_use) {
            // Until the agent has read the cluster's state, all rules may still be needed.
            Some(target) if !self.is_guard_released => self.add_bridge_guard(sockets, target).await,
            Some(target) => self.ensure_bridge_guard(sockets, target).await,
            None if !self.is_guard_released => Ok(()),
            None => self.remove_unused_bridge_guard(sockets).await,
        };
        if let Err(error) = restored {
            tracing::warn!(%error, "cannot guard the VXLAN port");
        }
    }

    /// Installs the rules for a tunnel, but keeps those that other networks may need.
    pub(super) async fn add_bridge_guard(
        &mut self,
        sockets: &mut Connections,
        target: Target,
    ) -> Result<(), NetlinkError> {
        if target.port.is_none() && HostGuard::exists(sockets.outside().await?.1).await? {
            return Ok(());
        }
        let wider = self.standing_guard.filter(|_| target.port.is_none());
        self.ensure_bridge_guard(sockets, wider.unwrap_or(target)).await
    }

    async fn ensure_bridge_guard(
        &mut self,
        sockets: &mut Connections,
        target: Target,
    ) -> Result<(), NetlinkError> {
        let (host, firewall) = sockets.outside().await?;
        let links = link::list(host).await?;
        let addresses = address::list_family(host, address::family(target.local)).await?;
        let local = addresses.iter().find(|(_, address)| address.ip() == target.local);
        let uplink = local.and_then(|(index, _)| links.iter().find(|link| link.index == *index));
        let names: Vec<_> = links.iter().map(|link| link.name.as_str()).collect();
        let uplink = uplink.map(|link| link.name.as_str());
        let senders = &self.senders;
        HostGuard { port: target.port, links: &names, uplink, senders }.apply(firewall).await
    }

    pub(super) async fn remove_unused_bridge_guard(
        &mut self,
        sockets: &mut Connections,
    ) -> Result<(), NetlinkError> {
        if self.standing_guard.is_some() || sockets.has_networks()? {
            return Ok(());
        }
        sockets.outside().await?.1.remove_table(guard::TABLE).await
    }
}
