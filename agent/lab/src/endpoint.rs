//! A test cluster's endpoints, each in its own namespace.

use std::net::IpAddr;

use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_agent_diagnostics::ping::{Families, PingError, Source};
use weft_api::Mac;
use weft_api::control::{AttachRequest, EndpointResource};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::link;
use weft_datapath::kernel::namespace::{Namespace, make_pinned};

use super::plan::{EndpointPlan, Inside};
use super::topology::explain;

/// Name of an endpoint's interface in its namespace.
const IFNAME: &str = "eth0";
/// The ICMP identifier of an endpoint's pings.
const PINGS: u16 = 1;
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

/// Creates an endpoint's namespace.
pub(super) fn make_namespace(plan: &EndpointPlan) -> Result<Namespace, Failure> {
    make_pinned(&plan.namespace).map_err(explain)
}

/// Asks an agent to attach the namespace.
pub(super) async fn request(
    client: &Client,
    plan: &EndpointPlan,
    network: &str,
) -> Result<EndpointResource, Failure> {
    let request = AttachRequest {
        network: network.to_owned(),
        name: Some(plan.name.clone()),
        addresses: Vec::new(),
        mac: None,
        netns: plan.namespace.display().to_string(),
        ifname: Some(IFNAME.to_owned()),
        options: Default::default(),
    };
    Ok(client.attach(&request).await?)
}

impl Endpoint {
    /// Attaches an endpoint and opens its ping sockets.
    pub(super) async fn attach(
        client: &Client,
        plan: EndpointPlan,
        network: &str,
        inside: Inside,
    ) -> Result<Self, Failure> {
        let namespace = make_namespace(&plan)?;
        let resource = request(client, &plan, network).await?;
        let mut connection = Connection::open(&namespace).await.map_err(explain)?;
        let mtu = link::get(&mut connection, IFNAME).await.map_err(explain)?.mtu;
        let families = families(inside);
        let source = Source::open(&namespace, families, PINGS).map_err(refused)?;
        Ok(Self {
            id: resource.id.to_string(),
            addresses: addresses(&resource),
            mac: resource.mac,
            plan,
            namespace,
            source,
            mtu,
        })
    }
}

pub(super) const fn families(inside: Inside) -> Families {
    match inside {
        Inside::V4 => Families::V4,
        Inside::Dual => Families::Both,
    }
}

/// Converts an error from opening the ping sockets, and adds a hint.
pub(super) fn refused(error: PingError) -> Failure {
    Failure::failed(error.to_string()).with_hint("raw sockets need CAP_NET_RAW")
}

/// Returns an endpoint's addresses, IPv4 first.
pub(super) fn addresses(resource: &EndpointResource) -> Vec<IpAddr> {
    let both = [resource.address, resource.address_ipv6];
    both.into_iter().flatten().map(|address| address.ip()).collect()
}
