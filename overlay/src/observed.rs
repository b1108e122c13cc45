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
    /// Names of the container ends in the host's namespace that an engine has not moved yet.
    pub handed: BTreeSet<String>,
    /// The WireGuard device of encrypted networks. Omitted if it is down or not routed correctly.
    pub wireguard: Option<Found>,
    /// Published ports by endpoint. An endpoint has none here if the shared rules are incomplete.
    pub published: BTreeMap<EndpointId, BTreeSet<PublishedPort>>,
}

/// One network namespace. A bridge or VXLAN device that is down or misconfigured is omitted, so
/// that it is ensured again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedNamespace {
    /// Bridges by name, their addresses in ascending order.
    pub bridges: BTreeMap<String, Bridge>,
    /// VXLAN devices by name.
    pub vxlans: BTreeMap<String, ObservedVxlan>,
    /// Endpoints' bridge ports (veth), by name.
    pub ports: BTreeMap<String, ObservedPort>,
    /// The rate limits of those ports.
    pub rates: BTreeMap<String, Rates>,
    /// Links that shape traffic from endpoints.
    pub shapers: BTreeSet<String>,
    /// The network end of the egress link, if it exists with its address and route.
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
    /// The bridge; empty when it has none.
    pub bridge: String,
    /// The port is administratively up.
    pub up: bool,
    /// Both ends are up.
    pub carrier: bool,
}
