//! Updates the flooding of broadcast and unknown-unicast frames after kernel operations, for
//! segments that flood such frames between hosts.

use std::collections::{BTreeMap, BTreeSet};

use weft_planner::observed::Observed;
use weft_planner::op::{KernelOp, Vxlan};

use super::Executor;
use crate::kernel::error::NetlinkError;
use crate::kernel::flood_lists::{self, Change};
use crate::kernel::peer_hosts::HostChange;
use crate::kernel::{bridge, link};

impl Executor {
    /// After a successful kernel operation, updates which hosts and bridge ports receive flooded
    /// (broadcast and unknown-unicast) frames.
    pub(super) async fn flood(&mut self, op: &KernelOp) -> Result<(), NetlinkError> {
        let (namespace, port, bridge) = match op {
            KernelOp::EnsureVxlan { namespace, vxlan } => {
                let network = self.connections.network(namespace).await?;
                self.floods.ensure((namespace, &mut network.connection), vxlan).await?;
                if vxlan.is_flooding() {
                    self.guard(namespace).await;
                }
                return Ok(());
            }
            KernelOp::RemoveNamespace { name } => {
                self.floods.forget(name);
                return Ok(());
            }
            KernelOp::EnsureEndpoint { namespace, link } => (namespace, &link.port, &link.bridge),
            KernelOp::EnsureHanded { namespace, link } => (namespace, &link.port, &link.bridge),
            _ => return Ok(()),
        };
        if !self.floods.has_bridge(namespace, bridge) {
            return Ok(());
        }
        // Flood unknown unicast to this port, because the container may have extra MACs that the
        // bridge does not know, for example from VRRP or macvlan.
        let network = &mut self.connections.network(namespace).await?.connection;
        let index = link::get(network, port).await?.index;
        bridge::set_open_port(network, port, index).await
    }

    /// After FDB operations, updates each VXLAN device's list of hosts that receive broadcasts.
    /// Operations whose index is in `failed` are ignored.
    pub(super) async fn flood_by_entries(&mut self, ops: &[KernelOp], failed: &BTreeSet<usize>) {
        for ((namespace, device), hosts) in self.moved_floods(ops, failed) {
            let flooded = match self.connections.network(&namespace).await {
                Ok(network) => flood_lists::apply(&mut network.connection, &device, &hosts).await,
                Err(error) => Err(error),
            };
            if let Err(error) = flooded {
                tracing::warn!(%error, device, "broadcast does not reach all hosts yet");
            }
        }
    }

    /// Computes which hosts the FDB operations add to or remove from each VXLAN device's list of
    /// broadcast recipients.
    fn moved_floods(&mut self, ops: &[KernelOp], failed: &BTreeSet<usize>) -> Moved {
        let mut moved = Moved::new();
        if self.floods.is_empty() {
            return moved;
        }
        for (_, op) in ops.iter().enumerate().filter(|(at, _)| !failed.contains(at)) {
            let (namespace, device, mac, change) = match op {
                KernelOp::ReplaceFdb { namespace, device, entry } => {
                    (namespace, device, entry.mac, Change::Set(entry.vtep))
                }
                KernelOp::RemoveFdb { namespace, device, entry } => {
                    (namespace, device, entry.mac, Change::Removed(entry.vtep))
                }
                _ => continue,
            };
            let hosts = self.floods.follow((namespace, device), mac, change);
            if hosts != HostChange::default() {
                moved.entry((namespace.clone(), device.clone())).or_default().push(hosts);
            }
        }
        moved
    }

    /// Reconciles the flood lists with the observed kernel state.
    pub(super) async fn reconcile_floods(&mut self, observed: &Observed) {
        for (name, vxlan) in flooding(observed) {
            let compared = match self.connections.network(&name).await {
                Ok(network) => self.floods.ensure((&name, &mut network.connection), &vxlan).await,
                Err(error) => Err(error),
            };
            if let Err(error) = compared {
                tracing::warn!(%error, device = vxlan.name, "broadcast may not reach all hosts");
            }
            self.guard(&name).await;
        }
    }
}

/// The changes to each VXLAN device's list of broadcast recipients, by namespace and device name.
type Moved = BTreeMap<(String, String), Vec<HostChange>>;

/// The devices that flood, with their namespaces.
fn flooding(observed: &Observed) -> Vec<(String, Vxlan)> {
    let mut found = Vec::new();
    for (name, there) in &observed.namespaces {
        let devices = there.vxlans.values().map(|device| &device.shape);
        found.extend(
            devices.filter(|shape| shape.is_flooding()).map(|shape| (name.clone(), shape.clone())),
        );
    }
    found
}
