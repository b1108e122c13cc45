//! Sends the probes that explain a tunnel's faults, for `weft doctor`, trace and `weft ping`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, timeout, timeout_at};
use weft_agent_client::views::{Condition, Finding, PathKind, PathView};
use weft_agent_diagnostics::doctor::tunnels::{self, Outcome, PeerProbe, ProbeSettings};
use weft_agent_diagnostics::doctor::{encryption, paths, rejected_senders};
use weft_agent_diagnostics::peer_messages::{Call, DoctorDepth};
use weft_agent_prober::tunnels::{Path, Peer, Tunnels, ends};
use weft_api::control::{
    AgentError, CheckStatus, MemberResource, MemberState, NetworkResource, PingRequest,
    PingResource,
};
use weft_api::mesh::is_mesh_pair;
use weft_api::{Definition, NodeId};
use weft_collections::{SharedSort, SortedMap};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::routing::uplink::{self, Queue};
use weft_planner::mesh::{RELAY_PORT, UNMEASURED_MTU};

use crate::cluster::Cluster;
use crate::control::{Answer, ErrorKind, resolve};
use crate::core::CoreHandle;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::failover::START_GRACE;
use crate::host::Uplink;
use crate::networks::Networks;
use crate::peer_calls::{PeerCalls, Timeouts};

/// Maximum number of peers probed concurrently: about 100 kB in flight with full-size packets.
pub(super) const CONCURRENT_PROBES_MAX: usize = 64;
/// The number of peers that each node probes for `weft doctor --cluster`. For its remaining peers,
/// a node reports the results of its background checks.
pub(super) const QUICK_PROBES_MAX: usize = 12;
/// Maximum probe size in bytes. It leaves room for the encapsulation.
const SIZE_MAX: u32 = 65_000;
/// Time limit for the doctor's probes. Peers that were not probed by then are reported.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(6);
const STATUS_TIMEOUTS: Timeouts = Timeouts::from_millis(800, 800);

/// Tests tunnels on request.
#[derive(Debug)]
pub(crate) struct Prober {
    pub(crate) core: CoreHandle,
    pub(crate) overlay: OverlayDriver,
    pub(crate) uplink: Arc<Uplink>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) networks: Arc<Networks>,
    pub(crate) peers: Arc<PeerCalls>,
    pub(crate) tunnels: Arc<Tunnels>,
    /// The agent's start time, since the Unix epoch.
    pub(crate) started_at: Duration,
}

impl Prober {
    /// Returns the packet size of a full-size tunnel probe: the largest of the networks' `mtus`.
    /// An encrypted network has a smaller MTU, but the encryption overhead makes its packets
    /// equally large on the wire.
    pub(super) fn full_size(&self, mtus: impl Iterator<Item = Option<u32>>) -> u32 {
        let largest = self.uplink.largest_mtu(Definition::OVERLAY);
        mtus.map(|mtu| mtu.unwrap_or(largest).min(largest)).max().unwrap_or(largest)
    }

    pub(super) async fn probe_settings(&self, size: u32) -> ProbeSettings {
        let uplink = self.uplink.link().await;
        ProbeSettings { size, port: self.tunnels.port(), uplink: uplink.map(|link| link.name) }
    }

    /// Sends a full-size probe to each live peer, and evaluates the results. `known` has the
    /// tunnels that failed their last background check.
    pub(super) async fn tunnel_checks(
        &self,
        members: &[MemberResource],
        networks: &[NetworkResource],
        mut known: SortedMap<NodeId, Finding>,
        depth: DoctorDepth,
    ) -> Answer<Vec<Finding>> {
        let settings =
            self.probe_settings(self.full_size(networks.iter().map(|network| network.mtu))).await;
        if let Some(why) = self.receiver_error().await {
            return Ok(vec![tunnels::broken(&why)]);
        }
        let (asker, ports) = self.core.read(|state| (state.id(), ends::ports(state))).await?;
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let size = settings.size;
        let mut alive = members.to_vec();
        let own = members.iter().find(|member| member.this).map(|own| own.address.ip());
        alive.retain(|member| !member.this && member.state == MemberState::Alive);
        // Mesh pairs have no unencrypted tunnel.
        alive.retain(|member| own.is_none_or(|own| !is_mesh_pair(own, member.address.ip())));
        let mut unprobed = Vec::new();
        if depth == DoctorDepth::Quick {
            // Probe failing tunnels first. Then begin with the peer whose id follows this node's
            // id, so that the probes of all nodes are spread over all peers.
            alive.shared_sort_by_key(|peer| {
                (!known.contains_key(&peer.id), peer.id < asker, peer.id)
            });
            unprobed = alive.split_off(alive.len().min(QUICK_PROBES_MAX));
        }
        let queue_before = self.uplink_queue().await;
        let explored = stream::iter(alive).map(|member| {
            let port = ports.get(&member.id).copied();
            let peer = Peer { asker, address: member.address.ip() };
            // In a large cluster, the tests of all nodes together would be too many packets.
            let tests_flows = unprobed.is_empty() || known.contains_key(&member.id);
            async move {
                let path = self.try_path(member.id, peer, port, size, deadline);
                let loss =
                    async { if tests_flows { self.lost_flows(peer, port).await } else { None } };
                let (outcome, loss) = tokio::join!(path, loss);
                let lossy = loss.map(|percent| tunnels::lossy(&member.name, percent));
                (PeerProbe { id: member.id, name: member.name, outcome }, lossy)
            }
        });
        let (mut tried, mut lossy): (Vec<PeerProbe>, Vec<Option<Finding>>) =
            explored.buffer_unordered(CONCURRENT_PROBES_MAX).unzip().await;
        if tried.iter().any(|tried| matches!(tried.outcome, Outcome::Path(Path::Blocked(_)))) {
            // Drop the results for peers that failed during the probes. Another check reports
            // failed peers.
            let now = self.cluster.members().await?;
            let is_there = |tried: &PeerProbe| {
                now.iter().any(|m| m.id == tried.id && m.state == MemberState::Alive)
            };
            tried.retain(is_there);
        }
        let is_network_type_known =
            !networks.is_empty() || self.cluster.encryption_status().await?.by_default;
        if is_network_type_known && networks.iter().all(encryption::is_encrypted) {
            // All networks are encrypted and none uses the VXLAN port, so do not report that the
            // port is blocked.
            tried.retain(|tried| !matches!(tried.outcome, Outcome::Path(Path::Blocked(_))));
            lossy.clear();
            if tried.is_empty() {
                return Ok(vec![tunnels::unneeded(settings.port)]);
            }
        }
        tried.shared_sort_by(|one, other| one.name.cmp(&other.name));
        let mut checks = tunnels::judge(&settings, &tried);
        if checks[0].status != CheckStatus::Ok {
            match self.overlay.rejected_senders().await {
                Ok(sources) => rejected_senders::explain(&mut checks, &sources),
                Err(error) => tracing::warn!(%error, "cannot read the rejected VXLAN senders"),
            }
        }
        for check in lossy.into_iter().flatten() {
            checks[0] = Finding::warn(
                Condition::TunnelsFaulty,
                "a tunnel loses flows",
                "see each tunnel's check",
            );
            checks.retain(|other| !other.is_same_check(&check));
            checks.push(check);
        }
        let queue = [queue_before, self.uplink_queue().await];
        if let Some((detail, hint)) =
            tried.iter().find_map(|of| tunnels::congestion(&settings, of.outcome, queue))
        {
            checks.insert(1, Finding::fail(Condition::UplinkCongested, detail, hint));
        }
        if depth == DoctorDepth::Quick && checks[0].status != CheckStatus::Ok {
            // Remove the first check, the summary of all tunnels. It would only repeat the failures
            // that the checks of the individual tunnels report.
            checks.remove(0);
        }
        checks.extend(unprobed.iter().filter_map(|peer| known.remove(&peer.id)));
        Ok(checks)
    }

    /// Returns the reason if this node cannot receive probes.
    pub(super) async fn receiver_error(&self) -> Option<String> {
        let uptime = SystemTime::now().duration_since(UNIX_EPOCH + self.started_at);
        let grace = START_GRACE.saturating_sub(uptime.unwrap_or(START_GRACE));
        _ = timeout(grace, self.tunnels.ready()).await;
        self.tunnels.broken()
    }

    /// Returns this node's response to [`Self::probe_status`].
    pub(crate) fn status(&self) -> Option<u64> {
        u64::try_from(self.started_at.as_millis()).ok().filter(|_| self.tunnels.broken().is_none())
    }

    /// Returns the start time of a peer's agent, or `None` while that agent cannot receive probes.
    pub(super) async fn probe_status(&self, peer: NodeId) -> Answer<Option<u64>> {
        self.peers.call(peer, STATUS_TIMEOUTS, Call::ProbeStatus).await
    }

    /// Probes the tunnel to a peer, and discards failures while the peer cannot receive probes.
    /// A restarted agent may have to wait until the kernel has deleted the previous agent's probe
    /// device, which takes seconds on a busy host.
    pub(super) async fn try_path(
        &self,
        id: NodeId,
        peer: Peer,
        port: Option<u16>,
        size: u32,
        deadline: Instant,
    ) -> Outcome {
        match port {
            None => return Outcome::Older,
            Some(port) if port != self.tunnels.port() => return Outcome::OtherPort(port),
            Some(_) => {}
        }
        let explored = async {
            loop {
                // A working tunnel ends the join early, without the peer's status.
                let failure = async {
                    match self.tunnels.explore(peer, size as usize).await {
                        whole @ Path::Whole(_) => Err(whole),
                        failure @ (Path::Narrow { .. } | Path::Blocked(_)) => Ok(failure),
                    }
                };
                match tokio::try_join!(failure, async { Ok(self.probe_status(id).await) }) {
                    Ok((_, Ok(None))) => {}
                    Ok((path, _)) | Err(path) => return path,
                }
            }
        };
        timeout_at(deadline, Box::pin(explored)).await.map_or(Outcome::Late, Outcome::Path)
    }

    /// Returns the percentage of lost flows if only some are lost. Such loss makes the result of
    /// [`Self::try_path`] a matter of chance.
    ///
    /// `port` is the peer's VXLAN port.
    pub(super) async fn lost_flows(&self, peer: Peer, port: Option<u16>) -> Option<usize> {
        port.filter(|port| *port == self.tunnels.port() && self.tunnels.broken().is_none())?;
        Box::pin(self.tunnels.lost_flows(peer)).await
    }

    /// Reads the uplink's transmit queue. An unreadable queue counts as empty.
    pub(super) async fn uplink_queue(&self) -> Queue {
        let read = async {
            let link = self.uplink.link().await?;
            let mut connection = Connection::open(&Namespace::current().ok()?).await.ok()?;
            uplink::queue(&mut connection, link.index).await.ok()
        };
        read.await.unwrap_or_default()
    }

    /// Sends one probe to a peer and waits for the reply.
    pub(crate) async fn ping(&self, member: &str, request: PingRequest) -> Answer<PingResource> {
        let member = find_member(&self.cluster, member).await?;
        if member.this {
            let error = format!("`{}` is this node, so there is no tunnel to it", member.name);
            return Err(AgentError::invalid(error).with_hint("`weft members` lists the peers"));
        }
        if let Some(path) = self.mesh_path(member.id).await {
            return self.ping_mesh_peer(member, &path, request).await;
        }
        if let Some(why) = self.receiver_error().await {
            let error = format!("this node cannot receive probes: {why}");
            return Err(AgentError::unavailable(error).with_hint("run `weft doctor` for details"));
        }
        let (asker, ports) = self.core.read(|state| (state.id(), ends::ports(state))).await?;
        let size = match request.size {
            Some(size) => size,
            None => {
                let networks = self.networks.list(Default::default()).await?;
                self.full_size(networks.iter().map(|network| network.mtu))
            }
        };
        check_size(size)?;
        let peer = Peer { asker, address: member.address.ip() };
        let mut ping = PingResource {
            node: member.id,
            name: member.name.clone(),
            address: SocketAddr::new(peer.address, self.tunnels.port()),
            size,
            time_us: None,
            problem: None,
            hint: None,
        };
        let time = if request.explain {
            let deadline = Instant::now() + PROBE_TIMEOUT;
            let port = ports.get(&member.id).copied();
            let outcome = self.try_path(member.id, peer, port, size, deadline).await;
            let tried = PeerProbe { id: member.id, name: member.name, outcome };
            (ping.problem, ping.hint) = tunnels::explain(&self.probe_settings(size).await, &tried);
            if let Outcome::Path(Path::Whole(time)) = tried.outcome { Some(time) } else { None }
        } else {
            self.tunnels.ask(peer, size as usize).await.ok()
        };
        ping.time_us = time.and_then(|time| u64::try_from(time.as_micros()).ok());
        Ok(ping)
    }

    /// Returns the path to a member, if it forms a mesh pair with this node.
    pub(super) async fn mesh_path(&self, peer: NodeId) -> Option<PathView> {
        self.core.read(move |state| paths::of(state, peer)).await.ok()?
    }

    /// Pings through WireGuard, because a mesh pair has no other tunnel.
    async fn ping_mesh_peer(
        &self,
        MemberResource { id, name, address, .. }: MemberResource,
        path: &PathView,
        request: PingRequest,
    ) -> Answer<PingResource> {
        let size = request.size.or(path.mtu).unwrap_or(UNMEASURED_MTU);
        check_size(size)?;
        let time = self.tunnels.ping_encrypted(address.ip(), size).await.map_err(|error| {
            AgentError::unavailable(format!("cannot ping through WireGuard: {error:#}"))
                .with_hint("run `weft doctor` for details")
        })?;
        let is_cut = matches!(path.kind, PathKind::None | PathKind::Pending);
        let explains = request.explain && time.is_none() && is_cut;
        let (problem, hint) = explains.then(|| paths::no_path(&name, path)).unzip();
        let time_us = time.and_then(|time| u64::try_from(time.as_micros()).ok());
        let address = path.endpoint.unwrap_or(SocketAddr::new(address.ip(), RELAY_PORT));
        Ok(PingResource { node: id, name, address, size, time_us, problem, hint })
    }
}

fn check_size(size: u32) -> Answer<()> {
    if size <= SIZE_MAX {
        return Ok(());
    }
    let error = format!("a probe of {size} bytes does not fit in an IP packet");
    Err(AgentError::invalid(error).with_hint(format!("use a size of at most {SIZE_MAX}")))
}

/// Finds a member that has not left, by name, id or id prefix, or a live one by address.
pub(crate) async fn find_member(cluster: &Cluster, member: &str) -> Answer<MemberResource> {
    let members = cluster.members().await?;
    let describe = |member: &MemberResource| (member.id.to_string(), member.name.clone());
    let present = members.iter().filter(|member| !member.state.is_gone());
    // Prefer a live member, because a reinstalled host has the same name as its failed former
    // node.
    let has_address =
        |it: &&MemberResource| it.state.is_live() && member.parse() == Ok(it.address.ip());
    let live = crate::cluster::only_named(member, &members, MemberState::is_live);
    let live = live.or_else(|| members.iter().find(has_address));
    let member = live.map_or_else(|| member.to_owned(), |live| live.id.to_string());
    resolve("member", &member, present.cloned(), describe).map_err(|error| {
        if error.kind() == ErrorKind::NotFound {
            return error.with_hint("`weft members` lists the members");
        }
        error
    })
}
