//! The kernel state, as the executor reads it for the reconciler.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::EndpointId;

use crate::op::{Bridge, FdbEntry, Neighbour, Rates, Vxlan};
use crate::publish::PublishedPort;
use crate::wireguard::Found;

/// All of Weft's kernel state on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// Network namespaces pinned in the run directory, by name.
    pub namespaces: BTreeMap<String, ObservedNamespace>,
    /// Names of the egress links in the host's namespace, including deleted links whose rules
    /// remain.
    pub host_links: BTreeSet<String>,
    /// Names of the veth ends that wait in the host's namespace for a container engine to move
    /// them.
    pub handed: BTreeSet<String>,
    /// The WireGuard device of encrypted networks; `None` if it is missing, down or not routed
    /// correctly.
    pub wireguard: Option<Found>,
    /// Published ports by endpoint. If the nftables chains that all published ports share are
    /// incomplete, each endpoint's set is empty.
    pub published: BTreeMap<EndpointId, BTreeSet<PublishedPort>>,
}

/// The observed state of one network namespace. A bridge or VXLAN device that is down or
/// misconfigured is omitted, so that the reconciler treats it as missing and repairs it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedNamespace {
    /// Bridges by name, their addresses in ascending order.
    pub bridges: BTreeMap<String, Bridge>,
    /// VXLAN devices by name.
    pub vxlans: BTreeMap<String, ObservedVxlan>,
    /// Endpoints' bridge ports (veth), by name.
    pub ports: BTreeMap<String, ObservedPort>,
    /// The bandwidth limits of endpoints' bridge ports, by port name.
    pub rates: BTreeMap<String, Rates>,
    /// Names of the `ifb` devices that limit the bandwidth of traffic from endpoints.
    pub shapers: BTreeSet<String>,
    /// The name of the egress veth end in this namespace, if it exists with its address and route.
    pub way_out: Option<String>,
}

/// One VXLAN device with its static entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedVxlan {
    /// The device's configuration.
    pub shape: Vxlan,
    /// Permanent FDB entries with a destination.
    pub fdb: BTreeSet<FdbEntry>,
    /// Permanent neighbours.
    pub neighbours: BTreeSet<Neighbour>,
}

/// One bridge port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedPort {
    /// The name of the port's bridge; empty if the port is not attached to a bridge.
    pub bridge: String,
    /// The port is administratively up.
    pub up: bool,
    /// Both ends of the port's veth pair are up.
    pub carrier: bool,
}
