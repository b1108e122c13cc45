//! Chooses the default routes that an endpoint provides to its sandbox.
//!
//! The first endpoint provides one for each of its address families. A later endpoint fills the
//! gaps, which an internal or a single-stack first network leaves.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use weft_api::Definition;
use weft_api::control::ControlError;
use weft_node::endpoints::{Endpoint, Sandbox};
use weft_overlay::netlink::{Connection, route};
use weft_overlay::op::Route;

use super::sandboxes::open;
use crate::control::Answer;

/// Records the gateways in a sandbox that the endpoint is about to join.
pub(super) async fn choose(
    definition: &Definition,
    endpoint: &Endpoint,
    sandbox: &mut Sandbox,
) -> Answer<()> {
    if definition.internal {
        return Ok(());
    }
    let existing = if sandbox.default_route { Vec::new() } else { read(&sandbox.key).await? };
    let gateway = |address: Option<IpNetwork>| {
        let address = address?.ip();
        let subnet = definition.subnets.iter().find(|subnet| subnet.pool.contains(address))?;
        subnet.gateway.filter(|_| existing.iter().all(|to| to.is_ipv4() != address.is_ipv4()))
    };
    sandbox.gateway = gateway(endpoint.address);
    sandbox.gateway_ipv6 = gateway(endpoint.address_ipv6);
    Ok(())
}

/// Returns the default routes through the recorded gateways.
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

/// Returns the destinations of a namespace's default routes.
async fn read(path: &str) -> Answer<Vec<IpNetwork>> {
    let namespace = open(path)?;
    let routes = async { route::list(&mut Connection::open(&namespace).await?).await };
    let routes = routes.await.map_err(|error| {
        ControlError::internal(format!("cannot read the routes of namespace `{path}`: {error}"))
    })?;
    let main = routes.into_iter().filter(|entry| entry.table == route::MAIN);
    Ok(main.map(|entry| entry.route.to).filter(|to| to.prefix() == 0).collect())
}
