//! What one host observes of a traced path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weft_api::Mac;
use weft_collections::SortedMap;
use weft_datapath::kernel::neigh::CachedNeighbour;
use weft_datapath::kernel::route::RouteLookup;
use weft_planner::observed::ObservedNamespace;
use weft_planner::op::KernelOp;

use crate::doctor::tunnels::{self, Outcome, PeerProbe};
use crate::trace::Ping;
use weft_agent_prober::tunnels::{Fault, Path};

/// Information about MAC addresses that supplements a [`HostObservation`].
#[derive(Debug, Clone, Default)]
pub struct Macs {
    /// Maps each MAC address in the network to a description of its container and host.
    pub owners: SortedMap<Mac, String>,
    /// The interface's actual MAC address and the address that Weft assigned, if the two differ.
    pub changed: Option<(Mac, Mac)>,
}

/// One host's observations of the path.
#[derive(Debug, Clone)]
pub struct HostObservation {
    /// This host's name.
    pub host: String,
    /// The container's name.
    pub name: String,
    /// The container's addresses in the traced families.
    pub addresses: Vec<IpAddr>,
    /// The destination addresses.
    pub to: Vec<IpAddr>,
    /// The state of the container's namespace.
    pub inside: ContainerState,
    /// The name of the veth end on the bridge.
    pub port: String,
    /// The bridge's name.
    pub bridge: String,
    /// The network's kernel state, or `None` if it could not be read.
    pub kernel: Option<Kernel>,
    /// The result of resolving the other end's name, if that was tested.
    pub lookup: Option<Lookup>,
    /// Where the other end of the traced path is: on this host, on another host, or outside.
    pub far: PeerLocation,
    /// The results of the pings from the container.
    pub pings: Vec<Ping>,
}

/// The result of a DNS query in a container.
#[derive(Debug, Clone)]
pub struct Lookup {
    /// The queried name.
    pub name: String,
    /// `Ok` if the DNS response contains the destination's address. Otherwise describes the
    /// response.
    pub outcome: Result<(), String>,
}

/// A network's kernel state.
#[derive(Debug, Clone, Default)]
pub struct Kernel {
    /// The observed state.
    pub there: ObservedNamespace,
    /// The kernel operations that would bring the observed state to the desired state.
    pub amiss: Vec<KernelOp>,
    /// No agent is running, so the desired state is unknown. Only missing objects are detected, not
    /// misconfigured ones.
    pub is_unattended: bool,
}

impl Kernel {
    /// Returns the text that the trace shows for a kernel object that needs no repair.
    pub(super) const fn ok_text(&self) -> &'static str {
        if self.is_unattended { "present" } else { "correctly configured" }
    }
}

/// The state of a container's namespace.
#[derive(Debug, Clone)]
pub enum ContainerState {
    /// The endpoint has no namespace.
    Nowhere,
    /// The namespace no longer exists.
    Gone,
    /// The namespace cannot be inspected, for this reason.
    Hidden(String),
    /// The namespace has no interface on the network.
    Bare,
    /// The namespace's interface on the network.
    Interface(Interface),
}

/// A container's interface.
#[derive(Debug, Clone)]
pub struct Interface {
    /// The interface's name.
    pub name: String,
    /// The interface's index.
    pub index: u32,
    /// Whether the interface is administratively up.
    pub up: bool,
    /// The MTU, in bytes.
    pub mtu: u32,
    /// The interface's addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// The route to each destination, or `None` if there is none.
    pub ways: BTreeMap<IpAddr, Option<RouteLookup>>,
    /// The interface's neighbour table.
    pub memory: Vec<CachedNeighbour>,
}

/// Where the other end of the traced path is, as seen from this host.
#[derive(Debug, Clone)]
pub enum PeerLocation {
    /// The other end is a container on this host, with this MAC address if it is known.
    Here(Option<Mac>),
    /// The other end is a container on another host of the cluster.
    Elsewhere(Box<Elsewhere>),
    /// Outside the network.
    Outside(Outside),
}

/// This host's information about a remote endpoint.
#[derive(Debug, Clone)]
pub struct Elsewhere {
    /// The other host's name.
    pub host: String,
    /// The name of the local VXLAN device.
    pub device: String,
    /// The endpoint's MAC and its host's address, if known.
    pub peer: Option<(Mac, Option<IpAddr>)>,
    /// The state of the path between the hosts.
    pub underlay: Underlay,
}

/// The state of the path between two hosts.
#[derive(Debug, Clone)]
pub enum Underlay {
    /// The result of probing an unencrypted tunnel.
    Plain(tunnels::ProbeSettings, PeerProbe),
    /// An encrypted tunnel.
    Encrypted {
        /// The WireGuard handshake succeeded.
        agreed: bool,
        /// The peer's WireGuard port, if known.
        port: Option<u16>,
    },
    /// No probe could be sent, for this reason.
    Untried(String),
}

impl Underlay {
    /// Returns whether all probes timed out without an error.
    pub const fn is_silent(&self) -> bool {
        match self {
            Self::Plain(_, tried) => {
                matches!(tried.outcome, Outcome::Path(Path::Blocked(Fault::Silence)))
            }
            Self::Encrypted { agreed, .. } => !*agreed,
            Self::Untried(_) => false,
        }
    }
}

/// The state of this host's egress.
#[derive(Debug, Clone, Default)]
pub struct Outside {
    /// The network is internal, so it has no egress.
    pub is_internal: bool,
    /// Whether the destination replies to the host itself.
    pub host_reaches: Option<bool>,
    /// Third-party firewall chains that drop forwarded packets.
    pub obstacles: Vec<String>,
}
