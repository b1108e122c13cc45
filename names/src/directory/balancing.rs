//! What the load balancer without eBPF needs to know about its flows' backends.

use std::net::IpAddr;

use weft_api::NetworkId;
use weft_collections::{SortedMap, SortedSet};

use super::Directory;
use crate::update::Update;
use crate::zone::{ContainerRecord, ContainerStatus};

/// The virtual IPs and backends that a sandbox's flows may lead to: those that are in its rules, or
/// were since conntrack was last read. Their connections are reset once they are gone (ADR 48).
#[derive(Debug, Default)]
pub struct FlowBackends {
    /// Flows to other addresses were translated by the container's own rules.
    virtual_ips: SortedMap<IpAddr, NetworkId>,
    backends: SortedSet<(NetworkId, IpAddr)>,
    /// Only conntrack shows the backends that an earlier resolver selected.
    has_read_flows: bool,
}

impl FlowBackends {
    /// Starts the state after a reading of conntrack.
    pub fn after_reading() -> Self {
        Self { has_read_flows: true, ..Self::default() }
    }

    /// Adds virtual IPs of a network.
    pub fn add_virtual_ips(&mut self, network: NetworkId, addresses: &[IpAddr]) {
        self.virtual_ips.extend(addresses.iter().map(|ip| (*ip, network)));
    }

    /// Adds the addresses of a backend.
    pub fn add_backend(&mut self, network: NetworkId, addresses: &[IpAddr]) {
        self.backends.extend(addresses.iter().map(|ip| (network, *ip)));
    }

    /// Returns the network of a virtual IP, or `None` for another address.
    pub fn network_of(&self, address: IpAddr) -> Option<NetworkId> {
        self.virtual_ips.get(&address).copied()
    }

    /// Whether conntrack may have a flow whose backend is gone.
    pub fn are_outdated(&self, directory: &Directory) -> bool {
        directory.is_settled()
            && (!self.has_read_flows
                || self.backends.iter().any(|(network, ip)| directory.is_gone(*network, *ip)))
    }
}

impl Directory {
    /// Lists the backends of all ranks in a sandbox's networks that need load balancing rules.
    pub fn all_backends(
        &self,
        sandbox: &str,
    ) -> Vec<(NetworkId, &ContainerRecord, Option<ContainerStatus>)> {
        let networks = self.sandboxes.get(sandbox).into_iter().flat_map(|one| &one.networks);
        let mut ids: Vec<_> = networks.map(|one| one.network).collect();
        ids.retain(|id| self.uses_rules(*id));
        let of = |id| self.zone.all_backends(id).map(move |(record, status)| (id, record, status));
        ids.into_iter().flat_map(of).collect()
    }

    /// Whether the container at an address has exited or is on a lost host. This is false while
    /// records may be missing or outdated.
    pub fn is_gone(&self, network: NetworkId, address: IpAddr) -> bool {
        self.is_settled() && !self.zone.has_container_at(network, address)
    }

    /// Whether the resolver has all records, and no full synchronisation is in progress.
    const fn is_settled(&self) -> bool {
        self.is_complete && !self.is_syncing
    }

    /// Whether an update makes a container gone that the load balancing rules may have selected.
    /// A draining container is no backend any more, so [`Self::revision`] does not show that.
    pub fn ends_connections(&self, update: &Update) -> bool {
        matches!(
            update,
            Update::ContainerRemoved { network, .. }
            | Update::ContainerStatus(network, _, ContainerStatus { is_gone: true, .. })
                if self.uses_rules(*network)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_container_is_gone_until_a_full_sync_has_ended() {
        let mut directory = Directory::default();
        let mut is_gone_after = |update| {
            directory.apply(update);
            directory.is_gone(NetworkId::from_bytes([1; 16]), [10, 1, 0, 1].into())
        };
        assert!(!is_gone_after(Update::SyncStart));
        assert!(is_gone_after(Update::SyncEnd));
        assert!(!is_gone_after(Update::SyncStart));
        assert!(is_gone_after(Update::SyncEnd));
        assert!(!is_gone_after(Update::Incomplete));
    }
}
