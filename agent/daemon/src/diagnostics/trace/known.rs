//! Collects what the agents know about a failed connection's address, backends and hosts.
//! [`weft_agent_diagnostics::trace::known`] describes it.

use std::net::{IpAddr, SocketAddr};

use serde::de::DeserializeOwned;
use weft_agent_client::views::{
    ContainerView, ExpectedService, Finding, HopKind, Outcome, TraceCode, TraceFinding,
};
use weft_agent_diagnostics::peer_messages::{Call, HostTraffic};
use weft_agent_diagnostics::trace::known::{self, StoppedContainer, UnusedAddress};
use weft_agent_diagnostics::trace::summary::Tested;
use weft_api::NetworkId;
use weft_api::ranking::BackendState;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::routing::container_bridges::container_bridge_of;
use weft_datapath::routing::host_paths::gateway_bridge_addresses;
use weft_names::Project;
use weft_node::peers::Transport;

use super::connection::Round;
use super::ends::{dns_name, gateway_of, unused_in};
use super::targets::{Host, Server};
use super::{Tracer, walk};
use crate::control::Answer;
use crate::peer_calls::Timeouts;
use crate::runtime::type_erasure::join_all;

/// A node that does not respond delays a failed trace by the first timeout.
const TIMEOUTS: Timeouts = Timeouts::from_millis(600, 3000);
/// The maximum number of different failures that one trace explains.
const FAILURES_MAX: usize = 4;
/// The failures that the client's own host can cause.
const EGRESS_FAILURES: [TraceCode; 3] =
    [TraceCode::RequestLost, TraceCode::ReplyLost, TraceCode::ForwardingDropped];

impl Tracer {
    /// Replaces the findings of failed connections with their causes, where the agents know them.
    pub(super) async fn explain_failures(
        &self,
        round: &Round<'_>,
        hosts: &[Host],
        tested: &mut [Tested],
    ) {
        let is_same = |one: &Tested, other: &Tested| {
            (&one.end, one.finding.code, &one.finding.host)
                == (&other.end, other.finding.code, &other.finding.host)
        };
        let mut failures: Vec<Tested> = Vec::new();
        for one in tested.iter().filter(|one| has_failed(one)) {
            if failures.len() < FAILURES_MAX && !failures.iter().any(|it| is_same(it, one)) {
                failures.push(one.clone());
            }
        }
        let causes = Vec::from_iter(failures.iter().map(|one| self.cause_of(round, hosts, one)));
        for (failure, cause) in failures.iter().zip(join_all(causes).await) {
            let Some(cause) = cause else { continue };
            for one in tested.iter_mut().filter(|one| is_same(one, failure)) {
                one.finding = cause.clone();
                if one.outcome.passes() {
                    one.outcome = Outcome::Dropped;
                }
            }
        }
    }

    async fn cause_of(
        &self,
        round: &Round<'_>,
        hosts: &[Host],
        failure: &Tested,
    ) -> Option<TraceFinding> {
        let (code, address) = (failure.finding.code, *failure.end.addresses.first()?);
        if code == TraceCode::NoHealthyBackend {
            return self.explain_service(&failure.finding).await;
        }
        let backends = round.entrances.iter().flat_map(|one| &one.backends).map(|it| it.target());
        let mut targets = round.targets.iter().copied().chain(backends);
        let server = targets.find(|one| one.address == address)?.server;
        let is_open = is_unexplained(code);
        let (own, port) = (round.client.host(), round.port);
        let egress = async || {
            let is_here = failure.finding.host == own && !round.client.endpoints.is_empty();
            if !is_here || !EGRESS_FAILURES.contains(&code) {
                return None;
            }
            let from = Vec::from_iter(walk::addresses(round.namespace).await);
            let (to, protocol) = (SocketAddr::new(address, port.number), port.protocol);
            self.closed_path(round.host, HostTraffic::Egress { from, to, protocol }).await
        };
        match server {
            Server::Service(_) => None,
            Server::Container { container, .. } if code == TraceCode::ListenerStalled => {
                self.explain_pause(container, &failure.finding).await
            }
            Server::Container { container, .. } if is_open => {
                let is_encrypted = round.client.encrypted.contains(&container.network_id);
                let transport = if is_encrypted { Transport::WireGuard } else { Transport::Vxlan };
                let node = container.node;
                let state = self.core.read(move |it| it.peers().state(node, Some(transport)));
                let state = state.await.ok().filter(|_| node != round.client.node)?;
                // Many UDP servers ignore the probe, so their silence needs no explanation.
                let is_loss = code != TraceCode::DatagramUnanswered;
                known::host_fault(own, &container.host, state, is_loss)
            }
            Server::Container { .. } => None,
            Server::Host(host) => {
                if let Some(cause) = egress().await {
                    return Some(cause);
                }
                if code == TraceCode::RequestNotForwarded {
                    let entrance = round.entrances.iter().find(|it| it.address == address);
                    let (to, protocol) = (SocketAddr::new(address, port.number), port.protocol);
                    let network = entrance.map(|it| it.network);
                    let traffic = HostTraffic::Published { to, protocol, network };
                    return self.closed_path(host, traffic).await;
                }
                let (node, transport) = (host.id, Some(Transport::Vxlan));
                let state = self.core.read(move |it| it.peers().state(node, transport));
                let state = state.await.ok().filter(|_| is_open && node != round.client.node)?;
                known::host_fault(own, &host.name, state, false)
            }
            Server::Outside => {
                if let Some(unused) = self.explain_address(address).await {
                    return Some(unused.finding(own));
                }
                let network = self.core.read(move |state| gateway_of(state, address)).await;
                if let Ok(Some(network)) = network
                    && !round.client.endpoints.is_empty()
                {
                    return Some(known::on_gateway(own, address, &network));
                }
                // Docker's own rules block the connections between containers on one bridge.
                let local = if EGRESS_FAILURES.contains(&code) { &hosts[..1] } else { &[] };
                let local = if round.client.endpoints.is_empty() { &[] } else { local };
                // A host reaches the containers on its own bridge.
                let hosts = &hosts[usize::from(round.client.endpoints.is_empty())..];
                let is_bridged = code == TraceCode::AddressOnContainerBridge;
                let hosts = if is_open || is_bridged { hosts } else { local };
                let owners = self.ask::<Option<String>>(hosts, Call::BridgeOwner(address)).await;
                let owners = owners.into_iter().filter_map(|(host, name)| Some((name?, host)));
                if let Some(cause) = known::on_gateway_bridge(own, address, &Vec::from_iter(owners))
                {
                    return Some(cause);
                }
                match explain_bridge((own, round.namespace), address, code).await {
                    Some(cause) => Some(cause),
                    None => egress().await,
                }
            }
        }
    }

    /// Returns the responses that arrive in time, each with the name of its node.
    async fn ask<T: DeserializeOwned + Send>(
        &self,
        hosts: &[Host],
        call: Call,
    ) -> Vec<(String, T)> {
        let ask = |host: &Host| {
            let (id, name, call) = (host.id, host.name.clone(), call.clone());
            async move { Some((name, self.peers.call(id, TIMEOUTS, call).await.ok()?)) }
        };
        join_all(Vec::from_iter(hosts.iter().map(ask))).await.into_iter().flatten().collect()
    }

    /// Returns the first rule or setting that stops `traffic` on a host.
    pub(super) async fn closed_path(
        &self,
        host: &Host,
        traffic: HostTraffic,
    ) -> Option<TraceFinding> {
        let found = self.peers.call::<Vec<Finding>>(host.id, TIMEOUTS, Call::Obstacles(traffic));
        Some(known::closed_path(&host.name, found.await.ok()?.first()?))
    }

    /// Adds the reasons to the finding of a service without a healthy backend.
    pub(super) async fn explain_service(&self, unserved: &TraceFinding) -> Option<TraceFinding> {
        let is_unserved = unserved.code == TraceCode::NoHealthyBackend;
        let subject = is_unserved.then_some(&unserved.subject)?;
        let (name, network) = (subject.name.as_deref()?, subject.network.as_deref()?);
        let directory = self.listings.directory(Some(network.to_owned()), None).await.ok()?;
        let view = directory.services.iter().find(|it| it.name.eq_ignore_ascii_case(name));
        match view.and_then(|view| known::with_backends(unserved, view)) {
            Some(explained) => Some(explained),
            None => Some(self.find_stopped(name, &[network]).await?.explain(&unserved.detail)),
        }
    }

    /// Adds the cause to the finding of a stalled listener, if its container is paused.
    async fn explain_pause(
        &self,
        container: &ContainerView,
        stalled: &TraceFinding,
    ) -> Option<TraceFinding> {
        let (network, endpoint) = (container.network_id, container.endpoint);
        let state = self.core.read(move |state| {
            state.catalog().container(network, endpoint).map(|known| known.state())
        });
        let state = state.await.ok()?.filter(|state| *state == BackendState::Paused)?;
        Some(TraceFinding {
            detail: format!("{}; the container is paused", stalled.detail),
            hint: known::backend_hint((&container.name, &container.host), state, None),
            ..stalled.clone()
        })
    }

    /// Describes an address if it is in a network, and certainly no container or service has it.
    async fn explain_address(&self, address: IpAddr) -> Option<UnusedAddress> {
        let network = self.core.read(move |state| unused_in(state, address)).await.ok()??;
        let all = self.listings.directory(Some(network.1.clone()), None).await.ok()?;
        let is_used = all.containers.iter().any(|it| it.addresses.contains(&address))
            || all.services.iter().any(|it| it.addresses.contains(&address));
        if is_used || !all.unknown.is_empty() {
            return None;
        }
        Some(self.unused_address(network, address).await)
    }

    /// Looks up the former owner of an address that no container has.
    pub(super) async fn unused_address(
        &self,
        (id, network): (NetworkId, String),
        address: IpAddr,
    ) -> UnusedAddress {
        let former = self.outcomes.former_owner(id, address).map(|it| (it.name, it.moved_to));
        let (former_owner, moved_to) = former.unzip();
        let moved_to = moved_to.flatten();
        let stopped = match former_owner.as_ref().filter(|_| moved_to.is_none()) {
            Some(name) => self.find_stopped(name, &[&network]).await,
            None => None,
        };
        UnusedAddress { address, network, former_owner, moved_to, stopped }
    }

    /// Searches all nodes for a stopped container with a DNS name, in one of `networks` unless that
    /// list is empty.
    pub(super) async fn find_stopped(
        &self,
        name: &str,
        networks: &[&str],
    ) -> Option<StoppedContainer> {
        self.find_stopped_for(name, networks, None).await
    }

    /// Like [`Self::find_stopped`], but prefers the containers of the client's project.
    pub(super) async fn find_stopped_for(
        &self,
        name: &str,
        networks: &[&str],
        project: Option<&Project>,
    ) -> Option<StoppedContainer> {
        let hosts = self.trace_hosts().await.ok()?;
        let all = self.ask::<Vec<ExpectedService>>(&hosts, Call::StoppedServices).await;
        let all = all.into_iter().flat_map(|(_, stopped)| stopped);
        let all = all.filter(|one| networks.is_empty() || networks.contains(&&*one.network));
        let (own, others): (Vec<_>, Vec<_>) =
            all.partition(|one| one.project.as_deref() == project.map(Project::as_str));
        let name = dns_name(name);
        own.into_iter().chain(others).find_map(|one| StoppedContainer::named(one, &name))
    }

    /// Names the local container that has an address on Docker's gateway bridge.
    pub(crate) async fn bridge_owner(&self, ip: IpAddr) -> Answer<Option<String>> {
        let own = gateway_bridge_addresses().await.unwrap_or_default();
        if !own.iter().any(|subnet| subnet.contains(ip)) {
            return Ok(None);
        }
        let dockers = self.core.read_endpoints(|all| {
            Vec::from_iter(all.all().filter(|one| one.engine.is_some()).cloned())
        });
        for endpoint in dockers.await? {
            let Ok(namespace) = walk::open(&endpoint) else { continue };
            if walk::addresses(&namespace).await.contains(&ip) {
                return Ok(Some(endpoint.called()));
            }
        }
        Ok(None)
    }
}

/// Returns the cause of the failure `code`, if this host routes `to` into a container bridge.
pub(super) async fn explain_bridge(
    (host, client): (&str, &Namespace),
    to: IpAddr,
    code: TraceCode,
) -> Option<TraceFinding> {
    use TraceCode::{ConnectionError, ConnectionTimedOut, DestinationSilent};
    use TraceCode::{ForwardingDropped, NeighbourUnresolved, RequestLost};
    let effects =
        [ConnectionError, ConnectionTimedOut, DestinationSilent, ForwardingDropped, RequestLost];
    if code != NeighbourUnresolved && !effects.contains(&code) {
        return None;
    }
    let (bridge, subnet) = container_bridge_of(to).await.ok()??;
    // A client on the bridge reaches its containers, so the bridge explains only an absent one.
    let is_attached = walk::addresses(client).await.iter().any(|own| subnet.contains(*own));
    (is_attached == (code == NeighbourUnresolved))
        .then(|| known::on_container_bridge(host, to, &bridge, &subnet.to_string()))
}

/// Whether the client got no reply, for a reason other than a policy.
fn has_failed(tested: &Tested) -> bool {
    let has_failed = !tested.outcome.passes() || tested.outcome == Outcome::NoReply;
    has_failed && tested.finding.hop != HopKind::Policy
}

/// Whether a finding shows only that the destination is silent or unreachable.
const fn is_unexplained(code: TraceCode) -> bool {
    use TraceCode::{DatagramUnanswered, NeighbourUnresolved};
    code.has_unknown_cause() || matches!(code, DatagramUnanswered | NeighbourUnresolved)
}
