//! Updates the rules that restrict ARP and neighbour advertisements, in networks where hosts learn
//! addresses from containers.

use std::collections::BTreeSet;

use nix::errno::Errno;
use weft_collections::SortedMap;
use weft_planner::op::KernelOp;

use super::Flooding;
use crate::connections::{Connections, Network};
use crate::kernel::error::NetlinkError;
use crate::kernel::{address, link, neigh};

impl Flooding {
    /// Installs the anti-spoofing rules of a network. Its containers can then announce, by ARP or
    /// neighbour discovery, only their own addresses and unallocated addresses.
    pub(super) async fn guard(&mut self, sockets: &mut Connections, namespace: &str) {
        let bridges = self.floods.bridges(namespace);
        let guarded = match sockets.network(namespace).await {
            Ok(network) => guard(network, &bridges).await,
            Err(error) => Err(error),
        };
        self.report_unguarded(namespace, guarded);
    }

    /// Updates the anti-spoofing rules with the address owners that these neighbour operations set
    /// or removed.
    pub(super) async fn guard_by_entries(
        &mut self,
        sockets: &mut Connections,
        namespace: &str,
        ops: &[&KernelOp],
    ) {
        // The new owner's MAC for each changed address. `None` means that it was released.
        let mut holders = SortedMap::new();
        for op in ops {
            let (device, ip, mac) = match op {
                KernelOp::ReplaceNeighbour { device, entry, .. } => {
                    (device, entry.ip, Some(entry.mac))
                }
                KernelOp::RemoveNeighbour { device, entry, .. } => (device, entry.ip, None),
                _ => continue,
            };
            if self.floods.has_bridge(namespace, device) {
                holders.insert(ip, mac);
            }
        }
        if holders.is_empty() {
            return;
        }
        let followed = async {
            let network = sockets.network(namespace).await?;
            let (firewall, claims) = network.firewall().await?;
            let followed = claims.follow(firewall, holders).await;
            network.reopen_after(followed)
        };
        self.report_unguarded(namespace, followed.await);
    }

    /// Logs a failure to update the anti-spoofing rules. Every reconciliation retries the update,
    /// so missing kernel support is logged only once.
    fn report_unguarded(&mut self, namespace: &str, outcome: Result<(), NetlinkError>) {
        let Err(error) = outcome else { return };
        // The errors of a kernel without bridge filtering. Some kernels lack the chain type, and
        // others the whole nftables `bridge` family.
        let lacks = [Errno::EOPNOTSUPP, Errno::EAFNOSUPPORT, Errno::ENOENT];
        let cannot = lacks.iter().any(|errno| error.is(*errno));
        if !(cannot && std::mem::replace(&mut self.unguarded, cannot)) {
            tracing::warn!(%error, namespace, "cannot filter ARP; address spoofing is possible");
        }
    }
}

async fn guard(network: &mut Network, bridges: &BTreeSet<String>) -> Result<(), NetlinkError> {
    let mut holders = SortedMap::new();
    let connection = &mut network.connection;
    for bridge in bridges {
        let bridge = link::get(connection, bridge).await?;
        let own = address::list(connection).await?;
        let own = own.iter().filter(|(link, _)| *link == bridge.index);
        holders.extend(own.filter_map(|(_, address)| Some((address.ip(), bridge.mac?))));
        let given = neigh::list(connection, bridge.index).await?;
        holders.extend(given.into_iter().map(|entry| (entry.ip, entry.mac)));
    }
    let (firewall, claims) = network.firewall().await?;
    let guarded = claims.ensure(firewall, holders).await;
    network.reopen_after(guarded)
}
