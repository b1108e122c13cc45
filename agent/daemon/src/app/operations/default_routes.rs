//! Chooses the default routes that an endpoint provides to its sandbox.
//!
//! A sandbox's first endpoint provides a default route for each of its address families. A later
//! endpoint provides the default routes that are still missing, which happens if the first network
//! is internal or has only one address family.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use weft_api::Definition;
use weft_api::control::ControlError;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::route;
use weft_node::endpoints::{Endpoint, Sandbox};
use weft_planner::op::Route;

use crate::control::Answer;
use crate::endpoints::sandboxes::open;

/// Chooses the gateways for the default routes that the endpoint will provide, and stores them in
/// `sandbox`. Called before the endpoint joins the sandbox.
pub(super) async fn choose(
    definition: &Definition,
    endpoint: &Endpoint,
    sandbox: &mut Sandbox,
) -> Answer<()> {
    if definition.internal {
        return Ok(());
    }
    for address in endpoint.addresses().map(|address| address.ip()) {
        if !sandbox.default_route && has_default(&sandbox.key, address).await? {
            continue;
        }
        let subnet = definition.subnets.iter().find(|subnet| subnet.pool.contains(address));
        let slot = if address.is_ipv4() { &mut sandbox.gateway } else { &mut sandbox.gateway_ipv6 };
        *slot = subnet.and_then(|subnet| subnet.gateway);
    }
    Ok(())
}

/// Returns a default route for each gateway that is stored in `sandbox`.
pub(super) fn of(sandbox: &Sandbox) -> Vec<Route> {
    let route = |gateway: &IpAddr| {
        let any: IpAddr = match gateway {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        Route { to: IpNetwork::new(any, 0).expect("a valid prefix length"), via: Some(*gateway) }
    };
    sandbox.gateway.iter().chain(&sandbox.gateway_ipv6).map(route).collect()
}

async fn has_default(path: &str, address: IpAddr) -> Answer<bool> {
    let namespace = open(path)?;
    let read =
        async { route::has_default_for(&mut Connection::open(&namespace).await?, address).await };
    read.await.map_err(|error| {
        ControlError::internal(format!("cannot read the routes of namespace `{path}`: {error}"))
    })
}
