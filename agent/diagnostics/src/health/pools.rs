//! Estimates how many addresses of a subnet are left. Nodes do not share their allocation counts,
//! so the estimate counts the addresses in the network's replicated tables.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use weft_agent_client::views::ContainerView;
use weft_api::NodeId;
use weft_api::definition::Subnet;
use weft_collections::SortedSet;

/// A pool is nearly full if at most one address in this many is available.
const NEARLY_FULL_SHARE: u128 = 10;

/// The usage of one subnet's range for automatic allocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolUsage {
    /// The network's name.
    pub network: String,
    /// The range.
    pub pool: IpNetwork,
    /// The number of addresses that can be allocated.
    pub size: u128,
    /// The number of addresses that containers and services use, or that are reserved.
    pub used: u128,
    /// The number of free addresses that each unreachable node controls, by node name. Each node
    /// allocates from its own part of the subnet, so other nodes cannot use these addresses.
    pub stranded: Vec<(String, u128)>,
}

impl PoolUsage {
    /// Counts the usage. `failed_shares` gives each failed node's name, and the number of addresses
    /// in the part of the subnet that the node allocates from.
    pub fn count(
        network: &str,
        subnet: &Subnet,
        containers: &[&ContainerView],
        reserved: impl IntoIterator<Item = IpAddr>,
        failed_shares: BTreeMap<NodeId, (String, u128)>,
    ) -> Self {
        // A range of only the gateway stops Weft from allocating, because another allocator, such
        // as the Swarm's, assigns the whole subnet.
        let gateway = subnet.gateway.map(IpNetwork::from);
        let pool = subnet.range.filter(|range| Some(*range) != gateway).unwrap_or(subnet.pool);
        let bits = if pool.is_ipv4() { 32 } else { 128 } - u32::from(pool.prefix());
        let ends = [subnet.pool.network(), subnet.pool.broadcast()];
        let unusable = ends.iter().filter(|end| pool.is_ipv4() && pool.contains(**end)).count();
        let size = 1_u128.checked_shl(bits).unwrap_or(u128::MAX).saturating_sub(unusable as u128);
        let addresses =
            |one: &&ContainerView| [&one.addresses[..], &one.serves].concat().into_iter();
        let used = containers.iter().flat_map(addresses).chain(reserved).chain(subnet.gateway);
        let used = used.filter(|ip| pool.contains(*ip)).collect::<SortedSet<_>>().len() as u128;
        // Nodes divide the whole subnet among themselves. If allocation is limited to a range, it
        // is unknown how much of a failed node's part lies in that range, so none is counted.
        let shares = failed_shares.into_iter().filter(|_| subnet.range.is_none());
        let stranded = shares.map(|(node, (name, share))| {
            let own = containers.iter().filter(|one| one.node == node);
            (name, share.saturating_sub(own.count() as u128))
        });
        let stranded = stranded.filter(|(_, free)| *free > 0).collect();
        Self { network: network.to_owned(), pool, size, used, stranded }
    }

    /// Returns the number of addresses that live nodes can still allocate.
    pub fn available(&self) -> u128 {
        let free = self.size.saturating_sub(self.used);
        self.stranded.iter().fold(free, |free, (_, stranded)| free.saturating_sub(*stranded))
    }

    /// Like [`Self::problem`], unless allocation can continue in another subnet of the network.
    pub(crate) fn problem_among(&self, all: &[Self]) -> Option<String> {
        let has_room = |other: &Self| {
            (&other.network, other.pool.is_ipv4()) == (&self.network, self.pool.is_ipv4())
                && other.problem().is_none()
        };
        self.problem().filter(|_| !all.iter().any(has_room))
    }

    /// Describes the pool if it is nearly full.
    pub fn problem(&self) -> Option<String> {
        let available = self.available();
        let held =
            self.stranded.iter().map(|(node, free)| format!("; unreachable `{node}` holds {free}"));
        (available <= self.size / NEARLY_FULL_SHARE).then(|| {
            format!("has {available} of {} addresses left{}", self.size, held.collect::<String>())
        })
    }
}

#[cfg(test)]
mod tests {
    use weft_api::Vni;

    use super::*;

    #[test]
    fn a_pool_is_nearly_full_by_usage_or_by_the_shares_of_failed_nodes() {
        let usage = |pool: &str, reserved: u8, share| {
            let subnet = Subnet {
                pool: pool.parse().unwrap(),
                gateway: None,
                range: None,
                auxiliary: BTreeMap::new(),
                vni: Vni::new(1).unwrap(),
            };
            let reserved = (1..=reserved).map(|last| IpAddr::from([10, 0, 0, last]));
            let shares = [(NodeId::default(), ("h3".to_owned(), share))].into();
            PoolUsage::count("blue", &subnet, &[], reserved, shares).problem()
        };
        assert_eq!(usage("10.0.0.0/24", 228, 0), None);
        assert_eq!(usage("10.0.0.0/24", 229, 0).unwrap(), "has 25 of 254 addresses left");
        assert_eq!(usage("10.0.0.0/29", 6, 0).unwrap(), "has 0 of 6 addresses left");
        assert!(usage("10.0.0.0/24", 35, 205).unwrap().ends_with("unreachable `h3` holds 205"));
        assert_eq!(usage("fd00::/64", 0, 1 << 60), None);
    }
}
