//! Published ports of a container whose IPv4 and IPv6 gateways are in different networks.
//!
//! The engine sends all ports to both networks' drivers, and each must publish only its own address
//! family. The request does not name that family, but the container's routes are already in place.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde_json::{Value, json};
use weft_api::Definition;
use weft_node::endpoints::Endpoint;
use weft_overlay::netlink::{Connection, route};

use crate::overlay_driver::portmap;

/// Returns the part of the engine's port bindings that this endpoint must publish.
pub(super) async fn own_ports(endpoint: &Endpoint, definition: &Definition, ports: Value) -> Value {
    let Some(any) = only_family(endpoint, definition).await else { return ports };
    // The overlay driver reports malformed bindings.
    let Ok(mut bindings) = portmap::bindings_of(&ports) else { return ports };
    bindings.retain_mut(|binding| {
        if binding.host_ip.is_empty() {
            binding.host_ip = any.to_string();
        }
        binding.host_ip.parse::<IpAddr>().ok().is_none_or(|host| host.is_ipv4() == any.is_ipv4())
    });
    json!(bindings)
}

/// If this network has the container's default route of one family and another network has the
/// other, returns the unspecified address of this network's family.
///
/// Returns `None` if the namespace cannot be read. Engines before version 28 create the namespace
/// later, and use one network for both families.
async fn only_family(endpoint: &Endpoint, definition: &Definition) -> Option<IpAddr> {
    let namespace = weft_agent_dns::namespace(&endpoint.sandbox.as_ref()?.key)?;
    let mut connection = Connection::open(&namespace).await.ok()?;
    let mut defaults = route::list(&mut connection).await.ok()?;
    defaults.retain(|entry| entry.table == route::MAIN && entry.route.to.prefix() == 0);
    let is_gateway = |via| definition.subnets.iter().any(|subnet| subnet.gateway == Some(via));
    let families = [IpAddr::from(Ipv4Addr::UNSPECIFIED), IpAddr::from(Ipv6Addr::UNSPECIFIED)];
    let [has_v4, has_v6] = families.map(|any| {
        let default = defaults.iter().find(|entry| entry.route.to.ip() == any)?;
        Some(default.route.via.is_some_and(is_gateway))
    });
    match (has_v4?, has_v6?) {
        (true, false) => Some(families[0]),
        (false, true) => Some(families[1]),
        (true, true) | (false, false) => None,
    }
}
