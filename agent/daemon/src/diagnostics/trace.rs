//! `weft trace`: finds the source, and selects the kind of trace.
//!
//! If the destination has a port, the source's node makes real [connections](connection). Without a
//! port, the hosts of both ends inspect the path and send pings.
//! [`weft_agent_diagnostics::trace`] evaluates the observations.

mod agent_state;
mod connection;
mod dns;
pub(super) mod ends;
mod known;
pub(super) mod offline;
mod policy;
mod published;
mod record;
mod targets;
mod walk;
mod watches;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use weft_agent_client::views::{
    Destination, HopKind, PathReport, Port, Protocol, Trace, TraceFinding, TraceStatus,
};
use weft_agent_diagnostics::doctor::unserved;
use weft_agent_diagnostics::peer_messages::{Call, FarEnd, PathRequest, PeerMessage};
use weft_agent_diagnostics::probe::resolver::Resolution;
use weft_agent_diagnostics::trace::known::start_hint;
use weft_agent_diagnostics::trace::name;
use weft_agent_diagnostics::trace::report::{HostResult, has_only_timeouts, report};
use weft_agent_diagnostics::trace::summary::{Parts, Tested};
use weft_agent_prober::tunnels::Peer;
use weft_api::control::AgentError;

use weft_agent_client::views::ContainerView;
use weft_api::NodeId;
use weft_api::control::TraceRequest;
use weft_api::ranking::BackendState;
use weft_networkdb::MemberState;

use self::ends::{End, Pair, Paired, Resolved, describe, end, matching, pair, single};
use self::targets::TARGETS_MAX;
use super::directory::Directory;
use super::doctor::HostPaths;
use super::tunnels::find_member;
use super::{Listings, Prober};
use crate::cluster::Cluster;
use crate::control::{Answer, ErrorKind};
use crate::core::CoreHandle;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::endpoints::Endpoints;
use crate::endpoints::dns_state::DnsState;
use crate::engine::EngineApi;
use crate::host::{Uplink, WireGuard};
use crate::peer_calls::{PeerCalls, RequestError, Timeouts};
use crate::policies::Surveys;
use crate::policies::enforcer::Enforcer;
use crate::runtime::settings::Settings;
use crate::runtime::type_erasure::join_all;

/// Timeouts of a path request to a live peer. The response timeout is long because the peer waits
/// for its own probes before it responds.
const TIMEOUTS: Timeouts = Timeouts::from_millis(1500, 8000);
/// Timeouts of a path request to a peer that is not known to be alive.
const TIMEOUTS_FAILED: Timeouts = Timeouts::from_millis(900, 8000);
/// Timeouts for asking the source's node to resolve the destination's name.
const RESOLVE_TIMEOUTS: Timeouts = Timeouts::from_millis(900, 8000);
/// Size in bytes of the probe that tests whether an agent is running.
const PROBE_SIZE: usize = 128;

/// How long a trace waits for peers to list the containers of other networks, if this node already
/// knows the source container.
const DIRECTORY_TIMEOUT: Duration = Duration::from_millis(400);
const CONNECT_TIMEOUTS: Timeouts = Timeouts::from_millis(1500, 15_000);

/// The result of resolving the destination's name in the source.
enum NameCheck {
    /// The DNS step of the trace report, and whether the name resolves to the destination.
    Done(TraceFinding, bool),
    Skipped,
}

impl NameCheck {
    fn hop(&self) -> Option<&TraceFinding> {
        if let Self::Done(hop, _) = self { Some(hop) } else { None }
    }

    const fn is_usable(&self) -> bool {
        !matches!(self, Self::Done(_, false))
    }
}

impl Pair {
    fn report(&self, results: (HostResult, HostResult), name: Option<&TraceFinding>) -> PathReport {
        let (mut near, far) = results;
        if let (HostResult::Observed(side), Some(hop)) = (&mut near, name) {
            side.hops.insert(0, hop.clone());
        }
        let from = describe(&self.from, &self.from_addresses);
        report(from, describe(&self.to, &self.to_addresses), near, far)
    }
}

/// Runs traces, and inspects this host for the traces of peers.
#[derive(Debug)]
pub(crate) struct Tracer {
    pub(crate) core: CoreHandle,
    pub(crate) settings: Arc<Settings>,
    pub(crate) overlay: OverlayDriver,
    pub(crate) dns: Arc<DnsState>,
    pub(crate) enforcer: Arc<Enforcer>,
    pub(crate) uplink: Arc<Uplink>,
    pub(crate) wireguard: Arc<WireGuard>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) endpoints: Arc<Endpoints>,
    pub(crate) peers: Arc<PeerCalls>,
    pub(crate) prober: Arc<Prober>,
    pub(crate) listings: Arc<Listings>,
    pub(crate) surveys: Arc<Surveys>,
    pub(crate) engine: Option<Arc<EngineApi>>,
    pub(crate) outcomes: Arc<super::Outcomes>,
    pub(crate) host_paths: Arc<HostPaths>,
    pub(crate) watches: watches::Watches,
}

impl Tracer {
    /// Traces a connection, or a packet's path.
    pub(crate) async fn trace(&self, request: TraceRequest) -> Answer<Trace> {
        let destination = Destination::parse(&request.to)?;
        let request = TraceRequest { to: destination.host.clone(), ..request };
        let has_port = destination.port.is_some();
        let directory = self.directory_for(&request, has_port).await?;
        let mut from = self.find_end(&directory, &request.from).await;
        let mut choice = None;
        if let Ok(Resolved::Containers(all)) = &mut from {
            let own = self.core.state().await?.id();
            choice = select(&directory, own, all, &request.to);
        }
        let mut trace = self.trace_from(directory, request, from, destination).await?;
        trace.report.verdict.extend(choice.map(|choice| format!(". {choice}")));
        trace.report.link_causes();
        Ok(trace)
    }

    /// `from` is an error if the source is a node's name.
    async fn trace_from(
        &self,
        directory: Directory,
        request: TraceRequest,
        from: Answer<Resolved>,
        mut destination: Destination,
    ) -> Answer<Trace> {
        let has_port = destination.port.is_some();
        if let (None, Ok(Resolved::Containers(from))) = (destination.port, &from) {
            let services = targets::services(&directory, from, &request.to);
            let health_port = services.iter().find_map(|one| one.port);
            let has_backends = services.iter().any(|one| targets::backends(one).next().is_some());
            let port = health_port.filter(|_| has_backends);
            destination.port = port.map(|number| Port { number, protocol: Protocol::Tcp });
        }
        let Some(port) = destination.port else {
            if from.is_err() && find_member(&self.cluster, &request.from).await.is_ok() {
                let error = format!("a trace from node `{}` needs a port", request.from);
                return Err(AgentError::invalid(error).with_hint("add `:PORT` to the destination"));
            }
            let is_loopback = request.to.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
            if is_loopback && matches!(from, Ok(Resolved::Containers(_))) {
                let error = format!("{} is `{}` itself", request.to, request.from);
                return Err(AgentError::invalid(error).with_hint("add `:PORT` to the destination"));
            }
            let trace = self.trace_paths(&directory, &request, from?).await?;
            return Ok(self.explain_lost_pings(trace).await);
        };
        let (node, endpoint) = match &from {
            Ok(Resolved::Containers(all)) => {
                single(&request.from, all).map(|one| (one.node, Some(one.endpoint)))?
            }
            Ok(Resolved::Outside(ip)) => {
                let mut hosts = self.trace_hosts().await?;
                self.find_owners(&mut hosts, &[*ip]).await;
                let Some(host) = hosts.iter().find(|host| host.has(*ip) || ip.is_loopback()) else {
                    return self
                        .trace_from_outside((&directory, &hosts), *ip, (&request.to, port))
                        .await;
                };
                (host.id, None)
            }
            Err(error) => (
                find_member(&self.cluster, &request.from).await.map_err(|_| error.clone())?.id,
                None,
            ),
        };
        let call = Call::Connect(endpoint, destination);
        let error = match self.peers.call(node, CONNECT_TIMEOUTS, call).await {
            Err(error) if endpoint.is_some() && error.kind() != ErrorKind::InvalidParameter => {
                error
            }
            Ok(trace) if lacks_a_host(&trace) => {
                // The source's node got no response from an agent on the path. Trace the path from
                // this node instead: this node may reach both the source's and the destination's
                // host, even if those hosts cannot reach each other.
                let is_source = self.core.read(move |own| own.id() == node).await?;
                let path = match from.ok().filter(|_| !is_source) {
                    Some(from) => self.trace_paths(&directory, &request, from).await.ok(),
                    None => None,
                };
                let is_better = |path: &Trace| path.report.fault.is_some() && !lacks_a_host(path);
                return Ok(match path.filter(is_better) {
                    Some(path) => {
                        Trace { report: PathReport { passes: Some(false), ..path.report }, ..trace }
                    }
                    None => trace,
                });
            }
            result => return result,
        };
        // The source could not attempt the connection. Trace the path, which may show why.
        let Ok(mut trace) = self.trace_paths(&directory, &request, from?).await else {
            return Err(error);
        };
        if has_port && trace.report.fault.is_none() {
            let from = &request.from;
            trace.report.verdict =
                format!("`{from}` could not attempt a connection: {}", error.message);
            (trace.status, trace.report.passes) = (TraceStatus::Unknown, None);
        }
        Ok(trace)
    }

    /// Lists the cluster's containers for a trace.
    ///
    /// If this node already knows the containers that the trace needs, it waits at most
    /// `DIRECTORY_TIMEOUT` for other nodes, and then uses only its own data.
    async fn directory_for(&self, request: &TraceRequest, has_port: bool) -> Answer<Directory> {
        let local = self.core.read(Directory::local).await?;
        let knows = |text| !matching(local.containers.iter(), text).is_empty();
        if !knows(&request.from) || !(has_port || knows(&request.to)) {
            return self.listings.directory(None, None).await;
        }
        tokio::time::timeout(DIRECTORY_TIMEOUT, self.listings.directory(None, None))
            .await
            .unwrap_or(Ok(local))
    }

    /// Traces the path to the destination. If several containers have the destination's name,
    /// traces the path to each of them.
    async fn trace_paths(
        &self,
        directory: &Directory,
        request: &TraceRequest,
        from: Resolved,
    ) -> Answer<Trace> {
        let sources = match &from {
            Resolved::Containers(all) => all.clone(),
            Resolved::Outside(_) => Vec::new(),
        };
        let mut directory = directory.clone();
        let rule = directory.restrict_for(&ends::dns_name(&request.to), &sources);
        let directory = &directory;
        let name = async {
            let mut check = self.check_name(directory, &sources, &request.to).await;
            if let NameCheck::Done(hop, _) = &mut check {
                name::add_rule(hop, rule.as_deref());
            }
            check
        };
        let services = targets::services(directory, &sources, &request.to);
        if let Some(service) = services.first().filter(|_| !sources.is_empty()) {
            let backends: Vec<_> = targets::backends(service).collect();
            if let Some(check) = unserved(std::slice::from_ref(*service))
                && backends.is_empty()
            {
                let (name, network) = (&service.name, &*service.network);
                let (error, hint) = match self.find_stopped(name, &[network]).await {
                    Some(it) => (format!("{}, because {}", check.detail, it.describe()), it.hint()),
                    None => (check.detail, start_hint(name)),
                };
                return Err(AgentError::not_found(error).with_hint(hint));
            }
            if backends.len() > 1 || request.to.parse::<IpAddr>().is_ok() {
                return self.trace_each(request, &sources, &backends, name).await;
            }
        }
        let to = self.find_end(directory, &request.to).await?;
        if let Resolved::Containers(all) = &to {
            let shares = |one: &&ContainerView| {
                sources.iter().any(|source| source.network_id == one.network_id)
            };
            let network = all.iter().find(shares).map(|one| one.network_id);
            let named = all.iter().filter(|one| Some(one.network_id) == network);
            let named: Vec<_> = named.map(|one| (one, BackendState::Healthy)).collect();
            if named.len() > 1 {
                return self.trace_each(request, &sources, &named, name).await;
            }
        }
        match pair(request, from, to)? {
            Paired::Connected(pair) => Ok(self.trace_one(&pair, name).await),
            Paired::Isolated(report) => Ok((*report).into()),
        }
    }

    async fn trace_one(&self, pair: &Pair, name: impl Future<Output = NameCheck>) -> Trace {
        let (results, name) = tokio::join!(self.observe(pair, false), name);
        let mut report = pair.report(results, name.hop());
        if has_only_timeouts(&report) && report.passes != Some(true) {
            report = pair.report(self.observe(pair, true).await, name.hop());
        }
        let mut trace = Trace::from(report);
        if !name.is_usable() {
            trace.status = TraceStatus::Failed;
        }
        trace
    }

    /// Traces the path to each container in `backends`. Each container is paired with its state.
    async fn trace_each(
        &self,
        request: &TraceRequest,
        sources: &[ContainerView],
        backends: &[(&ContainerView, BackendState)],
        name: impl Future<Output = NameCheck>,
    ) -> Answer<Trace> {
        let shares =
            |own: &&ContainerView| backends.iter().any(|(one, _)| one.network_id == own.network_id);
        let from = single(&request.from, sources.iter().filter(shares))?;
        let others = backends.iter().filter(|(one, _)| one.endpoint != from.endpoint);
        let trace = async |&(backend, state): &(&ContainerView, BackendState)| {
            let ends = (End::Container(from.clone()), End::Container(backend.clone()));
            let pair = Pair::new(ends.0, ends.1, &BTreeSet::new());
            let mut tested = Tested::by_ping(self.trace_path(&pair).await)?;
            tested.apply_backend_state(state);
            Some(tested)
        };
        let (tested, name) = tokio::join!(join_all(others.take(TARGETS_MAX).map(trace)), name);
        let parts = Parts {
            from: end(&from, &[]),
            destination: Destination { host: request.to.clone(), port: None },
            is_name_usable: name.is_usable(),
            name: name.hop().cloned(),
            tested: tested.into_iter().flatten().collect(),
            skipped: backends.len().saturating_sub(TARGETS_MAX),
        };
        Ok(parts.summarise())
    }

    /// Asks the source's node to resolve `text`, if `text` is the name of a container or a service.
    async fn check_name(
        &self,
        directory: &Directory,
        sources: &[ContainerView],
        text: &str,
    ) -> NameCheck {
        let expected = targets::expected(directory, sources, text);
        let is_name = text.parse::<IpAddr>().is_err() && !expected.addresses.is_empty();
        let knows_name = |one: &&ContainerView| {
            !targets::expected(directory, std::slice::from_ref(one), text).addresses.is_empty()
        };
        let Some(source) = sources.iter().find(knows_name).filter(|_| is_name) else {
            return NameCheck::Skipped;
        };
        let call = Call::Resolve(source.endpoint, expected.clone());
        match self.peers.call::<Option<Resolution>>(source.node, RESOLVE_TIMEOUTS, call).await {
            Ok(Some(found)) => NameCheck::Done(
                name::judge(&source.host, &expected, &found),
                name::is_usable(&expected, &found),
            ),

            Ok(None) | Err(_) => NameCheck::Skipped,
        }
    }

    /// Traces one path, without a second attempt.
    async fn trace_path(&self, pair: &Pair) -> PathReport {
        pair.report(self.observe(pair, false).await, None)
    }

    /// Asks the source's host and the destination's host to inspect their parts of the path.
    async fn observe(&self, pair: &Pair, again: bool) -> (HostResult, HostResult) {
        let part = async |own: &End, other: &End, to: &[IpAddr]| {
            let End::Container(own) = own else { return HostResult::External };
            let far = match other {
                End::Container(other) => {
                    Some(FarEnd { endpoint: other.endpoint, node: other.node })
                }
                End::Outside(_) => None,
            };
            let (endpoint, to) = (own.endpoint, to.to_vec());
            self.query_host(own.node, PathRequest { endpoint, far, to, name: None, again }).await
        };
        tokio::join!(
            part(&pair.from, &pair.to, &pair.to_addresses),
            part(&pair.to, &pair.from, &pair.from_addresses)
        )
    }

    /// Requests the observations of one host, which may be the local one.
    async fn query_host(&self, host: NodeId, request: PathRequest) -> HostResult {
        let known = self.core.read(move |state| {
            let member = state.member(host);
            let is_alive = member.is_some_and(|member| member.state == MemberState::Alive);
            (state.id(), member.map(|one| one.addr), is_alive)
        });
        let Ok((own, Some(address), is_alive)) = known.await else {
            return HostResult::NoResponse;
        };
        if host == own {
            let side = self.side(request).await;
            return side
                .map_or_else(|error| HostResult::Failed(error.message), HostResult::Observed);
        }
        let message =
            |request_id| PeerMessage::PathRequest { request_id, request: request.clone() };
        let response =
            self.peers.request(host, if is_alive { TIMEOUTS } else { TIMEOUTS_FAILED }, message);
        // Also probe the peer's tunnel port. The request uses the gossip port, so if the peer
        // answers the probe but not the request, the gossip port is blocked.
        let probed = async {
            let peer = Peer { asker: own, address: address.ip() };
            self.prober.tunnels.ask(peer, PROBE_SIZE).await.is_ok()
        };
        match tokio::join!(response, probed) {
            (Ok(side), _) => HostResult::Observed(side),
            (Err(RequestError::Failed(reason)), _) => HostResult::Failed(reason),
            (Err(RequestError::Silent), true) => HostResult::GossipBlocked(address.port()),

            (Err(RequestError::Silent), false) => HostResult::NoResponse,
        }
    }
}

/// Whether the trace failed and its report shows that the agent of a host on the path did not
/// respond.
fn lacks_a_host(trace: &Trace) -> bool {
    let is_silent = |hop: &TraceFinding| hop.hop == HopKind::Agent && hop.is_fault();
    trace.status == TraceStatus::Failed && trace.report.hops.iter().any(is_silent)
}

/// Reduces `all` to the endpoints of one container, with the one to trace from first. Returns a
/// sentence that names the container, if others were equally suitable.
///
/// A suitable container shares a network with the destination `to`. Among those, this prefers one
/// that is not the destination, that is reachable, and that runs on the node `own`.
fn select(
    directory: &Directory,
    own: NodeId,
    all: &mut Vec<ContainerView>,
    to: &str,
) -> Option<String> {
    let destinations = matching(directory.containers.iter(), to);
    let is_near = |one: &ContainerView| {
        destinations.iter().any(|other| other.network_id == one.network_id)
            || !targets::services(directory, std::slice::from_ref(one), to).is_empty()
    };
    let unreachable = directory.containers.iter().filter(|one| !one.reachable);
    let unreachable: Vec<_> = unreachable.map(|one| one.endpoint).collect();
    all.sort_by_cached_key(|one| {
        let is_destination = destinations.iter().any(|other| other.endpoint == one.endpoint);
        (!is_near(one), is_destination, unreachable.contains(&one.endpoint), one.node != own)
    });
    let chosen = all.first()?.clone();
    let is_chosen = |one: &ContainerView| {
        let is_namesake = (one.node, &one.name) == (chosen.node, &chosen.name);
        one.endpoint == chosen.endpoint || is_namesake && one.network_id != chosen.network_id
    };
    let has_others = all.iter().any(|one| !is_chosen(one) && is_near(one) == is_near(&chosen));
    all.retain(is_chosen);
    let address = chosen.addresses.first().filter(|_| has_others)?;
    Some(format!(
        "Several containers match the source; only {address} on `{}` was tested",
        chosen.host
    ))
}
