//! The parts of a path trace from a local container ([`walk`]) that need a running
//! agent: the desired kernel state, the replicated tables and tunnel probes.
//!
//! The path from a host to a container is inspected too. Both hosts probe the tunnel with full-size
//! packets. Pings would not work here: a policy may deny them, and a host that only forwards a
//! published port cannot send into the network.

use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use weft_agent_client::views::{
    Finding, HopKind, Port, Protocol, SubjectKind, TraceCode, TraceFinding,
};
use weft_agent_diagnostics::doctor::membership::lost_address;
use weft_agent_diagnostics::doctor::paths;
use weft_agent_diagnostics::doctor::tunnels::{Outcome, PeerProbe, congestion, lossy};
use weft_agent_diagnostics::peer_messages::{
    Call, FarEnd, HostPathRequest, PathRequest, WatchRequest,
};
use weft_agent_diagnostics::probe::capture::Flows;
use weft_agent_diagnostics::probe::observer::Role;
use weft_api::control::AgentError;

use weft_agent_client::views::ContainerView;
use weft_agent_diagnostics::trace::known::agent_hint;
use weft_agent_diagnostics::trace::side::{
    ContainerState, Elsewhere, HostObservation, Kernel, PeerLocation, Underlay, judge,
};
use weft_agent_diagnostics::trace::{Hops, HostPath, SideReport};
use weft_agent_prober::tunnels::{Path, Peer, ends};
use weft_api::control::HopState;
use weft_api::driver::DriverError;
use weft_api::{Definition, Mac, NodeId};
use weft_collections::SortedMap;
use weft_networkdb::Entry;
use weft_node::State;
use weft_node::endpoints::{EgressProvider, Endpoint};
use weft_planner::{PeerRecord, names};

use super::Tracer;
use super::walk::{self, Destination, EchoIds, HostContext, QUICK, SLOW, Walk, device};
use crate::control::Answer;
use crate::core::CoreHandle;
use crate::core::containers::containers;
use crate::core::queries::Entries;
use crate::diagnostics::tunnels::Prober;
use crate::peer_calls::Timeouts;

const TIMEOUTS: Timeouts = Timeouts::from_millis(1500, 8000);

/// The counters of packets that an IPsec policy discarded, each with its cause.
const COUNTERS: [(&str, &str); 4] = [
    ("XfrmOutPolBlock", "blocks outgoing packets"),
    ("XfrmOutNoStates", "captures outgoing packets, and has no security association"),
    ("XfrmInPolBlock", "blocks incoming packets"),
    ("XfrmInTmplMismatch", "discards unencrypted incoming packets"),
];

const FIREWALL_HINT: &str = "\
    check the `forward` chains in `nft list ruleset`, such as `DOCKER-USER`, and accept packets \
    from and to `docker_gwbridge`";
const IPV6_HINT: &str = "\
    this network's egress uses `docker_gwbridge`, which has no IPv6 by default; for IPv6 egress, \
    create the network with `-o gateway=weft`";

/// Timeout for probing a tunnel.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the WireGuard handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a trace waits for an endpoint's table entry, whose absence may be the fault.
const PROPAGATION_TIMEOUT: Duration = Duration::from_millis(400);

/// This node's information about the source and the destination of a trace.
struct Plan {
    walk: Walk,
    far: Location,
}

/// The location of the traced path's other end, relative to the local container.
enum Location {
    Here(Option<Mac>),
    Elsewhere(RemoteEndpoint),
    Outside,
}

pub(super) struct RemoteEndpoint {
    node: NodeId,
    host: String,
    peer: Peer,
    record: Option<PeerRecord>,
    port: Option<u16>,
}

/// Replaces the result of the tunnel probes, which is a matter of chance if flows are lost.
fn note_loss(hops: &mut [TraceFinding], loss: Option<Finding>) {
    let Some(loss) = loss else { return };
    if let Some(hop) = hops.iter_mut().find(|hop| hop.hop == HopKind::Underlay) {
        let detail = format!("{}: {}", loss.check, loss.detail);
        (hop.code, hop.state) = (TraceCode::TunnelFlowLoss, HopState::Fault);
        (hop.detail, hop.hint) = (detail, loss.hint);
    }
}

impl Plan {
    async fn of(core: &CoreHandle, question: PathRequest) -> Answer<Self> {
        let state = &*core.state().await?;
        let endpoint = state.endpoints().get(question.endpoint).cloned();
        let endpoint =
            endpoint.ok_or_else(|| AgentError::not_found("the endpoint no longer exists"))?;
        let definition = state.definition(endpoint.network).cloned();
        let definition = definition.ok_or_else(|| AgentError::not_found("no such network"))?;
        if !Definition::is_built_in(&definition.driver) {
            let error = format!("network `{}` uses a third-party driver", definition.name);
            return Err(AgentError::invalid(error));
        }
        let records = core.peer_records(definition.id, Entries::OfDriver).await?;
        let far = match question.far {
            None => Location::Outside,
            Some(far) => match state.endpoints().get(far.endpoint) {
                Some(far) => Location::Here(far.mac),
                None => Location::Elsewhere(RemoteEndpoint::of(state, &records, far)?),
            },
        };
        let host = state.member_name(state.id());
        let destination = match &far {
            Location::Here(_) => Destination::Network(None),
            Location::Elsewhere(far) => Destination::Network(Some(far.peer.address)),
            Location::Outside => Destination::Outside,
        };
        let (owners, to, ids) =
            (mac_owners(state, &definition, &records), question.to, EchoIds::random());
        Ok(Self { walk: Walk { host, endpoint, definition, to, destination, owners, ids }, far })
    }
}

/// Returns the container that has each MAC in a network.
fn mac_owners(
    state: &State,
    network: &Definition,
    records: &[(Entry, PeerRecord)],
) -> SortedMap<Mac, String> {
    let describe = |one: ContainerView| {
        (one.endpoint.to_string(), format!("`{}` on `{}`", one.name, one.host))
    };
    let mut names: SortedMap<_, _> = containers(state, network).into_iter().map(describe).collect();
    records.iter().filter_map(|(entry, it)| Some((it.mac, names.remove(&*entry.key)?))).collect()
}

impl RemoteEndpoint {
    fn of(state: &State, records: &[(Entry, PeerRecord)], far: FarEnd) -> Answer<Self> {
        let key = far.endpoint.to_string();
        let record = records.iter().find(|(entry, _)| *entry.key == key);
        let member = state.member(far.node);
        let member = member.ok_or_else(|| {
            AgentError::not_found("the host of the remote container has left the cluster")
        })?;
        Ok(Self {
            node: far.node,
            host: state.member_name(far.node),
            peer: Peer { asker: state.id(), address: member.addr.ip() },
            record: record.map(|(_, record)| record.clone()),
            port: ends::ports(state).get(&far.node).copied(),
        })
    }
}

async fn note_path(prober: &Prober, hops: &mut [TraceFinding], far: Option<&RemoteEndpoint>) {
    let Some(far) = far else { return };
    if let Some(path) = prober.mesh_path(far.node).await {
        paths::note_in_trace(hops, &far.host, &path);
    }
}

impl Tracer {
    /// Repeats an inspection after each change of a peer table, while its result lacks an entry.
    pub(super) async fn await_entries<T, F: Future<Output = Answer<T>>>(
        &self,
        inspect: impl Fn() -> F,
        is_pending: impl Fn(&T) -> bool,
    ) -> Answer<T> {
        let mut deadline = None;
        loop {
            let changed = self.overlay.peer_changes.notified();
            let is_last = deadline.is_some_and(|at| Instant::now() >= at);
            let found = inspect().await?;
            if is_last || !is_pending(&found) {
                return Ok(found);
            }
            let deadline = *deadline.get_or_insert(Instant::now() + PROPAGATION_TIMEOUT);
            drop(timeout_at(deadline, changed).await);
        }
    }

    /// Inspects the path from a local endpoint, and sends probes along it.
    pub(crate) async fn side(&self, question: PathRequest) -> Answer<SideReport> {
        let is_pending = |(plan, kernel): &(Plan, Result<Kernel, DriverError>)| {
            kernel.as_ref().is_ok_and(|kernel| is_update_pending(kernel, plan))
        };
        let (plan, kernel) = self.await_entries(|| self.plan(question.clone()), is_pending).await?;
        if let Err(error) = &kernel {
            tracing::debug!(%error, "cannot read the kernel state for a trace");
        }
        // Containers learn an encrypted path's lower MTU from ICMP, so larger packets are no fault.
        let is_encrypted = plan.walk.definition.is_encrypted();
        let path_mtu = match &plan.far {
            Location::Elsewhere(far) if is_encrypted => self.prober.path_mtu(far.node).await,
            Location::Elsewhere(_) | Location::Here(_) | Location::Outside => None,
        };
        let context = HostContext {
            run_dir: &self.settings.run_dir,
            size: self.size_of(&plan.walk.definition).min(path_mtu.unwrap_or(u32::MAX)),
            has_path_mtu: path_mtu.is_some(),
            kernel: kernel.ok(),
            pace: if question.again { SLOW } else { QUICK },
        };

        let decrypted_bytes = self.decrypted_bytes(&plan).await;
        let mut congested = None;
        let far = async {
            let before = self.prober.uplink_queue().await;
            let far = self.explore(&plan).await;
            if let PeerLocation::Elsewhere(far) = &far
                && let Underlay::Plain(settings, probe) = &far.underlay
            {
                congested =
                    congestion(settings, probe.outcome, [before, self.prober.uplink_queue().await]);
            }
            far
        };
        let watches = self.ping_watches(&plan).await?;
        let ipsec = Drops::read();
        let walk = self.watched(watches, Box::pin(plan.walk.take(context, far)));
        let remote = if let Location::Elsewhere(far) = &plan.far { Some(far) } else { None };
        let ((mut side, _), loss) =
            tokio::join!(walk, self.flow_loss(&plan.walk.definition, remote));
        note_loss(&mut side.hops, loss);
        note_path(&self.prober, &mut side.hops, remote).await;
        side.hops.extend(ipsec.explain(&side.hops));
        if matches!(plan.far, Location::Outside) {
            Box::pin(explain(self, &plan.walk, &mut side)).await?;
        }
        let own = self.settings.local_address;
        let is_lost =
            matches!(plan.far, Location::Elsewhere(_)) && self.prober.has_lost_address().await;
        let hops = Hops::on(&plan.walk.host);
        if is_lost {
            let (code, check) = (TraceCode::UplinkAddressLost, lost_address(own));
            side.hops.push(hops.make(code, HopState::Fault, check.detail, check.hint));
        } else if let Some((detail, hint)) = congested {
            side.hops.push(hops.fault(TraceCode::UplinkCongested, detail, hint));
        }
        let received_nothing =
            decrypted_bytes.is_some() && decrypted_bytes == self.decrypted_bytes(&plan).await;
        Ok(SideReport { deaf_at: received_nothing.then_some(self.wireguard.port().await?), ..side })
    }

    /// Returns the problem if the unencrypted tunnel to a host loses some of its flows.
    async fn flow_loss(
        &self,
        network: &Definition,
        far: Option<&RemoteEndpoint>,
    ) -> Option<Finding> {
        let far = far.filter(|_| !network.is_encrypted())?;
        Some(lossy(&far.host, self.prober.lost_flows(far.peer, far.port).await?))
    }

    /// Returns the watches that keep the pings out of both hosts' flow logs. They capture nothing.
    async fn ping_watches(&self, plan: &Plan) -> Answer<SortedMap<NodeId, WatchRequest>> {
        let protected = self.enforcer.networks();
        if protected.is_empty() {
            return Ok(SortedMap::new());
        }
        let mut nodes = vec![self.core.state().await?.id()];
        if let Location::Elsewhere(far) = &plan.far
            && protected.contains_key(&plan.walk.definition.id)
        {
            nodes.push(far.node);
        }
        let port = Port { number: 0, protocol: Protocol::Tcp };
        let roles = nodes.into_iter().map(|node| ((node, None), Role::Transit)).collect();
        let probes = plan.walk.probes().await;
        super::watches::requests(roles, Flows { port, source_ports: Vec::new() }, probes)
    }

    /// Returns the bytes received from the other end's host over the encrypted tunnel, if any.
    async fn decrypted_bytes(&self, plan: &Plan) -> Option<u64> {
        let Location::Elsewhere(far) = &plan.far else { return None };
        if !plan.walk.definition.is_encrypted() {
            return None;
        }
        self.wireguard.tunnels().await.get(&far.node).map(|tunnel| tunnel.received_bytes)
    }

    async fn plan(&self, question: PathRequest) -> Answer<(Plan, Result<Kernel, DriverError>)> {
        let plan = Plan::of(&self.core, question).await?;
        let kernel = self.overlay.inspect(plan.walk.endpoint.network).await;
        Ok((plan, kernel))
    }

    /// Returns the MTU of a network's containers.
    pub(super) fn size_of(&self, network: &Definition) -> u32 {
        let largest = self.uplink.largest_mtu(&network.driver);
        network.mtu.map_or(largest, |mtu| mtu.min(largest))
    }

    /// Inspects the path between this host and the other end.
    async fn explore(&self, plan: &Plan) -> PeerLocation {
        match &plan.far {
            Location::Here(mac) => PeerLocation::Here(*mac),
            Location::Elsewhere(far) => {
                let tunnel = self.tunnel_to(&plan.walk.definition, far, plan.walk.to.first());
                PeerLocation::Elsewhere(Box::new(tunnel.await))
            }
            Location::Outside => plan.walk.outside().await,
        }
    }

    /// Probes the tunnel to another host, for the subnet of `address`.
    async fn tunnel_to(
        &self,
        network: &Definition,
        far: &RemoteEndpoint,
        address: Option<&IpAddr>,
    ) -> Elsewhere {
        let underlay = if network.is_encrypted() {
            let (agreed, port) = self.wireguard.wait_for_session(far.node, HANDSHAKE_TIMEOUT).await;
            Underlay::Encrypted { agreed, port }
        } else {
            self.probe_tunnel(far, self.size_of(network)).await
        };
        let peer = far.record.as_ref().map(|record| (record.mac, Some(record.vtep)));
        let device = device(network, address, names::vxlan);
        Elsewhere { host: far.host.clone(), device, peer, underlay }
    }

    /// Probes the unencrypted tunnel with packets of `size` bytes.
    pub(super) async fn probe_tunnel(&self, far: &RemoteEndpoint, size: u32) -> Underlay {
        if let Some(why) = self.prober.receiver_error().await {
            return Underlay::Untried(format!("this host cannot receive tunnel probes: {why}"));
        }
        let settings = self.prober.probe_settings(size).await;
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let outcome =
            self.prober.try_path(far.node, far.peer, far.port, settings.size, deadline).await;
        Underlay::Plain(settings, PeerProbe { id: far.node, name: far.host.clone(), outcome })
    }

    /// Asks both nodes for their parts of the path. `from` is a node's id and name.
    pub(super) async fn host_path(
        &self,
        from: (NodeId, &str),
        server: &ContainerView,
        address: IpAddr,
    ) -> HostPath {
        let to = FarEnd { endpoint: server.endpoint, node: server.node };
        let request = HostPathRequest { network: server.network_id, from: from.0, to, address };
        let part = |node| self.peers.call::<HostPath>(node, TIMEOUTS, Call::HostPath(request));
        let near =
            async { if from.0 == to.node { Ok(HostPath::default()) } else { part(from.0).await } };
        let (near, far) = tokio::join!(near, part(to.node));
        let (mut path, mut missing) = (HostPath::default(), Vec::new());
        for (host, part) in [(from.1, near), (&*server.host, far)] {
            match part {
                Ok(part) => {
                    path.hops.extend(part.hops);
                    path.is_narrow |= part.is_narrow;
                }
                Err(error) => missing.push((host, error.message)),
            }
        }
        for (host, cause) in missing {
            let detail = format!("`{host}` was not inspected: {cause}");
            let hint = agent_hint(host);
            let agent = Hops::on(host).fault(TraceCode::AgentNoResponse, detail, hint);
            // Only an agent replies to tunnel probes, so their loss says nothing about the tunnel.
            let mut faults = path.hops.iter_mut().filter(|hop| hop.state == HopState::Fault);
            match faults.find(|hop| hop.hop == HopKind::Underlay && !path.is_narrow) {
                Some(hop) => *hop = agent,
                None => path.hops.push(TraceFinding { state: HopState::Unknown, ..agent }),
            }
        }
        path
    }

    /// Inspects this host's part: that of the sender, of the container, or both.
    pub(crate) async fn host_path_part(&self, request: HostPathRequest) -> Answer<HostPath> {
        let may_be_pending =
            |hop: &TraceFinding| hop.state == HopState::Fault && hop.hop.is_tunnel_entry();
        let is_pending = |path: &HostPath| path.hops.iter().any(may_be_pending);
        self.await_entries(|| self.inspect_host_path(request), is_pending).await
    }

    async fn inspect_host_path(&self, request: HostPathRequest) -> Answer<HostPath> {
        let HostPathRequest { network: id, from, to, address } = request;
        let records = self.core.peer_records(id, Entries::OfDriver).await?;
        let known = self.core.read(move |state| {
            let network = state.definition(id).filter(|it| Definition::is_built_in(&it.driver))?;
            let (endpoint, far) = if to.node == state.id() {
                (Some(state.endpoints().get(to.endpoint)?.clone()), FarEnd { node: from, ..to })
            } else {
                (None, to)
            };
            let far = (from != to.node).then(|| RemoteEndpoint::of(state, &records, far));
            Some((state.member_name(state.id()), network.clone(), endpoint, far))
        });
        let unknown = || AgentError::not_found("the container is in no Weft network");
        let (host, network, endpoint, far) = known.await?.ok_or_else(unknown)?;
        let kernel = self.overlay.inspect(id).await.ok();
        let far = far.transpose()?;
        let remote = far.as_ref();
        let tunnel = async { Some(self.tunnel_to(&network, remote?, Some(&address)).await) };
        let (far, loss) = tokio::join!(tunnel, self.flow_loss(&network, remote));
        let is_narrow = far.as_ref().is_some_and(|far| is_narrow(&far.underlay));
        let mut hops = judge(&HostObservation {
            host,
            name: endpoint.as_ref().map(Endpoint::called).unwrap_or_default(),
            addresses: vec![address],
            to: vec![address],
            inside: inside(endpoint.as_ref()).await,
            port: names::port(to.endpoint),
            bridge: device(&network, Some(&address), names::bridge),
            kernel,
            lookup: None,
            far: far.map_or(PeerLocation::Here(None), |far| PeerLocation::Elsewhere(Box::new(far))),
            pings: Vec::new(),
        });
        note_loss(&mut hops, loss);
        note_path(&self.prober, &mut hops, remote).await;
        if endpoint.is_some() {
            hops.retain(|hop| hop.hop != HopKind::Route && !hop.hop.is_tunnel_entry());
            hops.reverse();
        } else {
            hops.retain(|hop| hop.hop != HopKind::Container);
        }
        Ok(HostPath { hops, is_narrow })
    }
}

/// Returns whether the traced remote endpoint is so new that its record has not yet arrived in this
/// node's peer table, or has not yet been programmed into the kernel.
fn is_update_pending(kernel: &Kernel, plan: &Plan) -> bool {
    let Location::Elsewhere(far) = &plan.far else { return false };
    let Some(record) = &far.record else { return true };
    let device = device(&plan.walk.definition, plan.walk.to.first(), names::vxlan);
    let Some(there) = kernel.there.vxlans.get(&device) else { return false };
    let has = |ip: &IpAddr| there.neighbours.iter().any(|n| n.ip == *ip && n.mac == record.mac);
    let has_host = there.fdb.iter().any(|e| e.mac == record.mac && e.vtep == record.vtep);
    kernel.amiss.is_empty() && !(has_host && plan.walk.to.iter().all(has))
}

/// Adds the bridge's faults to the hops of a path to the outside, and corrects their hints.
pub(super) async fn explain(this: &Tracer, walk: &Walk, side: &mut SideReport) -> Answer<()> {
    let (Some(engine), Some(sandbox)) = (&walk.endpoint.engine, &walk.endpoint.sandbox) else {
        return Ok(());
    };
    let network = engine.engine_network.clone();
    let provider = this.core.read_endpoints(move |all| Some(all.hold(&network)?.way_out)).await?;
    if provider == Some(EgressProvider::Engine) {
        set_hint(side, &HopKind::Firewall, FIREWALL_HINT);
        if walk.to.iter().all(|ip| ip.is_ipv6()) {
            set_hint(side, &HopKind::Route, IPV6_HINT);
        }
    }
    let lost = side.pings.iter().find(|ping| ping.to.is_ipv4() && ping.time_us.is_none());
    let Some(lost) = lost else { return Ok(()) };
    let container = (&*sandbox.key, walk.endpoint.called());
    let found = this.host_paths.gateway_fault(container, lost.to).await;
    let (code, state, detail, hint) = match found {
        Ok(None) => return Ok(()),
        Ok(Some(check)) => {
            (TraceCode::GatewayBridgeFaulty, HopState::Fault, check.detail, check.hint)
        }
        Err(why) => {
            let detail = format!("cannot inspect `docker_gwbridge`: {why}");
            (TraceCode::GatewayBridgeNotInspected, HopState::Unknown, detail, None)
        }
    };
    side.hops.retain(|hop| state != HopState::Fault || hop.hop != HopKind::Firewall);
    let hops = Hops::on(&walk.host).named(SubjectKind::Component, "docker_gwbridge");
    side.hops.push(hops.make(code, state, detail, hint));
    Ok(())
}

fn set_hint(side: &mut SideReport, kind: &HopKind, hint: &str) {
    let faults = side.hops.iter_mut().filter(|hop| hop.hop == *kind && hop.is_fault());
    faults.for_each(|hop| hop.hint = Some(hint.to_owned()));
}

/// The values of [`COUNTERS`]. A kernel without `CONFIG_XFRM_STATISTICS` has none.
pub(super) struct Drops([Option<u64>; COUNTERS.len()]);

impl Drops {
    pub(super) fn read() -> Self {
        let text = std::fs::read_to_string("/proc/thread-self/net/xfrm_stat").unwrap_or_default();
        let value =
            |name| text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
        Self(COUNTERS.map(|(name, _)| value(name)))
    }

    /// Returns a fault if the path between the hosts failed, and a counter has risen meanwhile.
    pub(super) fn explain(&self, hops: &[TraceFinding]) -> Option<TraceFinding> {
        let is_failed_tunnel = |hop: &&TraceFinding| hop.is_fault() && hop.hop.is_between_hosts();
        let host = &hops.iter().find(is_failed_tunnel)?.host;
        let mut all = COUNTERS.into_iter().zip(self.0.into_iter().zip(Self::read().0));
        let ((name, cause), _) =
            all.find(|(_, (before, after))| before.is_some() && after > before)?;
        let detail = format!("the tunnel fails while an IPsec policy {cause} (`{name}` rose)");
        let hint = "if a policy in `ip xfrm policy` covers the peer's address, restore its tunnel \
                    or exempt the peer; otherwise check that the peer is up";
        Some(Hops::on(host).fault(TraceCode::IpsecDrops, detail, hint))
    }
}

const fn is_narrow(underlay: &Underlay) -> bool {
    matches!(
        underlay,
        Underlay::Plain(_, PeerProbe { outcome: Outcome::Path(Path::Narrow { .. }), .. })
    )
}

async fn inside(endpoint: Option<&Endpoint>) -> ContainerState {
    let Some(endpoint) = endpoint else { return ContainerState::Nowhere };
    match walk::open(endpoint) {
        Ok(namespace) => walk::inspect(&namespace, endpoint, &[]).await.0,
        Err(state) => state,
    }
}
