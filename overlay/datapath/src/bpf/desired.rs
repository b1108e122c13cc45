//! The state from which the programs fill their maps. It outlives a failed load.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weft_api::{Mac, NetworkId};
use weft_collections::SortedMap;
use weft_planner::op::{Bridge, Vxlan};
use weft_policy::Table;

use super::capacity::Capacities;
use crate::firewall::services::ServiceBackends;
use crate::kernel::tc::Qdisc;

/// The desired state of the eBPF load balancer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredServices {
    /// The services of each network.
    pub backends: BTreeMap<NetworkId, ServiceBackends>,
    /// Whether the records of all containers have arrived. Until then, a backend that the previous
    /// agent wrote stays, unless its address is in `recorded`.
    pub is_complete: bool,
    /// The addresses of the containers whose records have arrived.
    pub recorded: BTreeSet<(NetworkId, IpAddr)>,
    /// The backends that keep their existing UDP flows even if they are not in `backends`.
    pub keeping_udp_flows: BTreeMap<NetworkId, BTreeSet<IpAddr>>,
}

/// This host's tunnel endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalVtep {
    /// The outer source address of this host's VXLAN packets.
    pub address: IpAddr,
    /// UDP port of the tunnels.
    pub port: u16,
}

/// The features' settings, with networks named by their namespaces. While a setting is `None`, the
/// previous agent's state stays in force.
#[derive(Debug, Clone, Default)]
pub(crate) struct Desired {
    pub(crate) capacities: Capacities,
    pub(crate) policies: Option<SortedMap<String, (NetworkId, Arc<Table>)>>,
    pub(crate) services: DesiredServices,
    /// The networks in `services`.
    pub(crate) balanced: BTreeSet<String>,
    /// The networks that are exposed or have a published service.
    pub(crate) accessed: Option<BTreeSet<String>>,
    pub(crate) fast_path: FastPathMode,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum FastPathMode {
    #[default]
    Unknown,
    /// The previous fast path must be removed. A new one follows if there is a tunnel endpoint.
    Removing(Option<LocalVtep>),
    Off,
    On(LocalVtep),
}

/// The devices that this agent has created or restored in one network's namespace, by name.
#[derive(Debug, Default)]
pub(crate) struct Devices {
    pub(crate) bridges: BTreeMap<String, Bridge>,
    pub(crate) tunnels: SortedMap<String, Vxlan>,
    pub(crate) ports: SortedMap<String, Port>,
    /// The index of the egress link.
    pub(crate) gateway: Option<u32>,
    /// The egress link is new or has a `clsact` qdisc. Adding one to a running link drops packets.
    pub(crate) can_filter_gateway: bool,
    /// The index of the first VXLAN device.
    pub(crate) first_tunnel: Option<u32>,
    /// The previous agent's ports that are not in `ports` yet.
    pub(crate) unrestored: BTreeSet<String>,
}

/// A container's bridge port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Port {
    pub(crate) index: u32,
    pub(crate) container: Container,
    /// `None` if the port was inherited without a qdisc. Adding one drops packets.
    pub(crate) qdisc: Option<Qdisc>,
    pub(crate) is_inherited: bool,
    /// The port has bandwidth limits.
    pub(crate) is_limited: bool,
}

/// The interface behind a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Container {
    pub(crate) bridge: String,
    pub(crate) mac: Mac,
    /// `None` for an engine's interface whose operation came without the planner.
    pub(crate) addresses: Option<Vec<IpAddr>>,
}
