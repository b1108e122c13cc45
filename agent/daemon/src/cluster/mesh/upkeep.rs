//! The background tasks of mesh pairs. Without mesh nodes they only wait.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};
use weft_agent_client::config::SystemHost;
use weft_api::NodeId;
use weft_api::mesh::is_global;
use weft_collections::SortedMap;
use weft_node::Observation;
use weft_node::mesh::endpoints::{self, Destination};
use weft_node::mesh::schedule::{Attempt, Schedule};
use weft_node::mesh::{self, CandidateKind};
use weft_planner::wireguard::PublicKey;

use super::{IntroductionError, Mesh, resolve};
use crate::control::Answer;
use crate::core::gossip::noise::NoiseError;
use crate::core::gossip::routes::listen_on_ipv6;
use crate::core::gossip::streams::Listener;
use crate::core::{self, Snapshot};
use crate::runtime::clock::now_s;

const TICK: Duration = Duration::from_secs(1);
/// The interval between readings of WireGuard's counters and of the host's addresses.
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);
/// A tunnel that has received nothing for this long has missed two keepalives.
const IDLE_MAX: Duration = Duration::from_secs(25);
/// The interval between DNS queries for one name.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);
/// Stands for the addresses of a join, at which the nodes are not known yet.
const JOIN_ADDRESSES: NodeId = NodeId::from_bytes([0; 16]);

/// The bytes that each WireGuard peer has sent, and since when that count is unchanged.
type Counters = SortedMap<PublicKey, (u64, Instant)>;

fn is_active(snapshot: &Snapshot) -> bool {
    snapshot.state().is_some_and(mesh::is_active)
}

fn has_endpoints(snapshot: &Snapshot) -> bool {
    snapshot.local.mesh.options.as_ref().is_some_and(|it| !it.endpoints.is_empty())
}

impl Mesh {
    /// Keeps the gossip port in the tunnel open, and repeats introductions on silent tunnels.
    pub(crate) async fn maintain(self: Arc<Self>) -> Answer<()> {
        loop {
            self.core.wait_for_snapshot(Duration::MAX, is_active).await?;
            self.repair_tunnels().await?;
            self.apply().await;
        }
    }

    /// Returns once the cluster has no mesh node.
    async fn repair_tunnels(self: &Arc<Self>) -> Answer<()> {
        let (mut schedule, mut running) = (Schedule::default(), JoinSet::new());
        let (mut counters, mut surveyed) = (Counters::new(), None::<Instant>);
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                Some(Ok((node, is_accepted))) = running.join_next() => {
                    schedule.handle_result(node, is_accepted, Instant::now());
                    continue;
                }
            }
            if !self.core.read_snapshot(is_active).await? {
                return Ok(());
            }
            if !self.core.read_snapshot(core::mesh::is_tunnel_port_current).await? {
                self.apply().await;
            }
            if surveyed.is_none_or(|at| at.elapsed() >= SURVEY_INTERVAL) {
                surveyed = Some(Instant::now());
                self.survey(&mut counters).await;
            }
            let idle = counters.iter().filter(|(_, (_, since))| since.elapsed() > IDLE_MAX);
            let idle = Vec::from_iter(idle.map(|(key, _)| *key.as_bytes()));
            let silent = self.core.read_snapshot(|it| silent_peers(it, &idle)).await?;
            schedule.set_silent(&Vec::from_iter(silent.keys().copied()), Instant::now());
            while let Some(attempt) = schedule.poll_attempt(Instant::now()) {
                let destinations = silent.get(&attempt.node).cloned().unwrap_or_default();
                running.spawn(self.clone().attempt(attempt, destinations));
            }
        }
    }

    async fn attempt(
        self: Arc<Self>,
        Attempt { node, resets }: Attempt,
        to: Vec<Destination>,
    ) -> (NodeId, bool) {
        match self.introduce(&to, resets).await {
            Ok(peer) => {
                tracing::info!(id = peer.node.short(), resets, "introduced on a silent tunnel");
                (node, node == JOIN_ADDRESSES || peer.node == node)
            }
            // After a reboot, gossip has no tunnel in which it could see this rejection.
            Err(IntroductionError::Stream(NoiseError::WrongKey)) if node != JOIN_ADDRESSES => {
                self.core.notify(Observation::KeysRejected(node)).await;
                (node, false)
            }
            Err(error) => {
                tracing::debug!(id = node.short(), %error, "introduction failed");
                (node, false)
            }
        }
    }

    /// Adds the uplink's addresses to this node's endpoints, and passes on the host's subnets.
    pub(super) async fn read_host_addresses(&self) {
        let uplink = uplink_addresses(self.own_address()).map(Observation::UplinkAddresses);
        for observation in uplink.into_iter().chain(core::mesh::host_subnets()) {
            self.core.notify(observation).await;
        }
    }

    /// Publishes the host's addresses, and reads WireGuard's counters.
    async fn survey(&self, counters: &mut Counters) {
        self.read_host_addresses().await;
        // The data path reports and repairs a device that cannot be read.
        let Ok(peers) = self.wireguard.overlay.encrypted_peers(BTreeSet::new()).await else {
            return;
        };
        let (earlier, now) = (std::mem::take(counters), Instant::now());
        for (key, peer) in peers {
            let same = earlier.get(&key).filter(|(bytes, _)| *bytes == peer.received_bytes);
            counters.insert(key, same.copied().unwrap_or((peer.received_bytes, now)));
        }
    }

    /// Resolves the DNS names among the endpoints. A failed query keeps the last result.
    pub(crate) async fn resolve_names(self: Arc<Self>) -> Answer<()> {
        // The first mesh node may dial the address of a name whose WireGuard port is forwarded.
        let is_needed =
            |it: &Snapshot| it.state().is_some() && (has_endpoints(it) || is_active(it));
        loop {
            self.core.wait_for_snapshot(Duration::MAX, is_needed).await?;
            let names = self.core.read(endpoints::names).await;
            let mut queries = FuturesUnordered::from_iter(names.into_iter().flatten().map(resolve));
            while let Some((name, found)) = queries.next().await {
                self.core.notify(Observation::Resolved(name, found)).await;
            }
            sleep(RESOLVE_INTERVAL).await;
        }
    }

    /// Accepts IPv6 connections in an IPv4 cluster, while an IPv6-only host may need that.
    pub(crate) async fn accept_ipv6(self: Arc<Self>, listener: Listener) -> Answer<()> {
        let is_needed = |it: &Snapshot| {
            now_s() < it.activity.invited_until_s || has_endpoints(it) || is_active(it)
        };
        let own = self.wireguard.settings.advertise;
        loop {
            self.core
                .wait_for_snapshot(Duration::MAX, move |it| own.is_ipv4() && is_needed(it))
                .await?;
            let serve = async {
                let socket = retry_until_open(|| listen_on_ipv6(own.port()), SURVEY_INTERVAL).await;
                listener.clone().run(socket).await;
                std::future::pending().await
            };
            // An invitation expires without a change of the snapshot.
            let unneeded = async {
                loop {
                    let until_s = self.core.snapshot().await?.activity.invited_until_s;
                    let left = Some(until_s.saturating_sub(now_s())).filter(|left| *left > 0);
                    let has_changed =
                        |it: &Snapshot| !is_needed(it) || it.activity.invited_until_s != until_s;
                    let timeout = left.map_or(Duration::MAX, Duration::from_secs);
                    self.core.wait_for_snapshot(timeout, has_changed).await?;
                    if !self.core.read_snapshot(is_needed).await? {
                        return Answer::Ok(());
                    }
                }
            };
            tokio::select! {
                () = serve => {}
                ended = unneeded => ended?,
            }
        }
    }
}

/// Opens the gossip port for IPv6, as soon as the host has IPv6 and no other program has the port.
async fn retry_until_open<T>(open: impl Fn() -> std::io::Result<T>, interval: Duration) -> T {
    let mut is_reported = false;
    loop {
        match open() {
            Ok(socket) => return socket,
            Err(error) if !std::mem::replace(&mut is_reported, true) => {
                tracing::info!(%error, "cannot open the gossip port for IPv6; will retry");
            }
            Err(_) => {}
        }
        sleep(interval).await;
    }
}

/// Lists the members that need an introduction, with their gossip ports. `idle` has the keys of the
/// WireGuard peers that send nothing.
fn silent_peers(snapshot: &Snapshot, idle: &[[u8; 32]]) -> SortedMap<NodeId, Vec<Destination>> {
    let Some(state) = snapshot.state() else { return SortedMap::new() };
    if let Some(join) = &snapshot.local.mesh.join {
        return SortedMap::from_iter([(JOIN_ADDRESSES, join.destinations.clone())]);
    }
    let is_silent = |peer: &mesh::MeshPeer| {
        // A relay or indirect probes can keep a peer alive, although its own tunnel is silent.
        let is_public = peer.candidates.iter().any(|it| it.kind == CandidateKind::Public);
        !state.is_in_contact(peer.node) || (is_public && idle.contains(&peer.key))
    };
    let mut silent = mesh::peers(state);
    silent.retain(|peer| peer.is_member && is_silent(peer));
    if silent.is_empty() {
        return SortedMap::new();
    }
    let all = endpoints::destinations(state).into_iter();
    all.filter(|(id, _)| silent.iter().any(|peer| peer.node == *id)).collect()
}

/// Returns the host's address, and a global address of the other IP version on its interface.
fn uplink_addresses(own: IpAddr) -> Option<Vec<IpAddr>> {
    let all = SystemHost::addresses().ok()?;
    let (uplink, _) = all.iter().find(|(_, address)| *address == own)?;
    let others = all.iter().filter(|(name, it)| name == uplink && it.is_ipv4() != own.is_ipv4());
    let other = others.map(|(_, address)| *address).filter(|it| is_global(*it)).min();
    Some([own].into_iter().chain(other).collect())
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;

    #[tokio::test]
    async fn a_busy_port_is_opened_once_it_is_free() {
        let other = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = other.local_addr().unwrap();
        let release = async {
            tokio::task::yield_now().await;
            drop(other);
        };
        let open = retry_until_open(|| TcpListener::bind(address), Duration::from_millis(1));
        let (opened, ()) = tokio::join!(biased; open, release);
        assert_eq!(opened.local_addr().unwrap(), address);
    }
}
