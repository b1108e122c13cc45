//! A local endpoint: its addresses and the sandbox it is joined to.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use weft_api::{EndpointId, Mac, Stamp};

use crate::error::PlanError;
use crate::names;
use crate::op::{HandOver, Limits, Route};
use crate::peer_db::{Peer, SegmentIndex};
use crate::publish::PublishedPort;
use crate::record::PeerRecord;
use crate::segment::Pool;

/// The addresses of an endpoint, fixed for its lifetime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    /// IPv4; the prefix length is taken from the pool.
    pub v4: Option<IpNetwork>,
    /// IPv6; the prefix length is taken from the pool.
    pub v6: Option<IpNetwork>,
    /// The MAC address. It must be unicast, and unique among the endpoints that share a VNI.
    pub mac: Mac,
    /// The logical time of the address allocation, and the node that allocated the addresses.
    pub stamp: Stamp,
    /// The logical time and node of an earlier allocation of the same address, which this
    /// allocation supersedes. See [`crate::PeerRecord::replaces`].
    pub replaces: Option<Stamp>,
}

/// How an endpoint's interface gets into its container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerEnd {
    /// Weft creates the interface in the sandbox, with its name, addresses and routes.
    Placed(Sandbox),
    /// Weft creates the interface in the host's namespace, named by [`crate::names::handed`]. A
    /// container engine then moves the interface into the sandbox and configures it there.
    Handed(HandOver),
}

impl ContainerEnd {
    /// Returns the namespace path and the name with which the container's interface is created. The
    /// path is empty for the host's namespace.
    pub(crate) fn interface(&self, endpoint: EndpointId) -> (PathBuf, String) {
        match self {
            Self::Placed(sandbox) => (sandbox.path.clone(), sandbox.ifname.clone()),
            Self::Handed(_) => (PathBuf::new(), names::handed(endpoint)),
        }
    }
}

impl From<Sandbox> for ContainerEnd {
    fn from(sandbox: Sandbox) -> Self {
        Self::Placed(sandbox)
    }
}

impl From<HandOver> for ContainerEnd {
    fn from(hand_over: HandOver) -> Self {
        Self::Handed(hand_over)
    }
}

/// The location of an endpoint's interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sandbox {
    /// Path of the namespace.
    pub path: PathBuf,
    /// Name of the interface in that namespace.
    pub ifname: String,
    /// Whether this endpoint carries the sandbox's default routes.
    pub default_route: DefaultRoute,
    /// Static routes, in addition to those the network needs.
    pub routes: Vec<Route>,
}

/// Whether an endpoint provides its sandbox's default routes. A sandbox that is joined to several
/// networks gets its default routes from only one of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DefaultRoute {
    /// The default routes go through this endpoint's gateway, if the network allows outbound
    /// traffic.
    #[default]
    Gateway,
    /// No default route through this endpoint.
    Elsewhere,
}

/// A local endpoint, validated against its network.
#[derive(Debug)]
pub(crate) struct Endpoint {
    /// The data announced to other nodes.
    pub(crate) peer: Peer,
    /// How the interface gets into the container; `None` while the endpoint is not joined.
    pub(crate) far: Option<ContainerEnd>,
    /// Published host ports; empty while not joined.
    pub(crate) published: BTreeSet<PublishedPort>,
    /// Bandwidth limits.
    pub(crate) limits: Limits,
    v4: Option<Pool>,
    v6: Option<Pool>,
}

impl Endpoint {
    /// Creates an endpoint and finds the pool of each address. The pools must be in one segment
    /// (VNI), because an endpoint has only one interface.
    pub(crate) fn new(
        id: EndpointId,
        addresses: Addresses,
        vtep: IpAddr,
        place: impl Fn(IpAddr) -> Result<(SegmentIndex, Pool), PlanError>,
    ) -> Result<Self, PlanError> {
        let Addresses { v4, v6, mac, stamp, replaces } = addresses;
        let v4 = v4.map(|a| family_v4(a).ok_or(PlanError::WrongFamily(a))).transpose()?;
        let v6 = v6.map(|a| family_v6(a).ok_or(PlanError::WrongFamily(a))).transpose()?;
        let place_v4 = v4.map(|ip| place(ip.into())).transpose()?;
        let place_v6 = v6.map(|ip| place(ip.into())).transpose()?;
        let segment = match (place_v4, place_v6) {
            (None, None) => return Err(PlanError::NoAddress(id)),
            (Some((a, pool4)), Some((b, pool6))) if a != b => {
                return Err(PlanError::TwoSegments(pool4.net, pool6.net));
            }
            (Some((segment, _)), _) | (None, Some((segment, _))) => segment,
        };
        Ok(Self {
            peer: Peer { segment, v4, v6, mac, vtep, stamp, replaces },
            far: None,
            published: BTreeSet::new(),
            limits: Limits::default(),
            v4: place_v4.map(|p| p.1),
            v6: place_v6.map(|p| p.1),
        })
    }

    /// The pools that contain the endpoint's addresses.
    pub(crate) fn pools(&self) -> impl Iterator<Item = &Pool> {
        self.v4.iter().chain(&self.v6)
    }

    /// The endpoint's addresses, each with the prefix length of its pool.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpNetwork> {
        self.v4_address().into_iter().chain(self.v6_address())
    }

    /// Returns an address that both endpoints have.
    pub(crate) fn shares_address(&self, other: &Self) -> Option<IpAddr> {
        let v4 = self.peer.v4.filter(|ip| Some(*ip) == other.peer.v4).map(IpAddr::V4);
        v4.or_else(|| self.peer.v6.filter(|ip| Some(*ip) == other.peer.v6).map(IpAddr::V6))
    }

    /// The record that is published while the endpoint is joined.
    pub(crate) fn record(&self) -> PeerRecord {
        let Peer { mac, vtep, stamp, replaces, .. } = self.peer;
        PeerRecord { v4: self.v4_address(), v6: self.v6_address(), mac, vtep, stamp, replaces }
    }

    fn v4_address(&self) -> Option<IpNetwork> {
        Some(self.v4?.address(self.peer.v4?.into()))
    }

    fn v6_address(&self) -> Option<IpNetwork> {
        Some(self.v6?.address(self.peer.v6?.into()))
    }
}

pub(crate) fn family_v4(address: IpNetwork) -> Option<Ipv4Addr> {
    match address {
        IpNetwork::V4(net) => Some(net.ip()),
        IpNetwork::V6(_) => None,
    }
}

pub(crate) fn family_v6(address: IpNetwork) -> Option<Ipv6Addr> {
    match address {
        IpNetwork::V6(net) => Some(net.ip()),
        IpNetwork::V4(_) => None,
    }
}

/// Whether the name is a valid Linux interface name and not a reserved one such as `lo`.
pub(crate) fn is_interface_name(name: &str) -> bool {
    (1..=15).contains(&name.len())
        && !["lo", ".", "..", "all", "default"].contains(&name)
        && name.bytes().all(|b| b.is_ascii_graphic() && !b"/:%".contains(&b))
}
