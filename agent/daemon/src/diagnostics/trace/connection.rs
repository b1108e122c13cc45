//! Traces connections from a local container or from this host.
//!
//! The trace resolves the destination's name, asks the hosts on the path to capture packets,
//! connects to each address, and collects how far the packets got.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use weft_agent_client::views::{Destination, Outcome, Port, Trace, TraceStatus};
use weft_agent_diagnostics::peer_messages::{Call, Observations, WatchRequest};
use weft_agent_diagnostics::probe::capture::Flows;
use weft_agent_diagnostics::probe::connection::{Connector, SocketResult, failure};
use weft_agent_diagnostics::probe::observer::{Observation, Role};
use weft_agent_diagnostics::trace::locate::{Evidence, Party};
use weft_agent_diagnostics::trace::name;
use weft_agent_diagnostics::trace::report::no_common_network;
use weft_agent_diagnostics::trace::summary::{Owner, Parts, Tested};
use weft_api::control::{ContainerResource, ControlError, TraceEnd, TraceHop, TraceReport};
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_node::Node;
use weft_node::endpoints::{EgressProvider, Endpoint};
use weft_overlay::netlink::Namespace;

use super::DIRECTORY_TIMEOUT;
use super::access::AccessRecords;
use super::ends::{End, Pair, end, matching, own};
use super::targets::{self, Host, Server, TARGETS_MAX, Target};
use super::{container, policy};
use crate::control::Answer;
use crate::diagnostics::Diagnostics;
use crate::diagnostics::directory::Directory;
use crate::diagnostics::peer_client::Timeouts;
use crate::enforcer::Networks;

/// Timeouts for asking a node to capture packets. If the node does not acknowledge in time, the
/// test connections start without its capture.
const WATCH_TIMEOUTS: Timeouts = Timeouts::from_millis(600, 3000);
const COLLECT_TIMEOUTS: Timeouts = Timeouts::from_millis(1500, 3000);
/// The pause between repeated connections to a service. It keeps them from filling a server's
/// accept queue.
const REPETITION_INTERVAL: Duration = Duration::from_millis(12);

/// The source of the connections.
struct Client {
    node: NodeId,
    end: TraceEnd,
    /// The container's endpoints, the one with the default route first. Empty for a host.
    endpoints: Vec<ContainerResource>,
    /// The encrypted networks. A packet capture on a host cannot read their traffic.
    encrypted: BTreeSet<NetworkId>,
    access: AccessRecords,
    /// The Weft network that has the container's default route.
    egress: Option<NetworkId>,
}

/// What the client's socket reported for one target.
struct Attempted {
    /// Zero if the socket could not be opened.
    source_port: u16,
    result: SocketResult,
    time: Option<Duration>,
    unresolved: Option<IpAddr>,
}

/// Everything that was observed during the connections.
struct Record<'a> {
    client: &'a Client,
    port: Port,
    observations: BTreeMap<NodeId, Observations>,
    /// The trace of the path to each address.
    paths: BTreeMap<IpAddr, TraceReport>,
    policies: Networks,
}

impl Client {
    fn of(node: &Node, endpoint: Option<EndpointId>) -> Self {
        let namespace = endpoint.and_then(|id| node.endpoints().get(id)?.sandbox.as_ref());
        let mut joined: Vec<_> =
            node.endpoints().all().filter_map(|one| Some((one, one.sandbox.as_ref()?))).collect();
        joined.retain(|(_, sandbox)| namespace.is_some_and(|own| own.key == sandbox.key));
        joined.sort_by_key(|(_, sandbox)| !sandbox.default_route);
        let has_weft_gateway = |one: &Endpoint| {
            let hold = one.engine.as_ref().and_then(|it| node.endpoints().hold(&it.engine_network));
            hold.is_some_and(|hold| hold.way_out == EgressProvider::Weft)
        };
        let egress = joined.iter().find(|(one, it)| it.default_route || has_weft_gateway(one));
        let egress = egress.map(|(one, _)| one.network);
        let endpoints: Vec<_> = joined.into_iter().map(|(one, _)| own(node, one)).collect();
        let host = node.member_name(node.id());
        let end = match endpoints.iter().find(|one| Some(one.endpoint) == endpoint) {
            Some(one) => {
                let all: Vec<_> = endpoints.iter().flat_map(|own| own.addresses.clone()).collect();
                end(one, &all)
            }
            None => TraceEnd {
                name: host.clone(),
                addresses: node
                    .db()
                    .member(node.id())
                    .map(|own| own.addr.ip())
                    .into_iter()
                    .collect(),
                host: Some(host),
                network: None,
                endpoint: None,
            },
        };
        let encrypted = node.db().definitions().filter(|one| one.is_encrypted());
        let (encrypted, access) = (encrypted.map(|one| one.id).collect(), AccessRecords::of(node));
        Self { node: node.id(), end, endpoints, encrypted, access, egress }
    }

    fn host(&self) -> &str {
        self.end.host.as_deref().unwrap_or_default()
    }

    /// Returns the source and destination for tracing the path to a target, or `None` if that path
    /// cannot be traced.
    fn pair(&self, target: &Target<'_>) -> Option<Pair> {
        let (from, to) = match target.server {
            Server::Container { container, .. } => {
                let from = self.endpoints.iter().find(|own| own.network_id == container.network_id);
                (
                    from.filter(|own| own.endpoint != container.endpoint)?,
                    End::Container(container.clone()),
                )
            }
            Server::Host(_) | Server::Outside => {
                (self.endpoints.first()?, End::Outside(target.address))
            }
            Server::Service(_) => return None,
        };
        let pair = Pair::new(End::Container(from.clone()), to, &BTreeSet::from([target.address]));
        (!pair.to_addresses.is_empty()).then_some(pair)
    }

    /// Builds each node's capture request, which lists the namespaces that the node must observe.
    fn watches(
        &self,
        id: u64,
        flows: &Flows,
        targets: &[Target<'_>],
    ) -> BTreeMap<NodeId, WatchRequest> {
        let mut roles = BTreeMap::from([((self.node, self.end.endpoint), Role::Transit)]);
        for target in targets {
            match target.server {
                Server::Container { container, .. } => {
                    roles.insert((container.node, Some(container.endpoint)), Role::Server);
                }
                Server::Host(host) => drop(roles.insert((host.id, None), Role::Server)),
                Server::Service(_) | Server::Outside => {}
            }
        }
        let mut all = BTreeMap::new();
        for ((node, endpoint), role) in roles {
            let new = || WatchRequest {
                id,
                flows: flows.clone(),
                host: Role::Transit,
                endpoints: Vec::new(),
            };
            let request = all.entry(node).or_insert_with(new);
            match endpoint {
                Some(endpoint) => request.endpoints.push((endpoint, role)),
                None => request.host = role,
            }
        }
        all
    }
}

impl Diagnostics {
    /// Traces connections from a local endpoint's container, or from this host.
    pub(in crate::diagnostics) async fn trace_connection(
        &self,
        from: Option<EndpointId>,
        destination: Destination,
    ) -> Answer<Trace> {
        let port = destination.port.ok_or_else(|| ControlError::invalid("a port is required"))?;
        let (namespace, _) = self.namespace_of(from).await?;
        let known = self.core.with_node(move |node, _| {
            (Client::of(node, from), Directory::local(node), targets::hosts(node))
        });
        let (client, mut directory, hosts) = known.await?;
        if from.is_none() {
            let all = tokio::time::timeout(DIRECTORY_TIMEOUT, self.directory(None)).await;
            directory = all.ok().and_then(Result::ok).unwrap_or(directory);
        }
        let text = destination.host.clone();
        let (addresses, name) = self.addresses_of(&text, &client, &directory, &hosts).await?;
        let mut targets = targets::at(&addresses, &directory, &client.endpoints, &hosts);
        let skipped = targets.len().saturating_sub(TARGETS_MAX);
        targets.truncate(TARGETS_MAX);
        targets.extend(targets::repetitions(&targets));
        let pairs = targets.iter().filter_map(|one| Some((one.address, client.pair(one)?)));
        let paths = pairs.map(|(to, pair)| async move { (to, self.trace_path(&pair).await) });
        let (paths, connected) =
            tokio::join!(join_all(paths), self.connect(&namespace, &client, &targets, port));
        let (attempts, observations) = connected?;
        let (paths, policies) = (paths.into_iter().collect(), self.enforcer.networks());
        let record = Record { client: &client, port, observations, paths, policies };
        let parts = Parts {
            from: client.end.clone(),
            destination,
            is_name_usable: name.as_ref().is_none_or(|(_, is_usable)| *is_usable),
            name: name.map(|(hop, _)| hop),
            tested: targets
                .iter()
                .zip(attempts)
                .map(|(to, attempt)| record.judge(to, attempt))
                .collect(),
            skipped,
        };
        let trace = parts.summarise();
        let is_foreign = targets.iter().all(|one| matches!(one.server, Server::Outside));
        if trace.status == TraceStatus::Failed && is_foreign && from.is_some() {
            let all = self.directory(None).await?.containers;
            if let Some(to) = matching(all.iter().map(|one| &one.container), &text).first() {
                return Ok(Trace {
                    port: Some(port),
                    ..no_common_network(client.end, end(to, &[])).into()
                });
            }
        }
        Ok(trace)
    }

    /// Returns the addresses to test for the destination `text`.
    ///
    /// If `text` is a name, also returns the DNS step of the trace report, and whether the name
    /// resolved correctly. If it did not, the returned addresses are the destination's real ones.
    async fn addresses_of(
        &self,
        text: &str,
        client: &Client,
        directory: &Directory,
        hosts: &[Host],
    ) -> Answer<(Vec<IpAddr>, Option<(TraceHop, bool)>)> {
        if let Ok(address) = text.parse() {
            return Ok((vec![address], None));
        }
        let expected = targets::expected(directory, &client.endpoints, text);
        let host = hosts.iter().find(|host| host.name == text);
        if client.endpoints.is_empty() {
            // The client is a host, whose resolver may not know the names of nodes, services and
            // containers. Look the name up in Weft's own data first.
            let own = targets::services(directory, &[], text);
            let own = own.iter().flat_map(|one| one.service.addresses.clone()).collect();
            let of_host = host.map(|host| vec![host.address]);
            let known = of_host.into_iter().chain([own, expected.addresses.clone()]);
            if let Some(addresses) = known.into_iter().find(|addresses| !addresses.is_empty()) {
                return Ok((addresses, None));
            }
        }
        let host = host.filter(|_| expected.addresses.is_empty());
        if expected.addresses.is_empty() {
            let by_id = matching(targets::neighbours(directory, &client.endpoints), text);
            if let Some(addresses) = by_id.into_iter().next().map(|one| one.addresses) {
                return Ok((addresses, None));
            }
        }
        let Some(found) = self.resolve_in(client.end.endpoint, &expected).await? else {
            return Ok((expected.addresses, None));
        };
        if let Some(host) = host.filter(|_| found.addresses.is_empty()) {
            return Ok((vec![host.address], Some((name::of_node(client.host(), text), true))));
        }
        // Do not report a DNS failure for a service without containers. The missing containers are
        // the cause of the missing DNS record.
        let services = targets::services(directory, &client.endpoints, text);
        let is_empty = services.first().is_some_and(|one| targets::backends(one).next().is_none());
        if is_empty && found.addresses.is_empty() {
            return Ok((expected.addresses, None));
        }
        let hop = name::judge(client.host(), &expected, &found);
        let is_usable = name::is_usable(&expected, &found);
        Ok((if is_usable { found.addresses } else { expected.addresses }, Some((hop, is_usable))))
    }

    /// Makes a test connection to each target, while the hosts involved capture the packets.
    async fn connect(
        &self,
        namespace: &Namespace,
        client: &Client,
        targets: &[Target<'_>],
        port: Port,
    ) -> Answer<(Vec<Attempted>, BTreeMap<NodeId, Observations>)> {
        let open = |to: &Target<'_>| {
            (
                to.address,
                Connector::open(namespace, port.protocol, SocketAddr::new(to.address, port.number)),
            )
        };
        let connectors: Vec<_> = targets.iter().map(open).collect();
        let source_ports =
            connectors.iter().filter_map(|(_, one)| Some(one.as_ref().ok()?.source_port));
        let flows = Flows { port, source_ports: source_ports.collect() };
        let id = crate::identity::random().map(u64::from_be_bytes);
        let id = id.map_err(|error| ControlError::internal(error.to_string()))?;
        let watch = |(node, request)| async move {
            self.call::<()>(node, WATCH_TIMEOUTS, Call::Watch(request)).await.ok().map(|()| node)
        };
        let watching = join_all(client.watches(id, &flows, targets).into_iter().map(watch)).await;
        let distinct = targets.iter().map(|one| one.address).collect::<BTreeSet<_>>().len();
        let run = |(index, (to, opened)): (usize, (_, std::io::Result<Connector>))| async move {
            tokio::time::sleep(REPETITION_INTERVAL * (index + 1).saturating_sub(distinct) as u32)
                .await;
            let (source_port, result, time, open) = match opened {
                Ok(connector) => {
                    let (source_port, attempt) = (connector.source_port, connector.run().await);
                    (source_port, attempt.result.clone(), attempt.time, Some(attempt))
                }
                Err(error) => (0, failure(&error), None, None),
            };
            let unresolved = container::unresolved(namespace, to).await.filter(|_| time.is_none());
            (Attempted { source_port, result, time, unresolved }, open)
        };
        // The sockets stay open until the servers' sockets have been inspected.
        let (attempts, _open): (Vec<_>, Vec<_>) =
            join_all(connectors.into_iter().enumerate().map(run)).await.into_iter().unzip();
        let collect = |node| async move {
            Some((node, self.call(node, COLLECT_TIMEOUTS, Call::Collect(id)).await.ok()?))
        };
        let observations = join_all(watching.into_iter().flatten().map(collect)).await;
        let mut observations: BTreeMap<NodeId, Observations> =
            observations.into_iter().flatten().collect();
        if let Some(own) = observations.get_mut(&client.node) {
            let source_ports = attempts.iter().map(|attempt| attempt.source_port);
            let flows = targets.iter().zip(source_ports).collect();
            self.note_backends(own, client.end.endpoint, port, flows).await;
        }
        Ok((attempts, observations))
    }
}

impl Record<'_> {
    fn observation(&self, node: NodeId, endpoint: Option<EndpointId>) -> Option<&Observation> {
        let all = self.observations.get(&node)?;
        let Some(endpoint) = endpoint else { return all.host.as_ref() };
        all.endpoints.iter().find(|(id, _)| *id == endpoint).map(|(_, seen)| seen)
    }

    /// Describes the client or the server of a connection. The packet capture on its host is
    /// included only if `is_readable`, which is false in an encrypted network.
    fn party(
        &self,
        end: &TraceEnd,
        node: Option<NodeId>,
        source_port: u16,
        is_readable: bool,
    ) -> Party {
        let seen = |endpoint| {
            let sightings = &self.observation(node?, endpoint)?.sightings;
            Some(sightings.get(&source_port).copied().unwrap_or_default())
        };
        Party {
            name: end.name.clone(),
            addresses: end.addresses.clone(),
            host: end.host.clone().unwrap_or_default(),
            seen: seen(end.endpoint),
            on_host: seen(None).filter(|_| is_readable && end.endpoint.is_some()),
        }
    }

    /// Returns the backend that load balancing in the client's namespace chose for a connection to
    /// a service's address.
    fn backend_of<'a>(&self, target: &Target<'a>, attempt: &Attempted) -> Option<Target<'a>> {
        let Server::Service(service) = target.server else { return None };
        let client = self.observation(self.client.node, self.client.end.endpoint)?;
        let sent_to = client.sightings.get(&attempt.source_port)?.request_out?.ip();
        let mut backends = targets::backends(service);
        let (container, is_healthy) = backends.find(|(one, _)| one.addresses.contains(&sent_to))?;
        Some(Target { address: sent_to, server: Server::Container { container, is_healthy } })
    }

    fn judge(&self, target: &Target<'_>, attempt: Attempted) -> Tested {
        let backend = self.backend_of(target, &attempt);
        let owner = match target.server {
            Server::Service(_) => Owner::Service { is_balanced: backend.is_some() },
            Server::Container { container, .. } => Owner::Container(container.endpoint),
            Server::Host(_) | Server::Outside => Owner::Machine,
        };
        let evidence = self.evidence(&backend.unwrap_or(*target), attempt);
        let mut tested = Tested::by_connection(target.end(), owner, &evidence);
        match target.server {
            Server::Container { is_healthy: false, .. } => tested.mark_unhealthy(),
            Server::Service(view) if view.service.containers.is_empty() => {
                tested.mark_unserved(self.client.host());
            }
            Server::Container { .. } | Server::Service(_) | Server::Host(_) | Server::Outside => {}
        }
        let has_reply = evidence.time.is_some();
        if let Some(denial) = self.denial(&backend.unwrap_or(*target)).filter(|_| !has_reply) {
            (tested.outcome, tested.finding) = (Outcome::Dropped, denial);
        }
        if !tested.outcome.passes() {
            let cause = self.client.access.explain(&self.client.end, target, self.port);
            tested.finding = cause.unwrap_or(tested.finding);
        }
        tested
    }

    /// Returns the fault for a connection that a network policy denies.
    fn denial(&self, target: &Target<'_>) -> Option<TraceHop> {
        let id = match target.server {
            Server::Container { container, .. } => container.network_id,
            Server::Host(_) | Server::Outside => self.client.egress?,
            Server::Service(_) => return None,
        };
        let own = self.client.endpoints.iter().find(|own| own.network_id == id);
        let from = own.map_or(&self.client.end.addresses, |own| &own.addresses).first()?;
        let (network, to) =
            (self.policies.get(&id)?, (target.address, policy::port_of(Some(self.port))));
        policy::denial((network, &network.topology), (self.client.host(), *from), to)
    }

    fn evidence(&self, target: &Target<'_>, attempt: Attempted) -> Evidence {
        let Attempted { source_port, result, time, unresolved } = attempt;
        let (node, network) = match target.server {
            Server::Container { container, .. } => {
                (Some(container.node), Some(container.network_id))
            }
            Server::Host(host) => (Some(host.id), None),
            Server::Service(_) | Server::Outside => (None, None),
        };
        let is_readable = network.is_none_or(|id| !self.client.encrypted.contains(&id));
        let end = target.end();
        let observed = node.and_then(|node| self.observation(node, end.endpoint));
        // Ignore the path trace if the destination is outside Weft's networks and responded. The
        // connection may have used one of the container's other networks, such as a Docker bridge,
        // which the path trace does not cover.
        let path = self.paths.get(&target.address).filter(|_| network.is_some() || time.is_none());
        Evidence {
            protocol: self.port.protocol,
            to: SocketAddr::new(target.address, self.port.number),
            is_virtual: matches!(target.server, Server::Service(_)),
            result,
            time,
            client: self.party(&self.client.end, Some(self.client.node), source_port, is_readable),
            is_from_host: self.client.endpoints.is_empty(),
            unresolved,
            server: self.party(&end, node, source_port, is_readable),
            is_host: matches!(target.server, Server::Host(_)),
            listeners: observed.map(|seen| seen.listeners.clone()).unwrap_or_default(),
            progress: observed.and_then(|seen| seen.progress.get(&source_port).copied()),
            path: path.map(|path| path.hops.clone()).unwrap_or_default(),
            answers_pings: path.is_some_and(|path| path.round_trip_us.is_some()),
        }
    }
}
