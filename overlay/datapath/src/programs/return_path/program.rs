//! Loads `return_path.c`, takes over the previous agent's flow tables, and encodes map entries.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;

use aya::maps::lpm_trie::Key;
use aya::maps::{Array, HashMap, LpmTrie, MapData};
use ipnetwork::IpNetwork;
use weft_api::Mac;

use crate::bpf::{self, failed, joined};
use crate::kernel::error::NetlinkError;

static OBJECT: &[u8] = aya::include_bytes_aligned!("return_path.o");

pub(super) const FROM_HOST: &str = "from_host";
pub(super) const TO_TUNNEL: &str = "to_tunnel";
pub(super) const FROM_TUNNEL: &str = "from_tunnel";
pub(super) const FROM_PORT: &str = "from_port";
const FLOW_TABLES: [&str; 2] = ["connections_v1", "transient_v1"];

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

/// One network's settings for the eBPF programs: `struct network` in `return_path.c`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Settings {
    pub(super) egress: u32,
    pub(super) flags: u32,
    pub(super) gateway: Mac,
    pub(super) own: Mac,
}

/// The eBPF map value for an address prefix: `struct address_info` in `return_path.c`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct AddressInfo {
    pub(super) flags: u16,
    pub(super) node: Option<Mac>,
}

pub(super) struct Program {
    pub(super) filters: BTreeMap<&'static str, OwnedFd>,
    networks: HashMap<MapData, u32, [u8; 20]>,
    hosts: HashMap<MapData, [u8; 8], u8>,
    addresses: LpmTrie<MapData, [u8; 20], [u8; 8]>,
    counters: Array<MapData, u64>,
    connections: HashMap<MapData, [u8; 40], [u8; 16]>,
}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Program").field("filters", &self.filters).finish_non_exhaustive()
    }
}

impl Program {
    /// Loads the eBPF programs. `previous` is the id of a program of the previous agent, whose flow
    /// tables are reused. `scratch` is an unused path for a temporary mount.
    pub(super) fn load(previous: Option<u32>, scratch: &Path) -> Result<Self, NetlinkError> {
        let mut loaded = bpf::load(OBJECT, previous, &FLOW_TABLES, scratch)?;
        let filters = [FROM_HOST, TO_TUNNEL, FROM_TUNNEL, FROM_PORT]
            .map(|name| Ok((name, bpf::program(&mut loaded, name)?)));
        Ok(Self {
            filters: filters.into_iter().collect::<Result<_, NetlinkError>>()?,
            networks: bpf::take(&mut loaded, "networks")?,
            hosts: bpf::take(&mut loaded, "hosts")?,
            addresses: bpf::take(&mut loaded, "addresses")?,
            counters: bpf::take(&mut loaded, "counters")?,
            connections: bpf::take(&mut loaded, FLOW_TABLES[0])?,
        })
    }

    pub(super) fn set_network(
        &mut self,
        network: u16,
        settings: Option<Settings>,
    ) -> Result<(), NetlinkError> {
        let Some(Settings { egress, flags, gateway, own }) = settings else {
            return bpf::tolerate_absence(self.networks.remove(&network.into()));
        };
        let numbers = [egress.to_ne_bytes(), flags.to_ne_bytes()];
        let value = joined(&[numbers.as_flattened(), &gateway.octets(), &own.octets()]);
        let inserted = self.networks.insert(u32::from(network), value, 0);
        inserted.map_err(|error| failed("add a network to the reply routing map", error))
    }

    pub(super) fn set_host(
        &mut self,
        network: u16,
        mac: Mac,
        is_present: bool,
    ) -> Result<(), NetlinkError> {
        let key = joined(&[&network.to_ne_bytes(), &mac.octets()]);
        if !is_present {
            return bpf::tolerate_absence(self.hosts.remove(&key));
        }
        self.hosts
            .insert(key, 0, 0)
            .map_err(|error| failed("add a host to the reply routing map", error))
    }

    pub(super) fn set_prefix(
        &mut self,
        network: u16,
        prefix: IpNetwork,
        info: Option<AddressInfo>,
    ) -> Result<(), NetlinkError> {
        let (address, skipped_bits) = match prefix.network() {
            IpAddr::V4(ip) => (ip.to_ipv6_mapped(), 128),
            IpAddr::V6(ip) => (ip, 32),
        };
        let data = joined(&[&u32::from(network).to_ne_bytes(), &address.octets()]);
        let key = Key::new(skipped_bits + u32::from(prefix.prefix()), data);
        let Some(AddressInfo { flags, node }) = info else {
            return bpf::tolerate_absence(self.addresses.remove(&key));
        };
        let value = joined(&[&flags.to_ne_bytes(), &node.map_or([0; 6], |mac| mac.octets())]);
        let inserted = self.addresses.insert(&key, value, 0);
        inserted.map_err(|error| failed("add an address to the reply routing map", error))
    }

    /// Whether the connection table is full enough to evict entries. Eviction starts shortly before
    /// the table is completely full.
    pub(super) fn is_full(&self) -> bool {
        const NEARLY_FULL: usize = 65_536 / 8 * 7;
        self.connections.keys().nth(NEARLY_FULL).is_some()
    }

    /// Reads two eBPF counters: TCP segments that matched no known flow, and SYNs dropped because a
    /// connection through another host uses the same addresses and ports. The order is that of
    /// `enum counter` in `return_path.c`.
    pub(super) fn counters(&self) -> [u64; 2] {
        [0, 1].map(|index| self.counters.get(&index, 0).unwrap_or_default())
    }
}
