//! A test cluster's endpoints, each in its own namespace.

use std::net::IpAddr;

use weft_agent_client::failure::Failure;
use weft_agent_diagnostics::ping::{Families, Source};
use weft_api::Mac;
use weft_api::control::EndpointResource;
use weft_datapath::kernel::namespace::Namespace;

use super::plan::{EndpointPlan, Inside};

/// Name of an endpoint's interface in its namespace.
pub(super) const IFNAME: &str = "eth0";
/// The ICMP identifier of an endpoint's pings.
pub(super) const PINGS: u16 = 1;
/// The ICMP identifier of a continuous ping, which can run alongside an endpoint's other pings.
pub(super) const STREAM: u16 = 2;

/// An attached endpoint.
#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) plan: EndpointPlan,
    pub(super) id: String,
    pub(super) namespace: Namespace,
    pub(super) source: Source,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) mac: Option<Mac>,
    pub(super) mtu: u32,
}

/// Opens the sockets for pings with the ICMP identifier `id`.
pub(super) fn source(namespace: &Namespace, inside: Inside, id: u16) -> Result<Source, Failure> {
    let families = match inside {
        Inside::V4 => Families::V4,
        Inside::Dual => Families::Both,
    };
    Source::open(namespace, families, id).map_err(|error| {
        Failure::failed(error.to_string()).with_hint("raw sockets need CAP_NET_RAW")
    })
}

/// Returns an endpoint's addresses, IPv4 first.
pub(super) fn addresses(resource: &EndpointResource) -> Vec<IpAddr> {
    let both = [resource.address, resource.address_ipv6];
    both.into_iter().flatten().map(|address| address.ip()).collect()
}
