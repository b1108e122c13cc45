//! Sends the probes that explain a tunnel's faults, for `weft doctor`, trace and `weft ping`.

mod join_test;
mod ping;

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, timeout, timeout_at};
use weft_agent_client::config::SystemHost;
use weft_agent_client::views::{Code, Condition, Finding, PathView};
use weft_agent_diagnostics::doctor::tunnels::{self, Outcome, PeerProbe, ProbeSettings};
use weft_agent_diagnostics::doctor::{paths, rejected_senders};
use weft_agent_diagnostics::peer_messages::{Call, DoctorDepth};
use weft_agent_prober::tunnels::{Path, Peer, Tunnels, ends};
use weft_api::control::{CheckStatus, MemberResource, MemberState, NetworkResource};
use weft_api::mesh::is_mesh_pair;
use weft_api::{Definition, NodeId};
use weft_collections::{SharedSort, SortedMap};
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::routing::uplink::{self, Queue};
use weft_node::paths::PathStatus;
use weft_node::{State, mesh};
use weft_planner::mesh::UNMEASURED_MTU;

use crate::cluster::Cluster;
use crate::control::{Answer, ErrorKind, resolve};
use crate::core::CoreHandle;
use crate::drivers::overlay_driver::OverlayDriver;
use crate::failover::START_GRACE;
use crate::host::{Uplink, WireGuard};
use crate::peer_calls::{PeerCalls, Timeouts};

/// Maximum number of peers probed concurrently: about 100 kB in flight with full-size packets.
pub(super) const CONCURRENT_PROBES_MAX: usize = 64;
/// The number of peers that each node probes for `weft doctor --cluster`. For its remaining peers,
/// a node reports the results of its background checks.
pub(super) const QUICK_PROBES_MAX: usize = 12;
/// Time limit for the doctor's probes. Peers that were not probed by then are reported.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(6);
/// Long enough to measure a narrow path.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_millis(1200);
const STATUS_TIMEOUTS: Timeouts = Timeouts::from_millis(800, 800);

/// Tests tunnels on request.
#[derive(Debug)]
pub(crate) struct Prober {
    pub(crate) core: CoreHandle,
    pub(crate) overlay: OverlayDriver,
    pub(crate) uplink: Arc<Uplink>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) wireguard: Arc<WireGuard>,
    pub(crate) peers: Arc<PeerCalls>,
    pub(crate) tunnels: Arc<Tunnels>,
    /// The agent's start time, since the Unix epoch.
    pub(crate) started_at: Duration,
}

impl Prober {
    /// Returns the size of a full-size probe: the largest MTU among the networks of a driver.
    pub(super) fn full_size(&self, state: &State, driver: &str) -> u32 {
        let largest = self.uplink.largest_mtu(driver);
        let networks = state.definitions().filter(|network| network.driver == driver);
        networks.map(|it| it.mtu.unwrap_or(largest).min(largest)).max().unwrap_or(largest)
    }

    /// Returns whether a network needs the VXLAN port, or the first one will.
    async fn uses_vxlan(&self) -> Answer<bool> {
        let snapshot = self.core.snapshot().await?;
        let mut networks = snapshot.state().into_iter().flat_map(|state| state.definitions());
        let is_encrypted = snapshot.cluster_encrypts()
            || snapshot.state().is_some_and(|it| it.definitions().any(Definition::is_encrypted));
        Ok(networks.any(|network| network.driver == Definition::OVERLAY) || !is_encrypted)
    }

    /// Tests the encrypted tunnels, and reports a full transmit queue that explains a failure.
    pub(super) async fn encrypted_checks(
        &self,
        networks: &[NetworkResource],
        depth: DoctorDepth,
    ) -> Answer<Vec<Finding>> {
        let before = self.uplink_queue().await;
        let mut checks = self.wireguard.checks(networks, depth).await?;
        if checks.iter().any(|check| check.code == Some(Code::TunnelHandshakeFailed)) {
            let (settings, queue) =
                (self.probe_settings(0).await, [before, self.uplink_queue().await]);
            if let Some((detail, hint)) = tunnels::congestion(&settings, Outcome::Late, queue) {
                checks.insert(0, Finding::fail(Condition::UplinkCongested, detail, hint));
            }
        }
        Ok(checks)
    }

    /// Returns whether the host lacks an address that its tunnels need. A mesh node's paths can use
    /// any other.
    pub(super) async fn has_lost_address(&self) -> bool {
        let has_path = |state: &State| {
            let mut paths = state.members().filter_map(|it| state.peers().mesh_path(it.id));
            mesh::is_mesh_node(state) && paths.any(PathStatus::has_path)
        };
        SystemHost::lacks_address(self.wireguard.settings.local_address)
            && self.core.read(has_path).await != Ok(true)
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
        mut known: SortedMap<NodeId, Finding>,
        depth: DoctorDepth,
    ) -> Answer<Vec<Finding>> {
        if !self.uses_vxlan().await? {
            return Ok(vec![tunnels::unneeded(self.tunnels.port())]);
        }
        let size = self.full_size(&*self.core.state().await?, Definition::OVERLAY);
        let settings = self.probe_settings(size).await;
        if let Some(why) = self.receiver_error().await {
            return Ok(vec![tunnels::broken(&why)]);
        }
        let (asker, ports) = self.core.read(|state| (state.id(), ends::ports(state))).await?;
        let deadline = Instant::now() + PROBE_TIMEOUT;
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
        let (mut tried, lossy): (Vec<PeerProbe>, Vec<Option<Finding>>) =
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

    /// Measures the largest packet that a container can expect to reach a peer through WireGuard.
    pub(super) async fn path_mtu(&self, peer: NodeId) -> Option<u32> {
        let state = self.core.state().await.ok()?;
        if let Some(status) = state.peers().mesh_path(peer) {
            return Some(paths::container_mtu(&state, peer, status).unwrap_or(UNMEASURED_MTU));
        }
        let now = std::time::Instant::now();
        let measured = self.wireguard.paths.test(&[peer], now, MEASUREMENT_TIMEOUT).await;
        paths::container_mtu(&state, peer, measured.get(&peer)?)
    }

    /// Returns the path to a member, if it forms a mesh pair with this node.
    pub(super) async fn mesh_path(&self, peer: NodeId) -> Option<PathView> {
        self.core.read(move |state| paths::of(state, peer)).await.ok()?
    }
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
