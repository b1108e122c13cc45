//! Traces connections from a local container or from this host.
//!
//! The trace resolves the destination's name, asks the hosts on the path to capture packets,
//! connects to each address, and collects how far the packets got.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::time::Instant;
use weft_agent_client::views::{
    ContainerView, Destination, HopKind, Outcome, Port, Protocol, Trace, TraceCode, TraceFinding,
    TraceStatus,
};
use weft_agent_diagnostics::peer_messages::{Observations, WatchRequest};
use weft_agent_diagnostics::probe::capture::{FLOWS_MAX, Flows};
use weft_agent_diagnostics::probe::connection::{Attempt, Connector, failure};
use weft_agent_diagnostics::probe::expected::ExpectedProbes;
use weft_agent_diagnostics::probe::observer::{Role, listeners_in};
use weft_agent_diagnostics::probe::path_mtu;
use weft_agent_diagnostics::trace::report::no_common_network;
use weft_agent_diagnostics::trace::summary::{Parts, Tested};
use weft_agent_diagnostics::trace::{loopback, name, outside};
use weft_api::control::{AgentError, TraceEnd};
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::{SharedSort, SortedMap, SortedSet};
use weft_datapath::kernel::namespace::Namespace;
use weft_node::State;

use super::ends::{End, Pair, dns_name, end, machine, matching, own};
use super::published::{AccessRecords, Backend, Entrance};
use super::record::{Attempted, Record};
use super::targets::{self, Host, Server, TARGETS_MAX, Target};
use super::{DIRECTORY_TIMEOUT, Tracer, policy, walk, watches};
use crate::control::Answer;
use crate::diagnostics::directory::Directory;
use crate::runtime::type_erasure::join_all;

/// The maximum number of rounds of connections to reach every backend of a published port.
const ROUNDS_MAX: usize = 4;
/// No further round starts after this time.
const ROUNDS_TIMEOUT: Duration = Duration::from_secs(6);
/// The pause between repeated connections to a service. It keeps them from filling a server's
/// accept queue.
const REPETITION_INTERVAL: Duration = Duration::from_millis(12);

/// The connections of one round.
pub(super) struct Round<'a> {
    pub(super) namespace: &'a Namespace,
    pub(super) client: &'a Client,
    /// The client's host.
    pub(super) host: &'a Host,
    pub(super) targets: &'a [Target<'a>],
    pub(super) entrances: &'a [Entrance<'a>],
    pub(super) port: Port,
}

impl Round<'_> {
    /// Lists the paths on which a host sends or forwards the connections.
    fn host_paths(&self) -> Vec<(&Host, Backend<'_>)> {
        let mut paths: Vec<_> = self.entrances.iter().flat_map(Entrance::paths).collect();
        for &Target { address, server } in self.targets {
            if let Server::Container { container, state } = server
                && self.client.endpoints.is_empty()
                && self.client.access.reaches(container)
            {
                paths.push((self.host, Backend { container, address, state, is_selected: true }));
            }
        }
        paths
    }

    /// Connects to a container's own loopback addresses. No host sees these packets.
    async fn test_loopback(&self) -> Answer<Vec<Tested>> {
        let Self { namespace, client, port, .. } = *self;
        let addresses: SortedSet<IpAddr> = self.targets.iter().map(|one| one.address).collect();
        let mut attempts = Vec::new();
        for to in addresses.into_iter().map(|ip| SocketAddr::new(ip, port.number)) {
            let result = match Connector::open(namespace, port.protocol, to) {
                Ok(connector) => connector.run().await.result,
                Err(error) => failure(&error),
            };
            attempts.push((to, result));
        }
        let own = Namespace::open(namespace.path());
        let own = own.map_err(|error| AgentError::unavailable(error.to_string()))?;
        let listeners = tokio::task::spawn_blocking(move || listeners_in(&own, port)).await;
        let listeners = listeners.map_err(|error| AgentError::internal(error.to_string()))?;
        Ok(Vec::from_iter(loopback::judge(&client.end, port.protocol, &attempts, &listeners)))
    }

    /// Builds each node's watch. `clients` are the addresses of the client's namespace.
    fn watches(
        &self,
        source_ports: Vec<u16>,
        clients: BTreeSet<IpAddr>,
    ) -> Answer<SortedMap<NodeId, WatchRequest>> {
        let Self { client, entrances, .. } = self;
        let ports = entrances.iter().map(|one| one.port).chain([self.port]);
        let mut probes = ExpectedProbes {
            source_ports: source_ports.clone(),
            clients,
            ports: ports.map(|port| policy::port_of(Some(port))).collect(),
            ..ExpectedProbes::default()
        };
        let mut roles = SortedMap::from([((client.node, client.end.endpoint), Role::Transit)]);
        let backends = entrances.iter().flat_map(|one| &one.backends).map(|one| one.target());
        for target in self.targets.iter().copied().chain(backends) {
            probes.servers.insert(target.address);
            match target.server {
                Server::Container { container, .. } => {
                    roles.insert((container.node, Some(container.endpoint)), Role::Server);
                }
                Server::Host(host) => {
                    roles.insert((host.id, None), Role::Server);
                    for node in client.access.mesh_nodes(self.port) {
                        roles.entry((node, None)).or_insert(Role::Transit);
                    }
                    probes.hosts.extend(&self.host.other_addresses);
                }
                Server::Outside => probes.hosts.extend(&self.host.other_addresses),
                Server::Service(_) => {}
            }
        }
        let port = entrances.first().map_or(self.port, |one| one.port);
        watches::requests(roles, Flows { port, source_ports }, probes)
    }
}

impl Tracer {
    /// Traces connections from a local endpoint's container, or from this host.
    pub(crate) async fn trace_connection(
        &self,
        from: Option<EndpointId>,
        destination: Destination,
    ) -> Answer<Trace> {
        let port = destination.port.ok_or_else(|| AgentError::invalid("a port is required"))?;
        let (namespace, _) = self.namespace_of(from).await?;
        let known = self.core.read(move |state| (Client::of(state, from), Directory::local(state)));
        let (client, mut directory) = known.await?;
        let mut hosts = self.trace_hosts().await?;
        if from.is_none() {
            let all =
                tokio::time::timeout(DIRECTORY_TIMEOUT, self.listings.directory(None, None)).await;
            directory = all.ok().and_then(Result::ok).unwrap_or(directory);
        }
        let text = destination.host.clone();
        let rule = directory.restrict_for(&dns_name(&text), &client.endpoints);
        let (addresses, mut name) = self.addresses_of(&text, &client, &directory, &hosts).await?;
        if let Some((hop, _)) = &mut name {
            name::add_rule(hop, rule.as_deref());
        }
        if let Some(own) = hosts.first_mut().filter(|_| from.is_none()) {
            own.other_addresses.extend(addresses.iter().filter(|ip| ip.is_loopback()));
        }
        let mut unknown = targets::at(&addresses, &directory, &client.endpoints, &[]);
        unknown.retain(|one| matches!(one.server, Server::Outside));
        let unknown: Vec<_> = unknown.iter().map(|one| one.address).collect();
        self.find_owners(&mut hosts, &unknown).await;
        let host = hosts.first().ok_or_else(|| AgentError::unavailable("this node has left"))?;
        let mut targets = targets::at(&addresses, &directory, &client.endpoints, &hosts);
        let skipped = targets.len().saturating_sub(TARGETS_MAX);
        targets.truncate(TARGETS_MAX);
        let entrances: Vec<_> = targets
            .iter()
            .filter_map(|one| client.access.entrance(one, port, &directory))
            .collect();
        targets.extend(targets::repetitions(&targets));
        targets.extend(entrances.iter().flat_map(Entrance::repetitions));
        if port.protocol == Protocol::Tcp {
            targets.extend(targets::outside_flows(&targets));
        }
        targets.truncate(FLOWS_MAX);
        let round = Round {
            namespace: &namespace,
            client: &client,
            host,
            targets: &targets,
            entrances: &entrances,
            port,
        };
        let is_loopback = !addresses.is_empty() && addresses.iter().all(IpAddr::is_loopback);
        let (tested, unreached) = if is_loopback && from.is_some() {
            (round.test_loopback().await?, 0)
        } else {
            let (mut tested, unreached) = self.test(&round).await?;
            self.explain_failures(&round, &hosts, &mut tested).await;
            (tested, unreached)
        };
        let proxy = super::dns::proxy(&namespace, &client.end, &destination).await;
        let parts = Parts {
            from: client.end.clone(),
            destination,
            is_name_usable: name.as_ref().is_none_or(|(_, is_usable)| *is_usable),
            name: name.map(|(hop, _)| hop),
            tested,
            skipped: skipped + unreached,
        };
        let mut trace = parts.summarise();
        if let Some(hop) = proxy {
            trace.report.verdict += &format!(". {}", hop.detail);
            trace.report.hops.insert(0, hop);
        }
        let cause = trace.report.fault.as_ref().map(|fault| fault.code);
        if cause == Some(TraceCode::ContainerStopped) {
            return Ok(trace);
        }
        let is_foreign = targets.iter().all(|one| matches!(one.server, Server::Outside));
        if trace.status == TraceStatus::Failed && is_foreign && from.is_some() {
            let mut all = self.listings.directory(None, None).await?;
            all.restrict_for(&dns_name(&text), &client.endpoints);
            if let Some(to) = matching(all.containers.iter(), &text).first() {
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
    ) -> Answer<(Vec<IpAddr>, Option<(TraceFinding, bool)>)> {
        if let Ok(address) = text.parse() {
            return Ok((vec![address], None));
        }
        let expected = targets::expected(directory, &client.endpoints, text);
        let host = hosts.iter().find(|host| host.name == text);
        if client.endpoints.is_empty() {
            // The client is a host, whose resolver may not know the names of nodes, services and
            // containers. Look the name up in Weft's own data first.
            let own = targets::services(directory, &[], text);
            let own = own.iter().flat_map(|one| one.addresses.clone()).collect();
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
        if expected.addresses.is_empty() && found.addresses.is_empty() {
            let networks = Vec::from_iter(client.endpoints.iter().map(|own| &*own.network));
            if let Some(stopped) = self
                .find_stopped_for(text, &networks, directory.project_of(&client.endpoints))
                .await
            {
                let hop = stopped.explain(&format!("`{text}` does not resolve"));
                return Ok((Vec::new(), Some((hop, false))));
            }
        }
        let hop = name::judge(client.host(), &expected, &found);
        let is_usable = name::is_usable(&expected, &found);
        Ok((if is_usable { found.addresses } else { expected.addresses }, Some((hop, is_usable))))
    }

    /// Connects and inspects the paths. Returns the results, and the number of untested backends.
    async fn test(&self, round: &Round<'_>) -> Answer<(Vec<Tested>, usize)> {
        let (Round { client, targets, entrances, port, .. }, begun) = (round, Instant::now());
        let pairs: SortedMap<_, _> =
            targets.iter().filter_map(|one| Some((one.address, client.pair(one)?))).collect();
        let paths =
            pairs.into_iter().map(|(to, pair)| async move { (to, self.trace_path(&pair).await) });
        let (paths, host_paths, connected) =
            tokio::join!(join_all(paths), self.host_paths(round.host_paths()), self.connect(round));
        let ((attempts, observations), paths) = (connected?, paths.into_iter().collect());
        let mut record = Record { client, port: *port, observations, paths, host_paths, entrances };
        let mss = targets.iter().zip(&attempts).filter_map(|(to, it)| Some((to.address, it.mss?)));
        let (mss, mut tested) = (mss.collect(), Vec::new());
        record.judge_all(targets, attempts, &mut tested);
        // NAT and the load balancer replace a source port that is in use, which hides the probe
        // from the captures. A real misdirection recurs with new ports.
        if tested.iter().any(|one| one.outcome == Outcome::Misdirected) {
            let (attempts, observations) = self.connect(round).await?;
            (record.observations, tested) = (observations, Vec::new());
            record.judge_all(targets, attempts, &mut tested);
        }
        let (mut faulty, mut untested) = record.inspect_unreached(&tested);
        for _ in 1..ROUNDS_MAX {
            if untested == 0 || begun.elapsed() > ROUNDS_TIMEOUT {
                break;
            }
            let (attempts, observations) = self.connect(round).await?;
            record.observations = observations;
            record.judge_all(targets, attempts, &mut tested);
            (faulty, untested) = record.inspect_unreached(&tested);
        }
        // The routing mesh reports no verdicts.
        let is_unexplained = |one: &Tested| {
            matches!(one.outcome, Outcome::Dropped | Outcome::NoReply)
                && one.finding.hop == HopKind::Connection
        };
        if let Some(&Target { address, server: Server::Host(host) }) = targets.first()
            && tested.iter().all(is_unexplained)
        {
            let from = [&client.end.addresses[..], &[round.host.address]].concat();
            if let Some(hop) = self.predict_at_port((&host.name, &from), address, *port).await {
                tested.iter_mut().for_each(|one| one.apply_policy(hop.clone()));
            }
        }
        let mut tested = outside::merge_flows(client.host(), tested);
        self.test_full_size(round, &mss, &mut tested).await;
        tested.extend(faulty);
        Ok((tested, untested + entrances.iter().map(|one| one.skipped).sum::<usize>()))
    }

    /// Sends full-size pings to the hosts and outside addresses that replied, and adds the results.
    /// `mss` has the maximum segment size of the TCP connection to each address.
    async fn test_full_size(
        &self,
        round: &Round<'_>,
        mss: &SortedMap<IpAddr, u32>,
        tested: &mut [Tested],
    ) {
        let has_replied = |one: &Tested, address: IpAddr| {
            matches!(one.outcome, Outcome::Connected | Outcome::Replied)
                && one.end.addresses == [address]
        };
        let is_machine =
            |one: &&Target<'_>| matches!(one.server, Server::Host(_) | Server::Outside);
        let machines = round.targets.iter().filter(is_machine).map(|one| one.address);
        let machines = machines.filter(|to| tested.iter().any(|one| has_replied(one, *to)));
        let machines: SortedSet<IpAddr> = machines.collect();
        let random = crate::core::identity::random().map(u64::from_be_bytes);
        let Some(id) = random.ok().filter(|_| !machines.is_empty()) else { return };
        let echo_ids = (0..).map(|index| (id as u16).wrapping_add(index));
        let echo_ids = Vec::from_iter(echo_ids.take(machines.len()));
        let probes = ExpectedProbes {
            source_ports: echo_ids.clone(),
            clients: walk::addresses(round.namespace).await,
            ports: [policy::port_of(None)].into(),
            ..ExpectedProbes::default()
        };
        self.expect_probes(id, probes).await;
        let pings = machines.into_iter().zip(echo_ids).map(|(to, echo_id)| async move {
            (to, path_mtu::test(round.namespace, echo_id, to, mss.get(&to).copied()).await)
        });
        let results = join_all(pings.collect::<Vec<_>>()).await;
        drop(self.denied_probes(id).await);
        for (to, result) in results {
            for one in tested.iter_mut().filter(|one| has_replied(one, to)) {
                outside::apply_full_size(one, round.client.host(), result);
            }
        }
    }

    /// Makes a test connection to each target, while the hosts involved capture the packets.
    async fn connect(
        &self,
        round: &Round<'_>,
    ) -> Answer<(Vec<Attempted>, SortedMap<NodeId, Observations>)> {
        let Round { namespace, client, targets, port, .. } = *round;
        let clients = walk::addresses(namespace).await;
        let open = |to: &Target<'_>| {
            Connector::open(namespace, port.protocol, SocketAddr::new(to.address, port.number))
        };
        let connectors: Vec<_> = targets.iter().map(open).collect();
        let source_ports = connectors.iter().flatten().map(|one| one.source_port);
        let watches = round.watches(source_ports.collect(), clients)?;
        let distinct = targets.iter().map(|one| one.address).collect::<SortedSet<_>>().len();
        let run = |(index, opened): (usize, std::io::Result<Connector>)| async move {
            let to = targets[index].address;
            tokio::time::sleep(REPETITION_INTERVAL * (index + 1).saturating_sub(distinct) as u32)
                .await;
            let (source_port, result, time, open) = match opened {
                Ok(connector) => {
                    let (source_port, attempt) = (connector.source_port, connector.run().await);
                    (source_port, attempt.result.clone(), attempt.time, Some(attempt))
                }
                Err(error) => (0, failure(&error), None, None),
            };
            let unresolved = walk::unresolved(namespace, to).await.filter(|_| time.is_none());
            let mss = open.as_ref().and_then(Attempt::mss);
            (Attempted { source_port, result, time, unresolved, mss }, open)
        };
        // The sockets stay open until the servers' sockets have been inspected.
        let connecting = join_all(connectors.into_iter().enumerate().map(run));
        let (attempts, mut observations) = self.watched(watches, connecting).await;
        let (attempts, _open): (Vec<_>, Vec<_>) = attempts.into_iter().unzip();
        if let Some(own) = observations.get_mut(&client.node) {
            let source_ports = attempts.iter().map(|attempt| attempt.source_port);
            let flows = targets.iter().zip(source_ports).collect();
            self.note_backends(own, client.end.endpoint, port, flows).await;
        }
        Ok((attempts, observations))
    }
}

/// The source of the connections.
pub(super) struct Client {
    pub(super) node: NodeId,
    pub(super) end: TraceEnd,
    /// The container's endpoints, the one with the default route first. Empty for a host.
    pub(super) endpoints: Vec<ContainerView>,
    /// The encrypted networks. A packet capture on a host cannot read their traffic.
    pub(super) encrypted: BTreeSet<NetworkId>,
    pub(super) access: AccessRecords,
}

impl Client {
    pub(super) fn of(state: &State, endpoint: Option<EndpointId>) -> Self {
        let namespace = endpoint.and_then(|id| state.endpoints().get(id)?.sandbox.as_ref());
        let mut joined: Vec<_> =
            state.endpoints().all().filter_map(|one| Some((one, one.sandbox.as_ref()?))).collect();
        joined.retain(|(_, sandbox)| namespace.is_some_and(|own| own.key == sandbox.key));
        joined.shared_sort_by_key(|(_, sandbox)| !sandbox.is_primary());
        let endpoints: Vec<_> = joined.into_iter().map(|(one, _)| own(state, one)).collect();
        let host = state.member_name(state.id());
        let end = match endpoints.iter().find(|one| Some(one.endpoint) == endpoint) {
            Some(one) => {
                let all: Vec<_> = endpoints.iter().flat_map(|own| own.addresses.clone()).collect();
                end(one, &all)
            }
            None => {
                let address = state.member(state.id()).map(|own| own.addr.ip());
                machine(host.clone(), Some(host), Vec::from_iter(address))
            }
        };
        let encrypted = state.definitions().filter(|one| one.is_encrypted());
        let (encrypted, access) = (encrypted.map(|one| one.id).collect(), AccessRecords::of(state));
        Self { node: state.id(), end, endpoints, encrypted, access }
    }

    pub(super) fn host(&self) -> &str {
        self.end.host.as_deref().unwrap_or_default()
    }

    /// Returns the source and destination for tracing the path to a target, or `None` if that path
    /// cannot be traced.
    pub(super) fn pair(&self, target: &Target<'_>) -> Option<Pair> {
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
}
