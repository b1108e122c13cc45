//! Resolves a trace's source and destination arguments to containers or addresses, and pairs them.
//!
//! A container that Docker started with `--network container:OTHER` has no endpoint, so only its
//! own engine knows its name.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tokio::time::timeout;
use weft_agent_client::client::segment;
use weft_agent_client::engine::EngineError;
use weft_agent_client::views::{ContainerView, PathReport};
use weft_agent_diagnostics::peer_messages::Call;
use weft_agent_diagnostics::trace::report::no_common_network;
use weft_agent_docker::engine::Inspection;
use weft_api::control::{AgentError, TraceEnd, TraceRequest};
use weft_api::definition::Subnet;
use weft_api::{Definition, NetworkId};
use weft_node::State;
use weft_node::endpoints::Endpoint;

use super::Tracer;
use crate::control::{Answer, EndpointRef, ErrorKind};
use crate::core::containers::is_called;
use crate::diagnostics::directory::Directory;
use crate::diagnostics::doctor::ENGINE_TIMEOUT;
use crate::diagnostics::tunnels::find_member;
use crate::engine::EngineApi;
use crate::peer_calls::Timeouts;
use crate::runtime::type_erasure::join_all;

const TIMEOUTS: Timeouts = Timeouts::from_millis(600, 4000);

/// Length of a short id, as lists print it. A shorter hex string may be a name, such as `db`.
pub(super) const SHORT_ID: usize = 8;

/// The resolution of a source or destination argument.
pub(super) enum Resolved {
    /// One entry per container and network. Several containers may share a name.
    Containers(Vec<ContainerView>),
    /// An address outside the overlay networks.
    Outside(IpAddr),
}

/// A source or destination: a container in a network, or an external address.
#[derive(Clone)]
#[expect(clippy::large_enum_variant, reason = "a trace has two ends, and most are containers")]
pub(super) enum End {
    Container(ContainerView),
    Outside(IpAddr),
}

/// Both ends, with the addresses to trace.
pub(super) struct Pair {
    pub(super) from: End,
    pub(super) to: End,
    pub(super) from_addresses: Vec<IpAddr>,
    pub(super) to_addresses: Vec<IpAddr>,
}

/// The result of pairing a source and a destination: the pair to trace, or a report that no path
/// connects them.
pub(super) enum Paired {
    Connected(Box<Pair>),
    Isolated(Box<PathReport>),
}

impl Pair {
    /// Pairs a trace's source and destination, with their addresses in the IP versions that both
    /// have. If `only` is not empty, only the IP versions of its addresses are used.
    pub(super) fn new(from: End, to: End, only: &BTreeSet<IpAddr>) -> Self {
        let all = |end: &End| match end {
            End::Container(one) => one.addresses.clone(),
            End::Outside(ip) => vec![*ip],
        };
        let (mut from_addresses, mut to_addresses) = (all(&from), all(&to));
        let like = |ip: IpAddr| move |other: &IpAddr| other.is_ipv4() == ip.is_ipv4();
        from_addresses.retain(|ip| only.is_empty() || only.iter().any(like(*ip)));
        from_addresses.retain(|ip| to_addresses.iter().any(like(*ip)));
        to_addresses.retain(|ip| from_addresses.iter().any(like(*ip)));
        Self { from, to, from_addresses, to_addresses }
    }
}

/// Returns the containers that have `text` as an address, a name, or the start of an id.
pub(super) fn matching<'a>(
    all: impl Iterator<Item = &'a ContainerView> + Clone,
    text: &str,
) -> Vec<ContainerView> {
    let (ip, name) = (text.parse::<IpAddr>().ok(), dns_name(text));
    let is_meant = |one: &&ContainerView| {
        ip.map_or_else(|| is_called(one, &name), |ip| one.addresses.contains(&ip))
    };
    let found: Vec<_> = all.clone().filter(is_meant).cloned().collect();
    if !found.is_empty() || text.len() < SHORT_ID {
        return found;
    }
    all.filter(|one| one.endpoint.to_string().starts_with(text)).cloned().collect()
}

/// Normalises a DNS name as the replicated tables store it: lower case, without a trailing dot.
pub(super) fn dns_name(text: &str) -> String {
    text.trim_end_matches('.').to_ascii_lowercase()
}

impl Tracer {
    /// Resolves a source or destination argument.
    pub(super) async fn find_end(&self, directory: &Directory, text: &str) -> Answer<Resolved> {
        let found = matching(directory.containers.iter(), text);
        if !found.is_empty() {
            return Ok(Resolved::Containers(found));
        }
        let unknown = |error: String| match directory.unknown.first() {
            Some(one) => AgentError::not_found(format!(
                "{error}; the containers of `{}` are unknown: {}",
                one.network, one.reason
            )),
            None => AgentError::not_found(error),
        };
        if let Ok(ip) = text.parse::<IpAddr>() {
            let network = self.core.read(move |state| unused_in(state, ip)).await?;
            let Some(network) = network else { return Ok(Resolved::Outside(ip)) };
            let (error, hint) = self.unused_address(network, ip).await.describe();
            return Err(unknown(error).with_hint(hint));
        }
        // An endpoint without a container is in no replicated table, so search the local ones.
        let find_sidecar = async || {
            let mut error = format!("no container named `{text}` was found on any host");
            if find_member(&self.cluster, text).await.is_err() {
                let (found, stopped) = tokio::join!(find(self, text), self.find_stopped(text, &[]));
                let (found, failed) = found?;
                if !found.is_empty() {
                    return Ok(Resolved::Containers(found));
                }
                if let Some(stopped) = stopped {
                    return Err(unknown(stopped.describe()).with_hint(stopped.hint()));
                }
                error.extend(failed.map(|node| {
                    format!("; `{node}` was not searched for `--network container:` containers")
                }));
            }
            Err(unknown(error).with_hint(NOT_FOUND_HINT))
        };
        if text.len() < SHORT_ID && text.chars().all(|c| c.is_ascii_hexdigit()) {
            let name = text.to_owned();
            let is_called = move |one: &Endpoint| one.name == name || one.called() == name;
            if !self.core.read_endpoints(move |all| all.all().any(is_called)).await? {
                return find_sidecar().await;
            }
        }
        match self.endpoints.find(None, &EndpointRef::new(text)).await {
            Ok(endpoint) => {
                self.core.read(move |state| Resolved::Containers(vec![own(state, &endpoint)])).await
            }
            Err(error) if error.kind() == ErrorKind::NotFound => find_sidecar().await,
            Err(error) => Err(error),
        }
    }
}

/// Selects the two ends from the candidates that the request's arguments match.
pub(super) fn pair(request: &TraceRequest, from: Resolved, to: Resolved) -> Answer<Paired> {
    let only: BTreeSet<IpAddr> =
        [&request.from, &request.to].iter().filter_map(|text| text.parse().ok()).collect();
    let (from, to) = match (from, to) {
        (Resolved::Outside(_), Resolved::Outside(_)) => {
            let error = "neither source nor destination is a container on a Weft network";
            return Err(AgentError::invalid(error).with_hint(NOT_FOUND_HINT));
        }
        (Resolved::Containers(from), Resolved::Containers(to)) => {
            let pair = from.iter().flat_map(|one| to.iter().map(move |other| (one, other)));
            let same = |(one, other): &(&ContainerView, &ContainerView)| {
                one.network_id == other.network_id
            };
            let pairs: Vec<_> = pair.filter(same).collect();
            let Some(pair) = pairs.first() else {
                let (one, other) = (single(&request.from, &from)?, single(&request.to, &to)?);
                return Ok(Paired::Isolated(Box::new(no_common_network(
                    end(&one, &[]),
                    end(&other, &[]),
                ))));
            };
            single(&request.from, pairs.iter().map(|(one, _)| *one))?;
            single(&request.to, pairs.iter().map(|(_, other)| *other))?;
            if pair.0.endpoint == pair.1.endpoint {
                let error =
                    format!("`{}` and `{}` are the same container", request.from, request.to);
                return Err(AgentError::invalid(error));
            }
            (End::Container(pair.0.clone()), End::Container(pair.1.clone()))
        }
        (Resolved::Containers(from), Resolved::Outside(to)) => {
            (End::Container(single(&request.from, &from)?), End::Outside(to))
        }
        (Resolved::Outside(from), Resolved::Containers(to)) => {
            (End::Outside(from), End::Container(single(&request.to, &to)?))
        }
    };
    let pair = Pair::new(from, to, &only);
    if pair.to_addresses.is_empty() {
        let error = format!("`{}` and `{}` have no IP version in common", request.from, request.to);
        return Err(AgentError::invalid(error)
            .with_hint("give the container an address of the other IP version too (`--ipv6`)"));
    }
    Ok(Paired::Connected(Box::new(pair)))
}

/// Describes a local endpoint.
pub(super) fn own(state: &State, endpoint: &Endpoint) -> ContainerView {
    ContainerView {
        name: endpoint.called(),
        names: endpoint.hostnames(),
        network: endpoint.network_name.clone(),
        network_id: endpoint.network,
        endpoint: endpoint.id,
        host: state.member_name(state.id()),
        node: state.id(),
        addresses: endpoint.addresses().map(|address| address.ip()).collect(),
        since_s: None,
        serves: Vec::new(),
        reachable: true,
        membership: Default::default(),
        rule: None,
        faults: Default::default(),
    }
}

/// Returns the id and name of the network in which `ip` could only be an allocated address.
/// Returns `None` if `ip` is in no network, is a gateway, or is in a network in which containers
/// may add addresses of their own.
pub(super) fn unused_in(state: &State, ip: IpAddr) -> Option<(NetworkId, String)> {
    let is_of = |subnet: &Subnet| subnet.pool.contains(ip) && subnet.gateway != Some(ip);
    let floats = |one: &Definition| one.is_multicast() || one.is_floating();
    let found = state.definitions().find(|one| one.subnets.iter().any(is_of));
    found.filter(|one| !floats(one)).map(|one| (one.id, one.name.clone()))
}

/// Returns the name of the network whose gateway has the address `ip`.
pub(super) fn gateway_of(state: &State, ip: IpAddr) -> Option<String> {
    let has_gateway = |one: &&Definition| one.subnets.iter().any(|it| it.gateway == Some(ip));
    state.definitions().find(has_gateway).map(|one| one.name.clone())
}

/// The hint for an unknown source or destination.
const NOT_FOUND_HINT: &str = "\
    `weft ps` lists the containers, and `weft events` shows removed ones; specify an external \
    host by IP address, or with a port";

/// Returns the only container that `text` matches.
pub(super) fn single<'c>(
    text: &str,
    found: impl IntoIterator<Item = &'c ContainerView>,
) -> Answer<ContainerView> {
    let mut found = found.into_iter();
    let first = found.next().expect("there is at least one match");
    // One container may be in several networks.
    let other = found.find(|other| (other.node, &other.name) != (first.node, &first.name));
    let Some(other) = other else { return Ok(first.clone()) };
    let shown = |one: &ContainerView| {
        format!(
            "{} on `{}`",
            one.addresses.first().map_or_else(String::new, ToString::to_string),
            one.host
        )
    };
    let error = format!("`{text}` is ambiguous: {}, {}", shown(first), shown(other));
    Err(AgentError::conflict(error).with_hint("specify the container by IP address"))
}

pub(super) fn describe(of: &End, addresses: &[IpAddr]) -> TraceEnd {
    match of {
        End::Container(one) => end(one, addresses),
        End::Outside(ip) => machine(ip.to_string(), None, vec![*ip]),
    }
}

/// Describes a node's host, or an outside address if `host` is `None`.
pub(super) fn machine(name: String, host: Option<String>, addresses: Vec<IpAddr>) -> TraceEnd {
    TraceEnd { name, addresses, host, network: None, endpoint: None }
}

pub(super) fn end(one: &ContainerView, addresses: &[IpAddr]) -> TraceEnd {
    let addresses = if addresses.is_empty() { &one.addresses } else { addresses };
    TraceEnd {
        name: one.name.clone(),
        addresses: addresses.to_vec(),
        host: Some(one.host.clone()),
        network: Some(one.network.clone()),
        endpoint: Some(one.endpoint),
    }
}

/// Asks all live nodes for the endpoints that the container `name` shares. Also returns the name of
/// a node that could not be asked, if there is one.
pub(super) async fn find(
    this: &Tracer,
    name: &str,
) -> Answer<(Vec<ContainerView>, Option<String>)> {
    let members = this.cluster.members().await?;
    let calls = members.iter().filter(|member| member.state.is_live()).map(|member| async move {
        let call = Call::SharedEndpoints(name.to_owned());
        (member, this.peers.call::<Vec<ContainerView>>(member.id, TIMEOUTS, call).await)
    });
    let (mut found, mut failed) = (Vec::new(), None);
    for (member, response) in join_all(calls).await {
        match response {
            Ok(endpoints) => found.extend(endpoints),
            Err(_) => failed = Some(member.name.clone()),
        }
    }
    Ok((found, failed))
}

/// Lists the local endpoints that the container `name` shares.
pub(crate) async fn local_endpoints(this: &Tracer, name: &str) -> Answer<Vec<ContainerView>> {
    let has_containers = this.core.read_endpoints(|all| all.all().any(|it| it.engine.is_some()));
    let (Some(engine), true) = (&this.engine, has_containers.await?) else {
        return Ok(Vec::new());
    };
    let ids = timeout(ENGINE_TIMEOUT, shared_endpoints(engine, name)).await;
    let ids = ids.map_err(|_| AgentError::unavailable("Docker does not respond"))?;
    let ids = ids.map_err(|error| AgentError::unavailable(error.to_string()))?;
    let shared = this.core.read(move |state| {
        let shared = state.endpoints().all().filter(|endpoint| {
            endpoint.engine.as_ref().is_some_and(|it| ids.contains(&it.engine_endpoint))
        });
        shared.map(|endpoint| own(state, endpoint)).collect()
    });
    shared.await
}

/// Lists the endpoint ids of the container whose network namespace `name` uses. There are none if
/// `name` is not running, or has its own namespace.
async fn shared_endpoints(api: &EngineApi, name: &str) -> Result<Vec<String>, EngineError> {
    let engine = api.client().await?;
    let path = |name: &str| format!("/containers/{}/json", segment(name));
    let container = engine.find::<Inspection>(&path(name)).await?;
    let Some(owner) = container.as_ref().and_then(|it| it.namespace_owner(name)) else {
        return Ok(Vec::new());
    };
    let owner = engine.find::<Inspection>(&path(owner)).await?.map(|it| it.into_container(&[]));
    Ok(owner.unwrap_or_default().places.into_iter().map(|place| place.endpoint).collect())
}
