//! `weft trace`: finds the source, and selects the kind of trace.
//!
//! If the destination has a port, the source's node makes real [connections](connection). Without a
//! port, the hosts of both ends inspect the [path] and send pings.
//! [`weft_agent_diagnostics::trace`] evaluates the observations.

mod access;
mod agent_state;
mod backends;
mod client;
mod connection;
mod container;
mod dns;
mod ends;
mod gateway_bridge;
mod host_path;
mod ipsec;
pub(super) mod offline;
mod outside;
mod path;
mod policy;
mod probe_flows;
mod published;
mod record;
pub(crate) mod sidecar;
mod source;
mod targets;
mod walk;
mod watches;

use std::sync::Arc;
use std::time::Duration;

use weft_agent_client::views::{Destination, Port, Protocol, Trace, TraceStatus};
use weft_agent_diagnostics::peer_messages::Call;
use weft_api::control::{ControlError, HopState, TraceHop, TraceReport, TraceRequest};

use self::ends::{Resolved, matching, single};
use super::directory::Directory;
use super::doctor::HostPaths;
use super::{Listings, Prober};
use crate::cluster::Cluster;
use crate::control::{Answer, ErrorKind};
use crate::core::CoreHandle;
use crate::diagnostics::tunnels::find_member;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::endpoints::Endpoints;
use crate::endpoints::dns_state::DnsState;
use crate::engine::EngineApi;
use crate::host::{Uplink, WireGuard};
use crate::peer_calls::{PeerCalls, Timeouts};
use crate::policies::Surveys;
use crate::policies::enforcer::Enforcer;
use crate::runtime::settings::Settings;

/// How long a trace waits for peers to list the containers of other networks, if this node already
/// knows the source container.
const DIRECTORY_TIMEOUT: Duration = Duration::from_millis(400);
const CONNECT_TIMEOUTS: Timeouts = Timeouts::from_millis(1500, 15_000);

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
            let own = self.core.with_node(|node, _| node.id()).await?;
            choice = source::select(&directory, own, all, &request.to);
        }
        let mut trace = self.trace_from(directory, request, from, destination).await?;
        trace.report.verdict.extend(choice.map(|choice| format!(". {choice}")));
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
            let health_port = services.iter().find_map(|one| one.service.port);
            let has_backends = services.iter().any(|one| targets::backends(one).next().is_some());
            let port = health_port.filter(|_| has_backends);
            destination.port = port.map(|number| Port { number, protocol: Protocol::Tcp });
        }
        let Some(port) = destination.port else {
            if from.is_err() && find_member(&self.cluster, &request.from).await.is_ok() {
                let error = format!("a trace from node `{}` needs a port", request.from);
                return Err(
                    ControlError::invalid(error).with_hint("add `:PORT` to the destination")
                );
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
            Err(error) if endpoint.is_some() && error.kind != ErrorKind::InvalidParameter => error,
            Ok(trace) if lacks_a_host(&trace) => {
                // The source's node got no response from an agent on the path. Trace the path from
                // this node instead: this node may reach both the source's and the destination's
                // host, even if those hosts cannot reach each other.
                let is_source = self.core.with_node(move |own, _| own.id() == node).await?;
                let path = match from.ok().filter(|_| !is_source) {
                    Some(from) => self.trace_paths(&directory, &request, from).await.ok(),
                    None => None,
                };
                let is_better = |path: &Trace| path.report.fault.is_some() && !lacks_a_host(path);
                return Ok(match path.filter(is_better) {
                    Some(path) => Trace {
                        report: TraceReport { passes: Some(false), ..path.report },
                        ..trace
                    },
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
                format!("`{from}` could not attempt a connection: {}", error.error);
            (trace.status, trace.report.passes) = (TraceStatus::Unknown, None);
        }
        Ok(trace)
    }

    /// Lists the cluster's containers for a trace.
    ///
    /// If this node already knows the containers that the trace needs, it waits at most
    /// `DIRECTORY_TIMEOUT` for other nodes, and then uses only its own data.
    async fn directory_for(&self, request: &TraceRequest, has_port: bool) -> Answer<Directory> {
        let local = self.core.with_node(|node, _| Directory::local(node)).await?;
        let knows =
            |text| !matching(local.containers.iter().map(|one| &one.container), text).is_empty();
        if !knows(&request.from) || !(has_port || knows(&request.to)) {
            return self.listings.directory(None).await;
        }
        tokio::time::timeout(DIRECTORY_TIMEOUT, self.listings.directory(None))
            .await
            .unwrap_or(Ok(local))
    }
}

/// Whether the trace failed and its report shows that the agent of a host on the path did not
/// respond.
fn lacks_a_host(trace: &Trace) -> bool {
    let is_silent = |hop: &TraceHop| hop.hop == "agent" && hop.state == HopState::Fault;
    trace.status == TraceStatus::Failed && trace.report.hops.iter().any(is_silent)
}
