//! Tests the direct path to each live peer's gossip port. Indirect probes keep a peer alive without
//! that path, but proposals and address requests need it.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::select_ok;
use futures_util::{StreamExt, stream};
use tokio::time::{sleep, timeout};
use weft_agent_client::views::{BlockedProtocols, Finding};
use weft_agent_diagnostics::doctor::membership::{self, FlappingPeer};
use weft_agent_diagnostics::peer_messages::{Call, DoctorDepth, PeerMessage};
use weft_collections::SharedSort;
use weft_networkdb::{Member, MemberState, Symptoms};
use weft_node::Node;
use weft_node::mesh::{is_mesh_member, is_mesh_node};

use super::Doctor;
use crate::control::Answer;
use crate::core::gossip::address_probe::probe;
use crate::core::gossip::routes::Routes;
use crate::diagnostics::tunnels::{CONCURRENT_PROBES_MAX, PROBE_TIMEOUT, QUICK_PROBES_MAX};
use crate::peer_calls::{RequestError, Timeouts};
use crate::runtime::type_erasure::join_all;

const TIMEOUTS: Timeouts = Timeouts::from_millis(3000, 3000);
/// Connections overlap, because TCP retransmits too slowly to tell packet loss from a firewall.
const CONNECTIONS: u32 = 6;

/// The number of peers that an isolated node asks for its own address, and how long it waits.
const OBSERVERS_MAX: usize = 3;
const OBSERVER_TIMEOUT: Duration = Duration::from_secs(2);

/// What the probes of the gossip ports show.
#[derive(Debug)]
pub(super) struct Gossip {
    pub(super) checks: Vec<Finding>,
    /// The address at which peers see this node, if they cannot reach it at the advertised one.
    pub(super) seen_at: Option<IpAddr>,
}

/// `troubled` names the peers that other checks have reported.
fn flapping_peers(node: &Node, troubled: &[String], now: Instant) -> Vec<FlappingPeer> {
    let flapping = node.members().filter_map(|peer| {
        let is_well = peer.state == MemberState::Alive && !troubled.contains(&peer.name);
        let symptoms = if is_well { Symptoms::Absent } else { Symptoms::Present };
        let returns = node.flapping(peer.id, symptoms, now)?;
        let source = node.source_addresses(peer).next()?;
        Some(FlappingPeer { name: peer.name.clone(), address: peer.addr, source, returns })
    });
    flapping.collect()
}

impl Doctor {
    /// Replaces the findings about momentary states by their lasting cause, if there is one.
    pub(super) async fn note_one_way_paths(
        &self,
        checks: &mut Vec<Finding>,
        seen_at: Option<IpAddr>,
    ) -> Answer<()> {
        let troubled = membership::troubled_peers(checks);
        let flapping = self.core.with_node(move |node, now| flapping_peers(node, &troubled, now));
        membership::note_flapping(checks, &flapping.await?);
        if let Some(seen) = seen_at {
            membership::note_outdated_address(checks, self.settings.advertise.ip(), seen);
        }
        Ok(())
    }

    pub(super) async fn gossip_checks(&self, depth: DoctorDepth) -> Answer<Gossip> {
        let peers = self.core.read(|state| {
            let mut peers: Vec<Member> = state.members().cloned().collect();
            peers.retain(|peer| peer.id != state.id() && peer.state == MemberState::Alive);
            // Each node begins at its successor, so that the quick checks cover all peers.
            peers.shared_sort_by_key(|peer| (peer.id < state.id(), peer.id));
            peers
        });
        let mut peers = peers.await?;
        if depth == DoctorDepth::Quick {
            peers.truncate(QUICK_PROBES_MAX);
        }
        let is_reached = &AtomicBool::new(false);
        let routes = &self.core.snapshot().await?.routes;
        let probes = stream::iter(peers).map(|peer| async move {
            let tcp = connects(routes, peer.addr);
            let (tcp, udp) = tokio::join!(tcp, self.answers_datagrams(&peer));
            is_reached.fetch_or(udp, Ordering::Relaxed);
            let blocked = match (tcp, udp) {
                (true, true) => return None,
                (true, false) => BlockedProtocols::Udp,
                (false, true) => BlockedProtocols::Tcp,
                (false, false) => BlockedProtocols::Both,
            };
            Some((peer.id, membership::indirect_peer(&peer.name, peer.addr, blocked)))
        });
        let probes = probes.buffer_unordered(CONCURRENT_PROBES_MAX);
        let found: Vec<_> = probes.take_until(sleep(PROBE_TIMEOUT)).collect().await;
        // A peer that has stopped during the probes is no evidence of a firewall.
        let alive = self.peers.others().await;
        let found = found.into_iter().flatten().filter(|(id, _)| alive.contains(id));
        let checks = found.map(|(_, check)| check).collect();
        let seen_at =
            if is_reached.load(Ordering::Relaxed) { None } else { self.seen_at().await? };
        Ok(Gossip { checks, seen_at })
    }

    /// Asks peers over TCP for this node's address. NAT can give a healthy node's connections
    /// another source (ADR 70), so the result counts only if the peer's datagrams do not arrive.
    async fn seen_at(&self) -> Answer<Option<IpAddr>> {
        let Some(secrets) = self.core.snapshot().await?.secrets.get() else {
            return Ok(None);
        };
        let peers = self.core.read(|state| {
            let mut peers: Vec<Member> = state.members().cloned().collect();
            peers.retain(|peer| peer.id != state.id() && !peer.state.is_gone());
            // No address of a mesh pair's hosts can become outdated.
            peers.retain(|peer| !is_mesh_node(state) && !is_mesh_member(state, peer.id));
            peers.shared_sort_by_key(|peer| (!peer.state.is_live(), peer.id));
            peers
        });
        let secrets = &secrets;
        let observe = |peer: Member| async move {
            let reply = probe(self.settings.local_address, peer.addr, secrets.clone());
            let seen = timeout(OBSERVER_TIMEOUT, reply).await.ok()?.ok()??.source?;
            let differs = seen != self.settings.advertise.ip();
            (differs && !self.answers_datagrams(&peer).await).then_some(seen)
        };
        let observers = peers.await?.into_iter().take(OBSERVERS_MAX).map(observe);
        Ok(join_all(observers).await.into_iter().flatten().next())
    }

    async fn answers_datagrams(&self, peer: &Member) -> bool {
        let message = |request_id| PeerMessage::Call { request_id, call: Call::ProbeStatus };
        self.peers.request::<serde_json::Value>(peer.id, TIMEOUTS, message).await
            != Err(RequestError::Silent)
    }
}

async fn connects(routes: &Routes, address: SocketAddr) -> bool {
    let attempts = (0..CONNECTIONS).map(|attempt| {
        Box::pin(async move {
            sleep(TIMEOUTS.ack * attempt / CONNECTIONS).await;
            routes.connect(address).await
        })
    });
    matches!(timeout(TIMEOUTS.ack, select_ok(attempts)).await, Ok(Ok(_)))
}
