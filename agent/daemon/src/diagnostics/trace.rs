//! `weft trace`: finds the source, and selects the kind of trace.
//!
//! If the destination has a port, the source's node makes real [connections](connection). Without a
//! port, the hosts of both ends inspect the [path] and send pings.
//! [`weft_agent_diagnostics::trace`] evaluates the observations.

mod access;
mod agent_state;
mod backends;
mod connection;
mod container;
mod dns;
mod ends;
pub(super) mod offline;
mod path;
mod policy;
mod targets;
mod walk;
pub(super) mod watches;

use std::net::IpAddr;
use std::time::Duration;

use weft_agent_client::views::{Destination, Port, Protocol, Trace, TraceStatus};
use weft_agent_diagnostics::peer_messages::Call;
use weft_api::control::{ControlError, HopState, TraceHop, TraceReport, TraceRequest};
use weft_api::{EndpointId, NodeId};

use self::ends::{Resolved, matching, single};
use super::Diagnostics;
use super::directory::Directory;
use super::peer_client::Timeouts;
use crate::control::{Answer, ErrorKind};

/// How long a trace waits for peers to list the containers of other networks, if this node already
/// knows the source container.
const DIRECTORY_TIMEOUT: Duration = Duration::from_millis(400);
const CONNECT_TIMEOUTS: Timeouts = Timeouts::from_millis(1500, 15_000);

impl Diagnostics {
    /// Runs a trace, and returns only the `TraceReport` that the released API defines.
    pub(crate) async fn trace(&self, request: TraceRequest) -> Answer<TraceReport> {
        self.trace_any(request).await.map(|trace| trace.report)
    }

    /// Traces a connection, or a packet's path.
    pub(super) async fn trace_any(&self, request: TraceRequest) -> Answer<Trace> {
        let mut destination = Destination::parse(&request.to)?;
        let request = TraceRequest { to: destination.host.clone(), ..request };
        let has_port = destination.port.is_some();
        let directory = self.directory_for(&request, has_port).await?;
        let from = self.find_end(&directory, &request.from).await;
        if let (None, Ok(Resolved::Containers(from))) = (destination.port, &from) {
            let services = targets::services(&directory, from, &request.to);
            let health_port = services.iter().find_map(|one| one.service.port);
            let has_backends = services.iter().any(|one| targets::backends(one).next().is_some());
            let port = health_port.filter(|_| has_backends);
            destination.port = port.map(|number| Port { number, protocol: Protocol::Tcp });
        }
        if destination.port.is_none() {
            let trace = self.trace_paths(&directory, &request, from?).await?;
            return Ok(self.explain_lost_pings(trace).await);
        }
        let (node, endpoint) = self.find_source(&directory, &request, &from).await?;
        let call = Call::Connect(endpoint, destination);
        let error = match self.call(node, CONNECT_TIMEOUTS, call).await {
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
            return self.directory(None).await;
        }
        tokio::time::timeout(DIRECTORY_TIMEOUT, self.directory(None)).await.unwrap_or(Ok(local))
    }

    /// Returns the source's node, which makes the connections, and the source's endpoint. The
    /// endpoint is `None` if the source is the host itself.
    async fn find_source(
        &self,
        directory: &Directory,
        request: &TraceRequest,
        found: &Answer<Resolved>,
    ) -> Answer<(NodeId, Option<EndpointId>)> {
        let TraceRequest { from: text, to } = request;
        match found {
            Ok(Resolved::Containers(all)) => {
                // Containers in different networks may have the same name. Prefer a source that
                // shares a network with the destination.
                let mut near = all.clone();
                near.retain(|one| {
                    let own = std::slice::from_ref(one);
                    !targets::services(directory, own, to).is_empty()
                        || !matching(targets::neighbours(directory, own), to).is_empty()
                });
                let source = single(text, if near.is_empty() { all } else { &near })?;
                Ok((source.node, Some(source.endpoint)))
            }
            Ok(Resolved::Outside(ip)) => self.member_at(*ip).await.map(|id| (id, None)),
            Err(error) => {
                self.find_member(text).await.map(|one| (one.id, None)).map_err(|_| error.clone())
            }
        }
    }

    async fn member_at(&self, ip: IpAddr) -> Answer<NodeId> {
        let hosts = self.core.with_node(|node, _| targets::hosts(node)).await?;
        hosts.into_iter().find(|host| host.address == ip).map(|host| host.id).ok_or_else(|| {
            ControlError::invalid(format!("cannot connect from {ip}: it is outside the cluster"))
                .with_hint("the source must be a container or a node")
        })
    }
}

/// Whether the trace failed and its report shows that the agent of a host on the path did not
/// respond.
fn lacks_a_host(trace: &Trace) -> bool {
    let is_silent = |hop: &TraceHop| hop.hop == "agent" && hop.state == HopState::Fault;
    trace.status == TraceStatus::Failed && trace.report.hops.iter().any(is_silent)
}
