//! The kernel operations that the planner emits.
//!
//! Every operation is idempotent: `Ensure…` succeeds if the object exists, and `Remove…` if it does
//! not. A batch is executed in order; consecutive FDB and neighbour operations are sent together.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use weft_api::{EndpointId, Mac, Vni};

use crate::publish::PublishedPort;
use crate::wireguard::{PublicKey, Wireguard};

/// The namespace of a link.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Place {
    /// The agent's own namespace, which holds the UDP socket of the tunnels.
    Host,
    /// A network's namespace, pinned in the run directory under this name.
    Network(String),
    /// An endpoint's sandbox, by path. Weft does not create it.
    Sandbox(PathBuf),
}

/// One route of an endpoint or a network namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// Destination; the default route is 0.0.0.0/0 or ::/0.
    pub to: IpNetwork,
    /// Next hop; `None` for a route on the link.
    pub via: Option<IpAddr>,
}

/// A bridge inside a network's namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bridge {
    /// Name in the namespace.
    pub name: String,
    /// The gateway's MAC, the same on every host.
    pub mac: Mac,
    /// In bytes.
    pub mtu: u32,
    /// The gateway's addresses with prefix lengths; empty if none of the bridge's pools has a
    /// gateway.
    pub addresses: Vec<IpNetwork>,
}

/// The namespace from which a VXLAN device sends its tunnel packets. It is fixed when the device is
/// created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Origin {
    /// The device sends from the host's namespace, so its packets cross the underlay unencrypted.
    #[default]
    Host,
    /// The namespace that holds only the WireGuard device.
    Wireguard,
}

/// A VXLAN device. The device is created in the namespace from which it sends tunnel packets, and
/// is placed in the network's namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vxlan {
    /// Name in the network's namespace.
    pub name: String,
    /// The VXLAN network identifier.
    pub vni: Vni,
    /// UDP port of the outer packet.
    pub port: u16,
    /// Outer source address.
    pub local: IpAddr,
    /// In bytes.
    pub mtu: u32,
    /// The name of the bridge that the VXLAN device is attached to.
    pub bridge: String,
    /// The namespace from which the device sends tunnel packets.
    pub origin: Origin,
    /// Which frames the device copies to all hosts in its FDB.
    pub floods: Flooded,
}

impl Vxlan {
    /// Whether any frames are flooded. If so, endpoints answer ARP and neighbour discovery
    /// themselves, and the neighbour entries are on the bridge.
    pub fn is_flooding(&self) -> bool {
        self.floods != Flooded::Nothing
    }

    /// The name of the link that holds the neighbour entries. This is the VXLAN device, which
    /// answers ARP and neighbour discovery as a proxy, or its bridge if the device floods.
    pub fn neighbours_on(&self) -> &str {
        if self.is_flooding() { &self.bridge } else { &self.name }
    }
}

/// Which broadcast, multicast and unknown-unicast frames a VXLAN segment floods to all hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Flooded {
    /// No frames are flooded, because each host knows the location of every endpoint.
    #[default]
    Nothing,
    /// Only ARP, neighbour discovery and unknown-unicast frames are flooded.
    Addresses,
    /// All broadcast, multicast and unknown-unicast frames, as on an Ethernet segment.
    Everything,
}

/// The veth pair between an endpoint's sandbox and its bridge. One end is created in the sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointLink {
    /// Name of the bridge end, in the network's namespace.
    pub port: String,
    /// The name of the bridge that the veth pair is attached to.
    pub bridge: String,
    /// The endpoint's namespace.
    pub sandbox: Place,
    /// The interface name in the sandbox.
    pub ifname: String,
    /// Its MAC.
    pub mac: Mac,
    /// In bytes.
    pub mtu: u32,
    /// Addresses with the pool's prefix length; IPv6 is set without duplicate address detection.
    pub addresses: Vec<IpNetwork>,
    /// Default and static routes.
    pub routes: Vec<Route>,
}

/// A veth pair for a container engine. The engine moves the container end into the sandbox and
/// configures it. Until then, the container end is down and in the host's namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineLink {
    /// Name of the bridge end, in the network's namespace.
    pub port: String,
    /// The name of the bridge that the veth pair is attached to.
    pub bridge: String,
    /// Name of the container end while it is in the host's namespace.
    pub host_link: String,
    /// MAC of the container end.
    pub mac: Mac,
    /// In bytes.
    pub mtu: u32,
    /// Whether a missing veth pair is created, or is an error because the container engine already
    /// uses the pair.
    pub hand_over: HandOver,
}

/// Whether the veth pair for a container engine may be created. A pair that the engine already uses
/// is never recreated, because the engine would not move the new interface into the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandOver {
    /// The container engine has not moved the veth pair's container end into the container yet. A
    /// missing pair is created.
    First,
    /// The container engine has already moved the container end into the container. A missing pair
    /// is an error.
    Adopted,
}

/// An endpoint's bandwidth limits; `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Limits {
    /// Towards the endpoint.
    pub ingress: Option<Limit>,
    /// From the endpoint.
    pub egress: Option<Limit>,
}

impl Limits {
    /// Returns the rates without the bursts.
    pub fn rates(&self) -> Rates {
        let rate = |limit: Option<Limit>| limit.map(|limit| limit.rate_bytes_s);
        Rates { ingress: rate(self.ingress), egress: rate(self.egress) }
    }
}

/// A token bucket. Excess packets are queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    /// In bytes per second.
    pub rate_bytes_s: u64,
    /// The bucket size, in bytes.
    pub burst_bytes: u32,
}

/// The minimum burst in bytes, somewhat more than the largest packet.
const BURST_BYTES_MIN: u64 = 32 << 10;
/// The rate in bytes per second is divided by this number to get the default burst size, which is
/// therefore 20 ms of traffic.
const BURST_SHARE: u64 = 50;

impl Limit {
    /// Creates a limit from a rate in bits per second and a burst in bits. A rate of 0 means no
    /// limit, and a burst of 0 selects the default.
    pub fn of_bits(rate_bits_s: u64, burst_bits: u64) -> Option<Self> {
        if rate_bits_s == 0 {
            return None;
        }
        let rate_bytes_s = rate_bits_s.div_ceil(8);
        let burst = match burst_bits {
            0 => rate_bytes_s / BURST_SHARE,
            bits => bits / 8,
        };
        let burst_bytes = u32::try_from(burst.max(BURST_BYTES_MIN)).unwrap_or(u32::MAX);
        Some(Self { rate_bytes_s, burst_bytes })
    }
}

/// Rate limits in bytes per second; `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Rates {
    /// Towards the endpoint.
    pub ingress: Option<u64>,
    /// From the endpoint.
    pub egress: Option<u64>,
}

/// A network's egress: a veth pair between its namespace and the host, routes and routing rules for
/// each pool, and masquerading of outgoing traffic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Egress {
    /// Name of the host end.
    pub host_link: String,
    /// Name of the network end.
    pub network_link: String,
    /// In bytes.
    pub mtu: u32,
    /// The network's pools, with host bits zero. Empty when the operation removes an orphaned
    /// egress, for which only the link names are known.
    pub pools: Vec<IpNetwork>,
}

/// One static FDB entry: `bridge fdb replace MAC dev DEV dst VTEP self permanent`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FdbEntry {
    /// The peer's MAC.
    pub mac: Mac,
    /// The peer's host.
    pub vtep: IpAddr,
}

/// One permanent neighbour: `ip neigh replace IP lladdr MAC dev DEV nud permanent`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Neighbour {
    /// The peer's address.
    pub ip: IpAddr,
    /// The peer's MAC.
    pub mac: Mac,
}

/// One operation on the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KernelOp {
    /// Create a network's namespace and pin (bind-mount) it, with `lo` up and forwarding on.
    EnsureNamespace {
        /// Name in the run directory.
        name: String,
    },
    /// Unpin (unmount) a network's namespace. The kernel deletes the namespace and its links unless
    /// something still holds the namespace open.
    RemoveNamespace {
        /// Name in the run directory.
        name: String,
    },
    /// Create or update the WireGuard device in its own namespace. Peers keep their current UDP
    /// endpoints, except those in `moved`.
    EnsureWireguard {
        /// Configuration, keys and peers.
        device: Box<Wireguard>,
        /// The peers whose UDP endpoint must be reset to the address that they advertise.
        moved: BTreeSet<PublicKey>,
    },
    /// Remove the WireGuard device, its namespace, and the VXLAN devices that send through
    /// WireGuard.
    RemoveWireguard,
    /// Create or repair a bridge, and set it up.
    EnsureBridge {
        /// The network's namespace.
        namespace: String,
        /// The desired configuration.
        bridge: Bridge,
    },
    /// Create or repair a VXLAN device, attach it to its bridge, and set it up.
    EnsureVxlan {
        /// The network's namespace.
        namespace: String,
        /// The desired configuration.
        vxlan: Vxlan,
    },
    /// Create an endpoint's veth pair with its addresses and routes, and set both ends up.
    EnsureEndpoint {
        /// The network's namespace.
        namespace: String,
        /// The desired configuration.
        link: EndpointLink,
    },
    /// Create or reuse a veth pair for a container engine. Attach the bridge end to its bridge and
    /// set that end up. The state of the container end is ignored.
    EnsureHanded {
        /// The network's namespace.
        namespace: String,
        /// The desired configuration.
        link: EngineLink,
    },
    /// Apply bandwidth limits to an endpoint's bridge port. Traffic from the endpoint passes
    /// through a shaper: a separate `ifb` device, which is not deleted with the port.
    EnsureLimits {
        /// The network's namespace.
        namespace: String,
        /// The bridge end of the endpoint's veth pair.
        port: String,
        /// Name of the shaper.
        shaper: String,
        /// The limits in both directions.
        limits: Limits,
    },
    /// Create or repair a network's egress.
    EnsureWayOut {
        /// The network's namespace.
        namespace: String,
        /// The desired configuration.
        way: Egress,
    },
    /// Remove a network's egress: links, rules, routes and masquerading.
    RemoveWayOut {
        /// The network's namespace.
        namespace: String,
        /// The configuration with which the egress was created.
        way: Egress,
    },
    /// Reserve host ports and DNAT their traffic to an endpoint. This replaces the endpoint's
    /// previously published ports.
    EnsurePublished {
        /// The endpoint.
        endpoint: EndpointId,
        /// All ports that the endpoint publishes.
        ports: BTreeSet<PublishedPort>,
    },
    /// Remove an endpoint's DNAT rules and release its host ports.
    RemovePublished {
        /// The endpoint.
        endpoint: EndpointId,
    },
    /// Remove a link, and its veth peer if it has one.
    RemoveLink {
        /// The link's namespace.
        place: Place,
        /// The link's name.
        name: String,
    },
    /// Set an FDB entry, replacing any entry for the MAC.
    ReplaceFdb {
        /// The network's namespace.
        namespace: String,
        /// The VXLAN device.
        device: String,
        /// The entry.
        entry: FdbEntry,
    },
    /// Remove an FDB entry.
    RemoveFdb {
        /// The network's namespace.
        namespace: String,
        /// The VXLAN device.
        device: String,
        /// The entry.
        entry: FdbEntry,
    },
    /// Set a neighbour entry, replacing any entry for the address.
    ReplaceNeighbour {
        /// The network's namespace.
        namespace: String,
        /// The VXLAN device, or its bridge if the VXLAN device floods.
        device: String,
        /// The entry.
        entry: Neighbour,
    },
    /// Remove a neighbour.
    RemoveNeighbour {
        /// The network's namespace.
        namespace: String,
        /// The VXLAN device, or its bridge if the VXLAN device floods.
        device: String,
        /// The entry.
        entry: Neighbour,
    },
    /// Announce an IP address's new MAC to local endpoints, and to the bridge that is their
    /// gateway. Only existing neighbour cache entries are updated, and nothing is sent to other
    /// hosts. A missing port, bridge or namespace is not an error.
    Announce {
        /// The network's namespace.
        namespace: String,
        /// The VXLAN segment's bridge.
        bridge: String,
        /// The bridge ports of the endpoints that receive the announcement.
        ports: Vec<String>,
        /// The address and its current MAC.
        entry: Neighbour,
    },
}
