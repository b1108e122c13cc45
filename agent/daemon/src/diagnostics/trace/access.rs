//! Uses the records of exposed networks and published services to explain why a connection from a
//! host, or to a published port, failed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_agent_client::views::{Port, Protocol};
use weft_api::access::PortMapping;
use weft_api::control::{ContainerResource, HopState, TraceEnd, TraceHop};
use weft_api::{NetworkId, NodeId};
use weft_node::Node;
use weft_node::access;
use weft_planner::access::PublishedService;
use weft_policy::Binding;

use super::policy::port_of;
use super::published::Entrance;
use super::targets::{Host, Server, Target};
use crate::diagnostics::directory::Directory;

/// This node's view of exposed networks and published services.
pub(super) struct AccessRecords {
    node: NodeId,
    exposed: BTreeSet<NetworkId>,
    published: Vec<(NetworkId, String, PublishedService)>,
    /// The ports of Swarm's routing mesh, with the live nodes that may run their tasks.
    mesh: Vec<(Vec<Binding>, Vec<NodeId>)>,
}

impl AccessRecords {
    pub(super) fn of(node: &Node) -> Self {
        let networks = access::desired(node).networks;
        let exposed =
            networks.iter().filter(|(_, one)| one.is_exposed).map(|(id, _)| *id).collect();
        let published = networks.into_iter().flat_map(|(id, one)| {
            one.published.into_iter().map(move |(name, service)| (id, name, service))
        });
        let published = published.collect();
        let services = access::swarm_services::all(node).into_iter();
        let mesh =
            services.filter(|(_, it)| !it.mesh_ports.is_empty()).map(|((network, _), it)| {
                let mut nodes = node.db().attached(network);
                nodes.retain(|id| node.db().member(*id).is_some_and(|one| one.state.is_live()));
                (it.mesh_ports, nodes)
            });
        Self { node: node.id(), exposed, published, mesh: mesh.collect() }
    }

    /// Lists the nodes to which the routing mesh may forward a host's port.
    pub(super) fn mesh_nodes(&self, port: Port) -> impl Iterator<Item = NodeId> {
        let covers = move |it: &Binding| it.target_of(port_of(Some(port))).is_some();
        let services = self.mesh.iter().filter(move |(ports, _)| ports.iter().any(covers));
        services.flat_map(|(_, nodes)| nodes).copied()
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
            Server::Host(host) => return self.explain_port(client, (host, target.address), port),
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

    /// Whether this host's programs can send to a container.
    pub(super) fn reaches(&self, container: &ContainerResource) -> bool {
        container.node == self.node || self.exposed.contains(&container.network_id)
    }

    /// Returns the published port of the service `name` that has `port` as its port or its target.
    pub(super) fn mapping_of(&self, name: &str, port: Port) -> Option<PortMapping> {
        let named = self.published.iter().filter(|(_, own, _)| own == name);
        named.flat_map(|(.., service)| &service.publication.ports).copied().find(|one| {
            [one.port, one.target].contains(&port.number)
                && one.is_udp == (port.protocol == Protocol::Udp)
        })
    }

    /// Describes the target if it is a service's published port.
    pub(super) fn entrance<'a>(
        &self,
        target: &Target<'a>,
        port: Port,
        directory: &'a Directory,
    ) -> Option<Entrance<'a>> {
        let Server::Host(host) = target.server else { return None };
        let ((network, _, service), number) = self.published_at(target.address, port)?;
        let all = directory.containers.iter().map(|one| &one.container);
        let containers = all.filter(|one| one.network_id == *network);
        Some(Entrance::new(
            (host, target.address),
            (*network, service, Port { number, ..port }),
            containers,
        ))
    }

    /// Returns the service that a port of a host's address leads to, and the backends' port.
    fn published_at(
        &self,
        address: IpAddr,
        port: Port,
    ) -> Option<(&(NetworkId, String, PublishedService), u16)> {
        let covers =
            |ip: IpAddr| ip == address || ip.is_unspecified() && ip.is_ipv4() == address.is_ipv4();
        let is_forwarded = address.is_ipv4() || !address.is_loopback();
        self.published.iter().filter(|_| is_forwarded).find_map(|published| {
            let mapping = published.2.publication.ports.iter().find(|one| {
                (one.port, one.is_udp) == (port.number, port.protocol == Protocol::Udp)
                    && one.address.is_none_or(covers)
            })?;
            Some((published, mapping.target))
        })
    }

    fn explain_port(
        &self,
        client: &TraceEnd,
        (host, address): (&Host, IpAddr),
        port: Port,
    ) -> Option<TraceHop> {
        let ((_, name, service), _) = self.published_at(address, port)?;
        let from = &service.publication.from;
        let is_allowed = |ip: &_| from.iter().any(|prefix| prefix.contains(*ip));
        // Check only hosts against the allowed source addresses. A container's address may be
        // masqueraded before it reaches the published port.
        let is_denied = !from.is_empty()
            && client.endpoint.is_none()
            && client.addresses.iter().any(|ip| ip.is_ipv4() == address.is_ipv4())
            && !client.addresses.iter().any(is_allowed);
        let cause = if service.slots(address.is_ipv6()).is_empty() {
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

pub(super) fn fault(host: &str, hop: &str, detail: String, hint: String) -> TraceHop {
    let (host, hop) = (host.to_owned(), hop.to_owned());
    TraceHop { host, hop, state: HopState::Fault, detail, hint: Some(hint) }
}
