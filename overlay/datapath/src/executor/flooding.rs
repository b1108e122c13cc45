//! Updates the flooding of broadcast and unknown-unicast frames after kernel operations, for
//! segments that flood such frames between hosts.

use weft_collections::SortedMap;
use weft_planner::observed::Observed;
use weft_planner::op::KernelOp;

use crate::connections::Connections;
use crate::kernel::error::NetlinkError;
use crate::kernel::flood_lists::{self, Floods};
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
    /// `done` has the successful operations by namespace.
    pub(super) async fn after_entries(
        &mut self,
        sockets: &mut Connections,
        done: &SortedMap<&str, Vec<&KernelOp>>,
    ) {
        if self.floods.is_empty() {
            return;
        }
        for (namespace, ops) in done {
            for (device, hosts) in self.floods.follow(ops) {
                let flooded = match sockets.network(namespace).await {
                    Ok(it) => flood_lists::apply(&mut it.connection, &device, &hosts).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = flooded {
                    tracing::warn!(%error, device, "broadcast does not reach all hosts yet");
                }
            }
        }
        for (namespace, ops) in done {
            self.guard_by_entries(sockets, namespace, ops).await;
        }
    }

    /// Reconciles the flood lists with the observed kernel state.
    pub(super) async fn verify(&mut self, sockets: &mut Connections, observed: &Observed) {
        for (name, there) in &observed.namespaces {
            for (device, vxlan) in there.vxlans.iter().filter(|(_, it)| it.shape.is_flooding()) {
                let compared = match sockets.network(name).await {
                    Ok(it) => self.floods.ensure((name, &mut it.connection), &vxlan.shape).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = compared {
                    tracing::warn!(%error, device, "broadcast may not reach all hosts");
                }
                self.guard(sockets, name).await;
            }
        }
    }
}
