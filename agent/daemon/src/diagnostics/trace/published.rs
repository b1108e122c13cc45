//! Traces connections to exposed networks and published services.
//!
//! The forwarding node selects a backend at random, so a trace connects until it has reached each
//! one. It inspects the path to every backend, whether or not a connection took that path.
//!
//! Weft cannot send from an address outside the cluster. Such a trace inspects everything behind
//! the published port, and predicts the policy's verdict. It can find a fault, but never reports
//! success.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use weft_agent_client::text::listed;
use weft_agent_client::views::{
    ContainerView, Destination, Outcome, Port, Protocol, Subject, SubjectKind, Trace, TraceCode,
    TraceFinding,
};
use weft_agent_diagnostics::peer_messages::{HostTraffic, Observations};
use weft_agent_diagnostics::probe::capture::Flows;
use weft_agent_diagnostics::probe::expected::ExpectedProbes;
use weft_agent_diagnostics::probe::observer::Role;
use weft_agent_diagnostics::trace::known::start_hint;
use weft_agent_diagnostics::trace::summary::{Owner, Parts, Tested};
use weft_agent_diagnostics::trace::{Hops, HostPath};
use weft_api::access::PortMapping;
use weft_api::control::{AgentError, HopState, TraceEnd};
use weft_api::ranking::BackendState;
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_node::{State, access};
use weft_planner::access::PublishedService;
use weft_planner::publish;
use weft_policy::Binding;

use super::ends::{End, describe, dns_name};
use super::policy::{self, port_of};
use super::record::observation;
use super::targets::{self, Host, Server, TARGETS_MAX, Target};
use super::{Tracer, watches};
use crate::control::Answer;
use crate::diagnostics::directory::Directory;
use crate::runtime::type_erasure::join_all;

/// The number of connections in one round, for each backend.
const ATTEMPTS_PER_BACKEND: usize = 6;
const HINT: &str = "trace to a published port, as NODE:PORT";

/// A published port at one address of a node.
pub(super) struct Entrance<'a> {
    pub(super) host: &'a Host,
    pub(super) address: IpAddr,
    pub(super) network: NetworkId,
    /// The backends' port.
    pub(super) port: Port,
    pub(super) backends: Vec<Backend<'a>>,
    /// The number of further backends, beyond the limit of one trace.
    pub(super) skipped: usize,
    /// All connections of one client go to the same backend.
    pub(super) is_sticky: bool,
    /// The service's `--from` admits only some clients.
    pub(super) is_restricted: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Backend<'a> {
    pub(super) container: &'a ContainerView,
    pub(super) address: IpAddr,
    pub(super) state: BackendState,
    /// The entrance sends new connections to the backend.
    pub(super) is_selected: bool,
}

/// The path from a node to each address of a container.
pub(super) type HostPaths = SortedMap<(NodeId, IpAddr), HostPath>;

impl<'a> Backend<'a> {
    pub(super) const fn target(self) -> Target<'a> {
        let Self { container, address, state, .. } = self;
        Target { address, server: Server::Container { container, state } }
    }
}

impl<'a> Entrance<'a> {
    /// Returns the connections of one round, besides the first one.
    pub(super) fn repetitions(&self) -> Vec<Target<'a>> {
        let selected = self.backends.iter().filter(|one| one.is_selected).count();
        let count =
            if self.is_sticky || selected < 2 { 0 } else { selected * ATTEMPTS_PER_BACKEND - 1 };
        vec![Target { address: self.address, server: Server::Host(self.host) }; count]
    }

    /// Lists the paths to inspect.
    pub(super) fn paths(&self) -> Vec<(&'a Host, Backend<'a>)> {
        self.backends.iter().map(|backend| (self.host, *backend)).collect()
    }

    /// Judges a backend that no connection has reached.
    pub(super) fn inspect(
        &self,
        backend: &Backend<'_>,
        paths: &HostPaths,
        observations: &SortedMap<NodeId, Observations>,
    ) -> Tested {
        let Backend { container, address, state, .. } = *backend;
        let seen = observation(observations, container.node, Some(container.endpoint));
        let mut tested = Tested::by_inspection(
            (backend.target().end(), SocketAddr::new(address, self.port.number)),
            paths.get(&(self.host.id, address)).cloned().unwrap_or_default(),
            seen.map(|seen| &*seen.listeners),
        );
        tested.apply_backend_state(state);
        tested
    }
}

impl Tracer {
    /// Inspects these paths concurrently.
    pub(super) async fn host_paths(&self, paths: Vec<(&Host, Backend<'_>)>) -> HostPaths {
        let (mut keys, mut inspections) = (Vec::new(), Vec::new());
        for (host, Backend { container, address, .. }) in paths {
            keys.push((host.id, address));
            inspections.push(self.host_path((host.id, &host.name), container, address));
        }
        keys.into_iter().zip(join_all(inspections).await).collect()
    }

    /// Replaces virtual IPs with backends in the packet capture of a client container. The load
    /// balancer runs at the container's bridge port, so the capture cannot show its choice. `flows`
    /// are the targets, each with the source port of its connection.
    pub(super) async fn note_backends(
        &self,
        observations: &mut Observations,
        client: Option<EndpointId>,
        port: Port,
        flows: Vec<(&Target<'_>, u16)>,
    ) {
        let mut captures = observations.endpoints.iter_mut();
        let Some((_, capture)) = captures.find(|(id, _)| Some(*id) == client) else { return };
        let protocol = match port.protocol {
            Protocol::Tcp => publish::Protocol::Tcp,
            Protocol::Udp => publish::Protocol::Udp,
        };
        for (target, source_port) in flows {
            let Server::Service(view) = target.server else { continue };
            let Some(seen) = capture.sightings.get_mut(&source_port) else { continue };
            let (Some(from), Some(to)) = (seen.request_from, &mut seen.request_out) else {
                continue;
            };
            let (network, ends) = (view.network_id, (SocketAddr::new(from, source_port), *to));
            let backend = self.overlay.service_backend(network, protocol, ends).await;
            to.set_ip(backend.unwrap_or(to.ip()));
        }
    }

    /// `text` is a node, an address, or a published service, which is traced through this node.
    pub(super) async fn trace_from_outside(
        &self,
        (directory, hosts): (&Directory, &[Host]),
        from: IpAddr,
        (text, mut port): (&str, Port),
    ) -> Answer<Trace> {
        let own = hosts.first().ok_or_else(|| AgentError::unavailable("this node has left"))?;
        let access = self.core.read(AccessRecords::of).await?;
        let mut name = text.to_owned();
        let address = if let Ok(address) = text.parse() {
            address
        } else if let Some(host) = hosts.iter().find(|host| host.name == text) {
            address_for(host, from)
        } else if let Some(mapping) = access.mapping_of(&dns_name(text), port) {
            let bound = mapping.address.filter(|ip| !ip.is_unspecified());
            (name, port.number) =
                (bound.map_or(own.name.clone(), |ip| ip.to_string()), mapping.port);
            bound.unwrap_or(address_for(own, from))
        } else {
            let error =
                format!("`{text}` is neither a node nor a service that publishes this port");
            return Err(AgentError::not_found(error).with_hint(HINT));
        };
        if address.is_ipv4() != from.is_ipv4() {
            let error = format!("`{from}` and `{text}` have no IP version in common");
            return Err(AgentError::invalid(error).with_hint("specify the destination by address"));
        }
        let client = describe(&End::Outside(from), &[]);
        let target = targets::at(&[address], directory, &[], hosts).first().copied();
        let target = target.unwrap_or(Target { address, server: Server::Outside });
        let entrance = access.entrance(&target, port, directory);
        let tested = match (access.explain(&client, &target, port), &entrance) {
            (Some(closed), _) => {
                let closed = self.explain_service(&closed).await.unwrap_or(closed);
                vec![result(&target, Outcome::Refused, closed)]
            }
            (None, Some(entrance)) => {
                let (to, protocol) = ((address, port.number).into(), port.protocol);
                let traffic =
                    HostTraffic::Published { to, protocol, network: Some(entrance.network) };
                let closed = self.closed_path(entrance.host, traffic).await;
                let mut tested = self.inspect_backends(from, entrance).await?;
                // The firewall's probes have another source, which a rule may treat differently.
                let closed = closed.map(|hop| TraceFinding { state: HopState::Unknown, ..hop });
                for one in tested.iter_mut().filter(|one| !one.finding.is_fault()) {
                    one.finding = closed.as_ref().unwrap_or(&one.finding).clone();
                }
                tested
            }
            (None, None) => {
                let mut tested = unpublished(&own.name, &target, port);
                if let Server::Host(host) = target.server
                    && let Some(hop) =
                        self.predict_at_port((&host.name, &[from]), address, port).await
                {
                    tested.apply_policy(hop);
                }
                vec![tested]
            }
        };
        let parts = Parts {
            from: client,
            destination: Destination { host: name, port: Some(port) },
            name: None,
            is_name_usable: true,
            tested,
            skipped: entrance.map_or(0, |one| one.skipped),
        };
        Ok(parts.summarise())
    }

    async fn inspect_backends(&self, from: IpAddr, entrance: &Entrance<'_>) -> Answer<Vec<Tested>> {
        let roles = (entrance.backends.iter())
            .map(|one| ((one.container.node, Some(one.container.endpoint)), Role::Server))
            .collect();
        let flows = Flows { port: entrance.port, source_ports: Vec::new() };
        let watches = watches::requests(roles, flows, ExpectedProbes::default())?;
        let (paths, observations) = self.watched(watches, self.host_paths(entrance.paths())).await;
        let addresses: Vec<_> = entrance.backends.iter().map(|one| one.address).collect();
        let to = (&*addresses, policy::port_of(Some(entrance.port)));
        let denials =
            self.predict_denials(entrance.network, (&entrance.host.name, &[from]), to).await;
        let mut denials = denials.unwrap_or_default();
        let results = entrance.backends.iter().map(|backend| {
            let mut tested = entrance.inspect(backend, &paths, &observations);
            if let Some(hop) = denials.remove(&backend.address) {
                tested.apply_policy(hop);
            }
            tested
        });
        Ok(results.collect())
    }
}

/// Returns the host's advertised address, unless only another one has the client's IP version.
fn address_for(host: &Host, client: IpAddr) -> IpAddr {
    let mut all = [&host.address].into_iter().chain(&host.other_addresses);
    *all.find(|ip| ip.is_ipv4() == client.is_ipv4()).unwrap_or(&host.address)
}

/// Judges a destination that is not the published port of a Weft service.
fn unpublished(host: &str, target: &Target<'_>, port: Port) -> Tested {
    let address = target.address;
    let hops = Hops::on(host).named(SubjectKind::Address, &address.to_string());
    if matches!(target.server, Server::Container { .. } | Server::Service(_)) {
        let detail = format!("{address} is in a Weft network, which outside clients cannot reach");
        return result(
            target,
            Outcome::Dropped,
            hops.fault(TraceCode::AddressNotPublic, detail, HINT),
        );
    }
    let detail = format!(
        "no Weft service publishes port {} at {address}, and other ports cannot be tested from an \
         outside address",
        port.number
    );
    let hint = "trace from another node, or connect from the real client";

    result(target, Outcome::NoReply, hops.unknown(TraceCode::PortNotPublished, detail, hint))
}

fn result(target: &Target<'_>, outcome: Outcome, finding: TraceFinding) -> Tested {
    let (end, owner, hops) = (target.end(), Owner::Machine, Vec::new());
    Tested { end, owner, outcome, finding, hops, round_trip_us: None, passes_full_size: false }
}

/// This node's view of exposed networks and published services.
pub(super) struct AccessRecords {
    node: NodeId,
    network_names: SortedMap<NetworkId, String>,
    exposed: BTreeSet<NetworkId>,
    published: Vec<(NetworkId, String, PublishedService)>,
    /// The ports of Swarm's routing mesh, with the live nodes that may run their tasks.
    mesh: Vec<(Vec<Binding>, Vec<NodeId>)>,
}

impl AccessRecords {
    pub(super) fn of(state: &State) -> Self {
        let networks = access::desired(state).networks;
        let exposed =
            networks.iter().filter(|(_, one)| one.is_exposed).map(|(id, _)| *id).collect();
        let published = networks.into_iter().flat_map(|(id, one)| {
            one.published
                .into_iter()
                .map(move |(key, it)| (id, access::service_of(&key).to_owned(), it))
        });
        let published = published.collect();
        let services = access::swarm_services::all(state).into_iter();
        let mesh =
            services.filter(|(_, it)| !it.mesh_ports.is_empty()).map(|((network, _), it)| {
                let mut nodes = state.attached(network);
                nodes.retain(|id| state.member(*id).is_some_and(|one| one.state.is_live()));
                (it.mesh_ports, nodes)
            });
        let network_names = state.definitions().map(|one| (one.id, one.name.clone())).collect();
        Self { node: state.id(), network_names, exposed, published, mesh: mesh.collect() }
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
    ) -> Option<TraceFinding> {
        let (id, network) = match target.server {
            Server::Host(host) => return self.explain_port(client, (host, target.address), port),
            Server::Service(view) => (view.network_id, &view.network),
            Server::Container { container, .. } if container.node != self.node => {
                (container.network_id, &container.network)
            }
            Server::Container { .. } | Server::Outside => return None,
        };
        let host = client.host.as_deref().filter(|_| client.endpoint.is_none())?;
        (!self.exposed.contains(&id)).then(|| {
            let detail = format!("network `{network}` is not exposed to `{host}`");
            let hint = format!("run `weft expose {network}` on `{host}`");
            let hops = Hops::on(host).named(SubjectKind::Network, network);
            hops.fault(TraceCode::NetworkNotExposed, detail, hint)
        })
    }

    /// Whether this host's programs can send to a container.
    pub(super) fn reaches(&self, container: &ContainerView) -> bool {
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
        let address = target.address;
        let ((network, _, service), number) = self.published_at(address, port)?;
        let listed = directory.services.iter().flat_map(|view| &view.backends);
        let states: SortedMap<_, _> = listed.map(|one| (one.endpoint, one.state)).collect();
        let all = directory.containers.iter();
        let backends = all.filter(|one| one.network_id == *network).filter_map(|container| {
            let address =
                *container.addresses.iter().find(|ip| ip.is_ipv4() == address.is_ipv4())?;
            let is_selected = service.backends.contains_key(&address);
            // The entrance's selection counts if this host's listing contradicts it.
            let state = match (is_selected, states.get(&container.endpoint)) {
                (true, Some(state)) if state.rank().is_some() => *state,
                (true, _) => BackendState::Healthy,
                (false, None | Some(BackendState::Healthy)) => BackendState::NotReady,
                (false, Some(state)) => *state,
            };
            let is_backend = is_selected || service.containers.contains(&address);
            is_backend.then_some(Backend { container, address, state, is_selected })
        });
        let mut backends: Vec<_> = backends.collect();
        let is_local = |one: &Backend<'_>| one.container.node == host.id;
        if service.publication.prefer_local
            && backends.iter().any(|one| one.is_selected && is_local(one))
        {
            backends.retain(is_local);
        }
        let skipped = backends.len().saturating_sub(TARGETS_MAX);
        backends.truncate(TARGETS_MAX);
        let (port, is_sticky) = (Port { number, ..port }, service.publication.sticky);
        let (network, is_restricted) = (*network, !service.publication.from.is_empty());
        Some(Entrance { host, address, network, port, backends, skipped, is_sticky, is_restricted })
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
    ) -> Option<TraceFinding> {
        let ((network, name, service), _) = self.published_at(address, port)?;
        let from = &service.publication.from;
        let is_allowed = |ip: &_| from.iter().any(|prefix| prefix.contains(*ip));
        // Check only hosts against the allowed source addresses. A container's address may be
        // masqueraded before it reaches the published port.
        let is_denied = !from.is_empty()
            && client.endpoint.is_none()
            && client.addresses.iter().any(|ip| ip.is_ipv4() == address.is_ipv4())
            && !client.addresses.iter().any(is_allowed);
        let (code, cause, hint) = if service.backends.is_empty() {
            (TraceCode::NoHealthyBackend, "has no healthy backend".to_owned(), start_hint(name))
        } else if service.slots(address.is_ipv6()).is_empty() {
            let version = if address.is_ipv6() { 6 } else { 4 };
            let cause = format!("has no backend with an IPv{version} address");
            let hint =
                format!("use the other IP version, or a network with an IPv{version} subnet");
            (TraceCode::NoBackendInFamily, cause, hint)
        } else if is_denied {
            let cause = format!("accepts only clients from {}", listed(from));
            let hint = "add the client's address to the service's `--from`".to_owned();
            (TraceCode::ClientNotAllowed, cause, hint)
        } else {
            return None;
        };
        let detail = format!("service `{name}` publishes port {}, but {cause}", port.number);
        let network = self.network_names.get(network).cloned();
        let subject = Subject { network, ..Subject::new(SubjectKind::Service, name) };
        Some(Hops::on(&host.name).about(subject).fault(code, detail, hint))
    }
}
