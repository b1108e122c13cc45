//! Published ports of CNI attachments.
//!
//! The ports are stored in the endpoint's options. They are published each time the endpoint joins
//! its sandbox, including the rejoin after an agent restart.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weft_agent_client::ports::PortMapping;
use weft_api::Definition;
use weft_api::cidr::unspecified;
use weft_api::control::AgentError;
use weft_node::endpoints::{Endpoint, Sandbox};
use weft_planner::publish::PUBLISHED_MAX;

use crate::control::Answer;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::drivers::overlay_driver::portmap::PortBinding;

/// Endpoint option with the port mappings as JSON.
const PORTS: &str = "weft.endpoint.ports";

/// Publishes the ports of an attachment that has just joined `sandbox`.
pub(crate) async fn publish(
    overlay: &OverlayDriver,
    endpoint: &Endpoint,
    sandbox: &Sandbox,
) -> Answer<()> {
    let stored = endpoint.options.get(PORTS).filter(|_| endpoint.container.is_some());
    let Some(stored) = stored else { return Ok(()) };
    let ports: Vec<PortMapping> = serde_json::from_str(stored)
        .map_err(|error| AgentError::internal(format!("option `{PORTS}`: {error}")))?;
    // Publish ports only in the address families for which this endpoint provides the
    // container's default route, because replies to clients follow the default route.
    let gateways = sandbox.gateway.iter().chain(&sandbox.gateway_ipv6);
    let bindings = gateways.flat_map(|gateway| bindings(&ports, *gateway)).collect();
    Ok(overlay.publish_ports(endpoint.network, endpoint.id, bindings).await?)
}

/// Validates port mappings, and encodes them as endpoint options.
pub(super) fn options(
    definition: &Definition,
    ports: &[PortMapping],
) -> Answer<BTreeMap<String, String>> {
    if ports.is_empty() {
        return Ok(BTreeMap::new());
    }
    if !Definition::is_built_in(&definition.driver) {
        return Err(AgentError::invalid(format!(
            "cannot publish ports in network `{}`, which uses the third-party driver `{}`",
            definition.name, definition.driver
        )));
    }
    let total: usize = ports.iter().map(|mapping| usize::from(mapping.count)).sum();
    if total > PUBLISHED_MAX {
        return Err(AgentError::invalid(format!(
            "cannot publish {total} ports: the limit is {PUBLISHED_MAX}"
        )));
    }
    for PortMapping { host_port, container_port, count, .. } in ports {
        // Reject port 0: the kernel would choose a different host port after each agent restart.
        let fits = |first: &u16| *first > 0 && *count > 0 && first.checked_add(count - 1).is_some();
        if !fits(host_port) || !fits(container_port) {
            return Err(AgentError::invalid(format!(
                "cannot publish `{host_port}:{container_port}`: ports must be from 1 to 65535"
            )));
        }
    }
    let encoded = serde_json::to_string(ports).expect("port mappings serialize to JSON");
    Ok(BTreeMap::from([(PORTS.to_owned(), encoded)]))
}

/// Expands the mappings that apply to the address family of `gateway`.
fn bindings(ports: &[PortMapping], gateway: IpAddr) -> impl Iterator<Item = PortBinding> {
    let any = unspecified(gateway);
    let hosts = ports.iter().map(move |mapping| (mapping, mapping.host_ip.unwrap_or(any)));
    hosts.filter(move |(_, host)| host.is_ipv4() == any.is_ipv4()).flat_map(|(mapping, host)| {
        (0..mapping.count).map(move |offset| PortBinding {
            proto: mapping.protocol,
            port: mapping.container_port.saturating_add(offset),
            host_ip: host.to_string(),
            host_port: mapping.host_port.saturating_add(offset),
            ..PortBinding::default()
        })
    })
}
