//! Uses the records of exposed networks and published services to explain why a connection from a
//! host, or to a published port, failed.

use std::collections::BTreeSet;

use weft_agent_client::views::{Port, Protocol};
use weft_api::control::{HopState, TraceEnd, TraceHop};
use weft_api::{NetworkId, NodeId};
use weft_node::Node;
use weft_node::access;
use weft_overlay::access::PublishedService;

use super::targets::{Host, Server, Target};

/// This node's view of exposed networks and published services.
pub(super) struct AccessRecords {
    node: NodeId,
    exposed: BTreeSet<NetworkId>,
    published: Vec<(String, PublishedService)>,
}

impl AccessRecords {
    pub(super) fn of(node: &Node) -> Self {
        let networks = access::desired(node).networks;
        let exposed =
            networks.iter().filter(|(_, one)| one.is_exposed).map(|(id, _)| *id).collect();
        let published = networks.into_values().flat_map(|one| one.published).collect();
        Self { node: node.id(), exposed, published }
    }

    /// Returns a trace step that names the access setting that blocks `client` from a target, such
    /// as a network that is not exposed to the host. `client` runs on this node.
    pub(super) fn explain(
        &self,
        client: &TraceEnd,
        target: &Target<'_>,
        port: Port,
    ) -> Option<TraceHop> {
        let (id, network) = match target.server {
            Server::Host(host) => return self.explain_port(client, host, port),
            Server::Service(view) => (view.service.network_id, &view.service.network),
            Server::Container { container, .. } if container.node != self.node => {
                (container.network_id, &container.network)
            }
            Server::Container { .. } | Server::Outside => return None,
        };
        let host = client.host.as_deref().filter(|_| client.endpoint.is_none())?;
        (!self.exposed.contains(&id)).then(|| {
            let detail = format!("network `{network}` is not exposed to `{host}`");
            fault(host, "expose", detail, format!("run `weft expose {network}` on `{host}`"))
        })
    }

    fn explain_port(&self, client: &TraceEnd, host: &Host, port: Port) -> Option<TraceHop> {
        let (name, service) = self.published.iter().find(|(_, service)| {
            service.publication.ports.iter().any(|one| {
                (one.port, one.is_udp) == (port.number, port.protocol == Protocol::Udp)
                    && one.address.is_none_or(|ip| ip.is_unspecified() || ip == host.address)
            })
        })?;
        let from = &service.publication.from;
        let is_allowed = |ip: &_| from.iter().any(|prefix| prefix.contains(*ip));
        // Check only hosts against the allowed source addresses. A container's address may be
        // masqueraded before it reaches the published port.
        let is_denied = !from.is_empty()
            && client.endpoint.is_none()
            && !client.addresses.iter().any(is_allowed);
        let cause = if service.slots(host.address.is_ipv6()).is_empty() {
            "has no healthy backend".to_owned()
        } else if is_denied {
            let from: Vec<_> = from.iter().map(ToString::to_string).collect();
            format!("accepts only clients from {}", from.join(", "))
        } else {
            return None;
        };
        let detail = format!("service `{name}` publishes port {}, but {cause}", port.number);
        Some(fault(&host.name, "service", detail, format!("run `weft service inspect {name}`")))
    }
}

fn fault(host: &str, hop: &str, detail: String, hint: String) -> TraceHop {
    let (host, hop) = (host.to_owned(), hop.to_owned());
    TraceHop { host, hop, state: HopState::Fault, detail, hint: Some(hint) }
}
