//! Ends the join of a direct node whose tunnels cannot carry traffic (ADR 105).
//!
//! One member that answers is enough, so that another member's fault keeps no host out.

use std::time::{Duration, Instant};

use weft_agent_client::views::Finding;
use weft_agent_diagnostics::doctor::encryption::{no_keys, remedy};
use weft_agent_diagnostics::doctor::tunnels::{self, Outcome, PeerProbe};
use weft_agent_prober::tunnels::{Path, Peer, ends};
use weft_api::Definition;
use weft_api::control::{AgentError, ClusterResource, JoinRequest, LeaveRequest, MemberState};
use weft_api::mesh::is_mesh_address;

use super::Prober;
use crate::control::Answer;
use crate::host::kernel_release;
use crate::runtime::type_erasure::join_all;

/// How long the members have to learn of this node, and to answer. It includes one repetition of a
/// handshake by WireGuard itself.
const TIMEOUT: Duration = Duration::from_secs(8);
/// The interval at which the results are read.
const ROUND: Duration = Duration::from_millis(50);
/// The number of members whose VXLAN port is tested.
const VXLAN_PEERS_MAX: usize = 8;

impl Prober {
    /// Joins a cluster. If the request asks for a test and that fails, the node leaves again.
    pub(crate) async fn join(&self, request: JoinRequest) -> Answer<ClusterResource> {
        let _exclusive = self.cluster.testing_join.lock().await;
        let is_tested = request.test_tunnels && !self.core.is_member().await;
        let joined = self.cluster.join(request).await?;
        // A mesh node has joined through its tunnel.
        if is_tested
            && !is_mesh_address(joined.advertise.ip())
            && let Err(error) = tokio::try_join!(self.test_wireguard(), self.test_vxlan())
        {
            // An engine may have attached a container meanwhile, which the node then keeps.
            return Err(match self.cluster.leave(LeaveRequest::default(), &self.peers).await {
                Ok(()) => error.with_context("cannot join"),
                Err(_) => error.with_context("this node has joined, but carries no traffic"),
            });
        }
        self.cluster.complete_join();
        Ok(joined)
    }

    async fn test_wireguard(&self) -> Answer<()> {
        let snapshot = self.core.snapshot().await?;
        if !snapshot.uses_wireguard() {
            return Ok(());
        }
        if let Err(error) = self.wireguard.prepare().await {
            // Otherwise the host can still use the cluster's unencrypted networks.
            if !snapshot.cluster_encrypts() {
                return Ok(());
            }
            let hint = remedy(error.obstacle, &kernel_release());
            return Err(
                AgentError::forbidden(format!("the cluster encrypts, but {error}")).with_hint(hint)
            );
        }
        let (state, start) = (self.core.state().await?, Instant::now());
        let mut peers = ends::expected_direct_peers(&state);
        if peers.is_empty() && snapshot.cluster_encrypts() {
            // A founder may not have announced its device yet.
            let alive = ends::direct_peers(&state).filter(|it| it.state == MemberState::Alive);
            peers.extend(alive.map(|it| it.id).filter(|id| ends::measures_paths(&state, *id)));
        }
        let Some(&first) = peers.first() else { return Ok(()) };
        while start.elapsed() < TIMEOUT {
            if !self.wireguard.paths.test(&peers, start, ROUND).await.is_empty() {
                return Ok(());
            }
        }
        let (name, own) = (state.member_name(first), self.wireguard.port().await?);
        let port = ends::published_port(&state, first).unwrap_or(own);
        let mut check = no_keys(&name, port);
        if own != port {
            check.detail += &format!(", and this node's port is {own}");
        }
        Err(refusal(&name, check))
    }

    async fn test_vxlan(&self) -> Answer<()> {
        if !self.uses_vxlan().await? || self.receiver_error().await.is_some() {
            return Ok(());
        }
        let (state, start) = (self.core.state().await?, Instant::now());
        let settings = self.probe_settings(self.full_size(&state, Definition::OVERLAY)).await;
        let alive = ends::direct_peers(&state).filter(|it| it.state == MemberState::Alive);
        let peers = Vec::from_iter(alive.take(VXLAN_PEERS_MAX));
        loop {
            let probes = peers.iter().map(async |member| {
                let peer = Peer { asker: state.id(), address: member.addr.ip() };
                let port = state.records.tunnel(member.id).map(|record| record.port);
                let deadline = (Instant::now() + TIMEOUT).into();
                let outcome = self.try_path(member.id, peer, port, settings.size, deadline).await;
                PeerProbe { id: member.id, name: member.name.clone(), outcome }
            });
            let tried = join_all(probes).await;
            // A narrow path carries the networks that have a lower MTU.
            let is_blocked = |it: &PeerProbe| {
                matches!(it.outcome, Outcome::Path(Path::Blocked(_)) | Outcome::OtherPort(_))
            };
            let Some(first) = tried.first().filter(|_| tried.iter().all(is_blocked)) else {
                return Ok(());
            };
            if start.elapsed() >= TIMEOUT / 2 {
                let Some(mut check) = tunnels::peer_check(&settings, first) else { return Ok(()) };
                check.hint.get_or_insert_default().push_str(
                    "; or run `weft network encrypt --all` on a member, because encrypted networks \
                     do not use this port",
                );
                return Err(refusal(&first.name, check));
            }
            tokio::time::sleep(ROUND).await;
        }
    }
}

fn refusal(peer: &str, check: Finding) -> AgentError {
    let hint = format!("{}; then repeat the command", check.hint.unwrap_or_default());
    AgentError::unavailable(format!("no tunnel works; to `{peer}`, {}", check.detail))
        .with_hint(hint)
}
