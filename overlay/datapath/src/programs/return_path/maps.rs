//! The maps of `return_path.c`.

use ipnetwork::IpNetwork;
use weft_api::Mac;

use crate::bpf::Maps;
use crate::bpf::map::{Address, MacAddress, Map, c_struct};
use crate::kernel::error::NetlinkError;

/// The network is exposed on this host (`enum network_flags` in `return_path.c`).
pub(super) const EXPOSED: u32 = 1;
/// kube-proxy on this host applies NAT to the connections of the network's pods.
pub(super) const KUBERNETES: u32 = 2;
/// The address is in a pool of a Kubernetes network (`enum address_flags` in `return_path.c`).
pub(super) const IN_POOL: u16 = 1;
/// The address belongs to an endpoint on this host.
pub(super) const LOCAL: u16 = 2;
/// The address belongs to a container of a published service.
pub(super) const BACKEND: u16 = 4;
/// The address belongs to a Kubernetes node that pods reach without NAT.
pub(super) const NODE: u16 = 8;

c_struct! {
    /// `struct network`.
    pub(super) struct Settings {
        pub(super) egress: u32,
        pub(super) flags: u32,
        pub(super) gateway: MacAddress,
        pub(super) own: MacAddress,
    }
    pub(super) struct AddressInfo { pub(super) flags: u16, pub(super) node: MacAddress }
    struct HostKey { network: u16, mac: MacAddress }
    struct Prefix { length: u32, network: u32, address: Address }
}

#[derive(Debug)]
pub(super) struct RoutingMaps {
    networks: Map<u32, Settings>,
    hosts: Map<HostKey, u8>,
    addresses: Map<Prefix, AddressInfo>,
    counters: Map<u32, u64>,
}

impl RoutingMaps {
    pub(super) fn take(maps: &mut Maps) -> Result<Self, NetlinkError> {
        Ok(Self {
            networks: maps.take("networks")?,
            hosts: maps.take("hosts")?,
            addresses: maps.take("addresses")?,
            counters: maps.take("counters")?,
        })
    }

    pub(super) fn set_network(
        &mut self,
        network: u16,
        settings: Option<Settings>,
    ) -> Result<(), NetlinkError> {
        self.networks.set(&network.into(), settings)
    }

    pub(super) fn set_host(
        &mut self,
        network: u16,
        mac: Mac,
        is_present: bool,
    ) -> Result<(), NetlinkError> {
        self.hosts.set(&HostKey { network, mac: mac.into() }, is_present.then_some(0))
    }

    pub(super) fn set_prefix(
        &mut self,
        network: u16,
        prefix: IpNetwork,
        info: Option<AddressInfo>,
    ) -> Result<(), NetlinkError> {
        let length = u32::from(prefix.prefix()) + if prefix.is_ipv4() { 128 } else { 32 };
        let key = Prefix { length, network: network.into(), address: prefix.network().into() };
        self.addresses.set(&key, info)
    }

    /// The number of SYNs that were dropped because a connection through another host uses the same
    /// addresses and ports.
    pub(super) fn port_conflicts(&self) -> u64 {
        self.counters.get(&0).unwrap_or_default()
    }
}
