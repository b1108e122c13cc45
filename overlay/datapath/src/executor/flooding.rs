//! Updates the flooding of broadcast and unknown-unicast frames after kernel operations, for
//! segments that flood such frames between hosts.

use weft_collections::{SortedMap, SortedSet};
use weft_planner::observed::Observed;
use weft_planner::op::{KernelOp, Vxlan};

use crate::connections::Connections;
use crate::kernel::error::NetlinkError;
use crate::kernel::flood_lists::{self, Change, Floods};
use crate::kernel::peer_hosts::HostChange;
use crate::kernel::{bridge, link};

#[derive(Debug, Default)]
pub(super) struct Flooding {
    pub(super) floods: Floods,
    /// The kernel lacks nftables for bridges, and that has been logged.
    pub(super) unguarded: bool,
}

impl Flooding {
    /// After a successful kernel operation, updates which hosts and bridge ports receive flooded
    /// (broadcast and unknown-unicast) frames.
    pub(super) async fn after(
        &mut self,
        sockets: &mut Connections,
        op: &KernelOp,
    ) -> Result<(), NetlinkError> {
        let (namespace, port, bridge) = match op {
            KernelOp::EnsureVxlan { namespace, vxlan } => {
                let network = sockets.network(namespace).await?;
                self.floods.ensure((namespace, &mut network.connection), vxlan).await?;
                if vxlan.is_flooding() {
                    self.guard(sockets, namespace).await;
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
        let network = &mut sockets.network(namespace).await?.connection;
        let index = link::get(network, port).await?.index;
        bridge::set_open_port(network, port, index).await
    }

    /// After FDB operations, updates each VXLAN device's list of hosts that receive broadcasts.
    /// Operations whose index is in `failed` are ignored.
    pub(super) async fn after_entries(
        &mut self,
        sockets: &mut Connections,
        ops: &[KernelOp],
        failed: &SortedSet<usize>,
    ) {
        for ((namespace, device), hosts) in self.moved_floods(ops, failed) {
            let flooded = match sockets.network(&namespace).await {
                Ok(network) => flood_lists::apply(&mut network.connection, &device, &hosts).await,
                Err(error) => Err(error),
            };
            if let Err(error) = flooded {
                tracing::warn!(%error, device, "broadcast does not reach all hosts yet");
            }
        }
        self.guard_by_entries(sockets, ops, failed).await;
    }

    /// Computes which hosts the FDB operations add to or remove from each VXLAN device's list of
    /// broadcast recipients.
    fn moved_floods(&mut self, ops: &[KernelOp], failed: &SortedSet<usize>) -> Moved {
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
    pub(super) async fn verify(&mut self, sockets: &mut Connections, observed: &Observed) {
        for (name, vxlan) in flooding(observed) {
            let compared = match sockets.network(&name).await {
                Ok(network) => self.floods.ensure((&name, &mut network.connection), &vxlan).await,
                Err(error) => Err(error),
            };
            if let Err(error) = compared {
                tracing::warn!(%error, device = vxlan.name, "broadcast may not reach all hosts");
            }
            self.guard(sockets, &name).await;
        }
    }
}

/// The changes to each VXLAN device's list of broadcast recipients, by namespace and device name.
type Moved = SortedMap<(String, String), Vec<HostChange>>;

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
