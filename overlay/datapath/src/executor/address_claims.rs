//! Updates the rules that restrict ARP and neighbour advertisements, in networks where hosts learn
//! addresses from containers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use nix::errno::Errno;
use weft_api::Mac;
use weft_collections::{SortedMap, SortedSet};
use weft_planner::op::KernelOp;

use super::Flooding;
use crate::connections::{Connections, Network};
use crate::kernel::error::NetlinkError;
use crate::kernel::{address, link, neigh};

/// The new owner's MAC for each changed IP address, by namespace. `None` means that the address was
/// released.
type Moved = SortedMap<String, SortedMap<IpAddr, Option<Mac>>>;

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
    /// or removed. Operations whose index is in `failed` are ignored.
    pub(super) async fn guard_by_entries(
        &mut self,
        sockets: &mut Connections,
        ops: &[KernelOp],
        failed: &SortedSet<usize>,
    ) {
        for (namespace, holders) in self.moved_holders(ops, failed) {
            let followed = match sockets.network(&namespace).await {
                Ok(network) => follow(network, holders).await,
                Err(error) => Err(error),
            };
            self.report_unguarded(&namespace, followed);
        }
    }

    fn moved_holders(&self, ops: &[KernelOp], failed: &SortedSet<usize>) -> Moved {
        let mut moved = Moved::new();
        if self.floods.is_empty() {
            return moved;
        }
        for (_, op) in ops.iter().enumerate().filter(|(at, _)| !failed.contains(at)) {
            let (namespace, device, ip, mac) = match op {
                KernelOp::ReplaceNeighbour { namespace, device, entry } => {
                    (namespace, device, entry.ip, Some(entry.mac))
                }
                KernelOp::RemoveNeighbour { namespace, device, entry } => {
                    (namespace, device, entry.ip, None)
                }
                _ => continue,
            };
            if self.floods.has_bridge(namespace, device) {
                moved.entry(namespace.clone()).or_default().insert(ip, mac);
            }
        }
        moved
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

async fn follow(
    network: &mut Network,
    holders: SortedMap<IpAddr, Option<Mac>>,
) -> Result<(), NetlinkError> {
    let (firewall, claims) = network.firewall().await?;
    let followed = claims.follow(firewall, holders).await;
    network.reopen_after(followed)
}
