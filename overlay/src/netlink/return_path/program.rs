//! Loads `return_path.c`, takes over the previous agent's flow tables, and encodes map entries.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::{fmt, fs};

use aya::maps::lpm_trie::Key;
use aya::maps::{Array, HashMap, LpmTrie, MapData};
use aya::{Ebpf, EbpfLoader};
use ipnetwork::IpNetwork;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use weft_api::Mac;

use crate::netlink::bpf::{self, failed};
use crate::netlink::error::NetlinkError;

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
        let inherited = previous.and_then(|id| {
            let warn = |error: &NetlinkError| {
                tracing::warn!(%error, "cannot reuse the eBPF flow tables from before the agent \
                     restarted; each connection that another host forwards to a local container \
                     pauses until its client sends the next packet");
            };
            load_with_flows_of(id, scratch).inspect_err(warn).ok()
        });
        let mut loaded = inherited.map_or_else(|| load(&mut EbpfLoader::new()), Ok)?;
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

fn joined<const N: usize>(parts: &[&[u8]]) -> [u8; N] {
    parts.concat().try_into().expect("the fields fill the C structure")
}

fn load(loader: &mut EbpfLoader<'_>) -> Result<Ebpf, NetlinkError> {
    loader.load(OBJECT).map_err(|error| failed("load the reply routing eBPF programs", error))
}

/// Loads the eBPF programs so that they reuse the flow tables (eBPF maps) of an already loaded
/// `program`. The loader can reuse a map only through a BPF file system, so this function mounts
/// one temporarily.
fn load_with_flows_of(program: u32, directory: &Path) -> Result<Ebpf, NetlinkError> {
    const DOING: &str = "reuse the eBPF flow tables from before the agent restarted";
    let mut programs = aya::programs::loaded_programs().flatten();
    let maps = programs.find(|info| info.id() == program).and_then(|info| info.map_ids().ok()?);
    fs::create_dir_all(directory).map_err(|error| NetlinkError::io(DOING, error))?;
    let mounted = mount(Some("bpf"), directory, Some("bpf"), MsFlags::empty(), Some("mode=700"));
    let loaded = mounted.map_err(|error| NetlinkError::io(DOING, error)).and_then(|()| {
        let mut loader = EbpfLoader::new();
        for id in maps.unwrap_or_default() {
            let map = MapData::from_id(id).map_err(|error| failed(DOING, error))?;
            let info = map.info().map_err(|error| failed(DOING, error))?;
            if let Some(name) = FLOW_TABLES.into_iter().find(|n| info.name_as_str() == Some(n)) {
                map.pin(directory.join(name)).map_err(|error| failed(DOING, error))?;
                loader.map_pin_path(name, directory.join(name));
            }
        }
        load(&mut loader)
    });
    // Ignore cleanup errors. A leftover mount would only keep the flow tables in memory.
    let _ = umount2(directory, MntFlags::MNT_DETACH);
    let _ = fs::remove_dir(directory);
    loaded
}
