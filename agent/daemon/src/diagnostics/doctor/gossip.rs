//! Tests the direct path to each live peer's gossip port. Indirect probes keep a peer alive without
//! that path, but proposals and address requests need it.

use std::net::{IpAddr, SocketAddr};

use futures_util::future::select_ok;
use futures_util::{StreamExt, stream};
use tokio::time::{sleep, timeout};
use weft_agent_client::views::{BlockedProtocols, Finding};
use weft_agent_diagnostics::doctor::membership;
use weft_agent_diagnostics::peer_messages::{Call, DoctorDepth, PeerMessage};
use weft_agent_prober::host_probe::connect_from;
use weft_collections::SharedSort;
use weft_networkdb::{Member, MemberState};

use super::Doctor;
use crate::control::Answer;
use crate::diagnostics::tunnels::{CONCURRENT_PROBES_MAX, PROBE_TIMEOUT, QUICK_PROBES_MAX};
use crate::peer_calls::{RequestError, Timeouts};

const TIMEOUTS: Timeouts = Timeouts::from_millis(3000, 3000);
/// Connections overlap, because TCP retransmits too slowly to tell packet loss from a firewall.
const CONNECTIONS: u32 = 6;

impl Doctor {
    pub(super) async fn gossip_checks(&self, depth: DoctorDepth) -> Answer<Vec<Finding>> {
        let peers = self.core.with_node(|node, _| {
            let mut peers: Vec<Member> = node.db().members().cloned().collect();
            peers.retain(|peer| peer.id != node.id() && peer.state == MemberState::Alive);
            // Each node begins at its successor, so that the quick checks cover all peers.
            peers.shared_sort_by_key(|peer| (peer.id < node.id(), peer.id));
            peers
        });
        let mut peers = peers.await?;
        if depth == DoctorDepth::Quick {
            peers.truncate(QUICK_PROBES_MAX);
        }
        let probes = stream::iter(peers).map(|peer| async move {
            let tcp = connects(self.settings.local_address, peer.addr);
            let (tcp, udp) = tokio::join!(tcp, self.answers_datagrams(&peer));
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
        Ok(found.map(|(_, check)| check).collect())
    }

    async fn answers_datagrams(&self, peer: &Member) -> bool {
        let message = |request_id| PeerMessage::Call { request_id, call: Call::ProbeStatus };
        self.peers.request::<serde_json::Value>(peer.id, TIMEOUTS, message).await
            != Err(RequestError::Silent)
    }
}

async fn connects(source: IpAddr, address: SocketAddr) -> bool {
    let attempts = (0..CONNECTIONS).map(|attempt| {
        Box::pin(async move {
            sleep(TIMEOUTS.ack * attempt / CONNECTIONS).await;
            connect_from(Some(source), address).await
        })
    });
    matches!(timeout(TIMEOUTS.ack, select_ok(attempts)).await, Ok(Ok(_)))
}
