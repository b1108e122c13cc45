//! The return path: replies go back through the host that forwarded the request
//! (`return_path/return_path.c`, ADR 41).
//!
//! Only networks that are exposed or have a published service get the return path's tc filters. The
//! filters stay attached when the agent exits. The next agent reuses their flow tables and replaces
//! each filter atomically.

mod flows;

use std::collections::BTreeSet;
use std::time::Instant;

use ipnetwork::IpNetwork;
use weft_api::Mac;
use weft_collections::{SortedMap, SortedSet};
use weft_planner::access::{NetworkAccess, host_mac};
use weft_planner::{Network, Planner};

use super::connection_table::{ConnectionTable, Eviction, User};
use crate::bpf::Maps;
use crate::bpf::attachments::{LinkRole, Placement, Target};
use crate::bpf::desired::Desired;
use crate::bpf::map::{Address, MacAddress, Map, c_struct};
use crate::bpf::program::{Change, Context, Hook, Need, Opened, Program, Spec};
use crate::kernel::error::NetlinkError;
use crate::kernel::tc;

/// The network is exposed on this host (`enum network_flags` in `return_path.c`).
const EXPOSED: u32 = 1;
/// kube-proxy on this host applies NAT to the connections of the network's pods.
const KUBERNETES: u32 = 2;
/// The address is in a pool of a Kubernetes network (`enum address_flags` in `return_path.c`).
const IN_POOL: u16 = 1;
/// The address belongs to an endpoint on this host.
const LOCAL: u16 = 2;
/// The address belongs to a container of a published service.
const BACKEND: u16 = 4;
/// The address belongs to a Kubernetes node that pods reach without NAT.
const NODE: u16 = 8;

c_struct! {
    /// `struct network`.
    struct Settings {
        egress: u32,
        flags: u32,
        gateway: MacAddress,
        own: MacAddress,
    }
    struct AddressInfo { flags: u16, node: MacAddress }
    struct HostKey { network: u16, mac: MacAddress }
    struct Prefix { length: u32, network: u32, address: Address }
}

pub(crate) static SPEC: Spec = Spec {
    name: "return_path",
    object: aya::include_bytes_aligned!("return_path/return_path.o"),
    hooks: &[
        Hook::new(LinkRole::Tunnel, tc::RETURN_PATH, "from_tunnel"),
        Hook::new(LinkRole::Tunnel, tc::RETURN_PATH_OUT, "to_tunnel"),
        Hook::new(LinkRole::Transit, tc::RETURN_PATH, "from_tunnel"),
        Hook::new(LinkRole::Gateway, tc::RETURN_PATH, "from_host"),
        Hook::new(LinkRole::Port, tc::RETURN_PATH, "from_port"),
    ],
    reused: &["established_v1", "connections_v1", "transient_v1"],
    tables: &[flows::TABLES],
    resumes: false,
    is_resident: false,
    number_max: u16::MAX,
    need: |desired, namespace, _| match &desired.accessed {
        Some(all) if all.contains(namespace) => Need::Yes,
        Some(_) => Need::No,
        None => Need::Unknown,
    },
    fails_closed: |_, _| false,
    open: ReturnPath::open,
};

#[derive(Debug)]
pub(crate) struct ReturnPath {
    settings: Map<u32, Settings>,
    hosts: Map<HostKey, u8>,
    addresses: Map<Prefix, AddressInfo>,
    port_conflicts: Map<u32, u64>,
    networks: SortedMap<u16, Installed>,
    connections: ConnectionTable<flows::Established>,
}

/// The map entries of one network.
#[derive(Debug, Default)]
struct Installed {
    settings: Option<Settings>,
    hosts: SortedSet<Mac>,
    prefixes: SortedMap<IpNetwork, AddressInfo>,
}

impl ReturnPath {
    fn open(maps: &mut Maps, _: &Desired, _: &BTreeSet<u16>) -> Opened {
        Ok(Box::new(Self {
            connections: flows::open(maps)?,
            settings: maps.take("networks")?,
            hosts: maps.take("hosts")?,
            addresses: maps.take("addresses")?,
            port_conflicts: maps.take("counters")?,
            networks: SortedMap::new(),
        }))
    }

    pub(crate) const fn last_eviction(&self) -> Option<Eviction> {
        self.connections.last_eviction
    }

    /// Returns two counts: flows that were evicted from the full flow table, and SYNs that were
    /// dropped because a connection through another host already uses the same addresses and ports.
    pub(crate) fn counters(&self) -> [u64; 2] {
        [self.connections.evicted, self.port_conflicts.get(&0).unwrap_or_default()]
    }

    /// Replaces the entries of a network's hosts and prefixes.
    fn write(
        &mut self,
        network: u16,
        hosts: SortedSet<Mac>,
        prefixes: SortedMap<IpNetwork, AddressInfo>,
    ) -> Result<(), NetlinkError> {
        let installed = self.networks.entry(network).or_default();
        for mac in installed.hosts.difference(&hosts).chain(hosts.difference(&installed.hosts)) {
            let key = HostKey { network, mac: (*mac).into() };
            self.hosts.set(&key, hosts.contains(mac).then_some(0))?;
        }
        installed.hosts = hosts;
        for prefix in prefixes.keys().chain(installed.prefixes.keys()) {
            if prefixes.get(prefix) != installed.prefixes.get(prefix) {
                let length = u32::from(prefix.prefix()) + if prefix.is_ipv4() { 128 } else { 32 };
                let address = prefix.network().into();
                let key = Prefix { length, network: network.into(), address };
                self.addresses.set(&key, prefixes.get(prefix).copied())?;
            }
        }
        installed.prefixes = prefixes;
        Ok(())
    }
}

impl Program for ReturnPath {
    fn apply(&mut self, context: Context<'_>, change: Change<'_>) -> Result<(), NetlinkError> {
        let Change::Planned(planner, network) = change else { return Ok(()) };
        let Some(access) = planner.access().networks.get(&network.id) else { return Ok(()) };
        let number = context.number;
        let hosts = access.hosts.keys().copied().map(host_mac).collect();
        self.write(number, hosts, prefixes(network, access))?;
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let settings = Some(Settings {
            egress: context.devices.gateway.unwrap_or(u32::MAX),
            flags: flag(access.is_exposed, EXPOSED) | flag(access.is_kubernetes, KUBERNETES),
            gateway: network.mac.into(),
            own: host_mac(planner.access().node).into(),
        });
        let installed = self.networks.entry(number).or_default();
        if installed.settings != settings {
            self.settings.set(&number.into(), settings)?;
            installed.settings = settings;
        }
        Ok(())
    }

    fn remove(&mut self, number: u16) -> Result<(), NetlinkError> {
        if !self.networks.contains_key(&number) {
            return Ok(());
        }
        let removed = self.settings.set(&number.into(), None);
        let removed = removed.and_then(|()| self.write(number, SortedSet::new(), SortedMap::new()));
        self.networks.remove(&number);
        removed
    }

    fn placement(&self, network: Context<'_>, _: &Target) -> Placement<u16> {
        let settings = self.networks.get(&network.number).and_then(|it| it.settings);
        settings.map_or(Placement::Keep, |_| Placement::Attach(network.number))
    }

    fn maintain(
        &mut self,
        planner: &Planner,
        networks: &SortedMap<u16, &Network>,
        now: Instant,
    ) -> Result<(), NetlinkError> {
        // An address outside all pools is behind a container that routes. Any network keeps it.
        let network_of =
            |user: User| networks.values().copied().max_by_key(|it| it.contains(user.address));
        self.connections.maintain(planner, network_of, now).map(drop)
    }
}

/// Computes the flags of each prefix that the eBPF programs look up. A lookup returns only the
/// longest matching prefix, so each entry carries all flags that apply to it.
fn prefixes(network: &Network, access: &NetworkAccess) -> SortedMap<IpNetwork, AddressInfo> {
    let mut prefixes: SortedMap<IpNetwork, AddressInfo> = SortedMap::new();
    let in_pool = if access.is_kubernetes { IN_POOL } else { 0 };
    let pools = network.egress.iter().flat_map(|egress| &egress.pools).map(|pool| (*pool, 0));
    let local = network.local_endpoints().flat_map(|endpoint| endpoint.addresses);
    let backends = access.published.values().flat_map(|service| &service.containers);
    let local = local.map(|ip| (ip.into(), LOCAL));
    let backends = backends.map(|ip| ((*ip).into(), BACKEND));
    for (prefix, flag) in pools.chain(local).chain(backends) {
        prefixes.entry(prefix).or_default().flags |= flag | in_pool;
    }
    for (node, ip) in access.hosts.iter().filter(|(id, _)| access.kubernetes_nodes.contains(id)) {
        let info = AddressInfo { flags: NODE, node: host_mac(*node).into() };
        prefixes.entry((*ip).into()).or_insert(info);
    }
    prefixes
}
