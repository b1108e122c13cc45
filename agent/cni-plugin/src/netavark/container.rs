//! The `setup` and `teardown` commands, which attach and detach a container.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::Deserialize;
use serde_json::{Value, json};
use weft_agent_client::ports::PortMapping;
use weft_api::control::{
    AttachmentAdd, AttachmentAddresses, AttachmentKey, AttachmentRef, ControlError,
    EndpointResource, NamedAttachmentAdd,
};
use weft_api::id::Mac;

use super::call_error;
use super::network::Network;
use crate::{RESOLVER, del};

/// The last words of the agent's error message for a host port that is already in use.
const PORT_IN_USE: &str = "of this host is in use";

/// One container on one network.
#[derive(Debug, Deserialize)]
pub(super) struct Container {
    container_id: String,
    container_name: String,
    port_mappings: Option<Vec<Ports>>,
    network: Network,
    network_options: Interface,
}

#[derive(Debug, Deserialize)]
struct Interface {
    interface_name: String,
    aliases: Option<Vec<String>>,
    /// This is a set because `podman network reload` repeats an address that was given with `--ip`.
    static_ips: Option<BTreeSet<IpAddr>>,
    static_mac: Option<Mac>,
}

#[derive(Debug, Deserialize)]
struct Ports {
    /// One protocol, or several separated by commas.
    protocol: String,
    host_ip: String,
    host_port: u16,
    container_port: u16,
    /// The number of consecutive ports. 0 also means one port.
    range: u16,
}

/// Attaches the container, and returns netavark's status block.
pub(super) fn setup(container: &Container, netns: &str) -> Result<Value, ControlError> {
    let Container { container_name, network, network_options: interface, .. } = container;
    let AttachmentRef { configuration, key, .. } = container.reference();
    let attachment = AttachmentAdd {
        network: network.request()?,
        key,
        configuration,
        netns: netns.to_owned(),
        addresses: AttachmentAddresses::Network {
            wanted: interface.static_ips.iter().flatten().copied().collect(),
            ranges: network.ranges()?,
        },
        mac: interface.static_mac,
        bandwidth: None,
    };
    let names = [container_name].into_iter().chain(interface.aliases.iter().flatten());
    let request = NamedAttachmentAdd { attachment, names: names.cloned().collect() };
    let servers = Vec::from_iter(network.has_dns()?.then_some(RESOLVER));
    let attached = network.agent()?.add_published(&request, &container.ports()?);
    let attached = attached.map_err(call_error).map_err(with_reservation_hint)?;
    Ok(json!({
        "dns_server_ips": servers,
        "dns_search_domains": [],
        "interfaces": {&interface.interface_name: status(&attached.endpoint)},
    }))
}

/// Detaches the container. If the agent is down, queues the deletion.
pub(super) fn teardown(container: &Container) -> Result<(), ControlError> {
    del::detach(&container.network.agent()?, &container.reference())
        .map_err(|error| ControlError::internal(error.to_string()))
}

impl Container {
    fn reference(&self) -> AttachmentRef {
        AttachmentRef {
            network: self.network.cluster_name().to_owned(),
            // A CNI configuration's name cannot contain a colon, so CNI garbage collection never
            // deletes an attachment with this configuration name.
            configuration: format!("podman:{}", self.network.name),
            key: AttachmentKey {
                container_id: self.container_id.clone(),
                ifname: self.network_options.interface_name.clone(),
            },
        }
    }

    fn ports(&self) -> Result<Vec<PortMapping>, ControlError> {
        let mut mappings = Vec::new();
        for ports in self.port_mappings.iter().flatten() {
            let Ports { protocol, host_ip, host_port, container_port, range } = ports;
            for protocol in protocol.split(',') {
                let mut mapping =
                    PortMapping::parse(protocol, host_ip, *host_port, *container_port)
                        .map_err(ControlError::invalid)?;
                mapping.count = (*range).max(1);
                mappings.push(mapping);
            }
        }
        Ok(mappings)
    }
}

/// Adds a hint to a port-in-use error. By default podman itself reserves each published port, so
/// the agent cannot reserve the same port.
fn with_reservation_hint(error: ControlError) -> ControlError {
    if !error.error.contains(PORT_IN_USE) {
        return error;
    }
    error.with_hint(
        "if no other program uses the port, podman has reserved it: set \
         `enable_port_reservation = false` under `[engine]` in containers.conf",
    )
}

fn status(endpoint: &EndpointResource) -> Value {
    let sandbox = endpoint.sandbox.as_ref();
    let families = [
        (endpoint.address, sandbox.and_then(|sandbox| sandbox.gateway)),
        (endpoint.address_ipv6, sandbox.and_then(|sandbox| sandbox.gateway_ipv6)),
    ];
    let subnets = families
        .into_iter()
        .filter_map(|(address, gateway)| Some(json!({"ipnet": address?, "gateway": gateway})));
    json!({
        "mac_address": endpoint.mac.map(|mac| mac.to_string()).unwrap_or_default(),
        "subnets": subnets.collect::<Vec<_>>(),
    })
}
