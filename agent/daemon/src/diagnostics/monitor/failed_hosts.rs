//! Finds the hosts that are lost, and passes them and the failed tunnels to the data path (ADR 48).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::sleep;
use weft_agent_client::views::{Severity, Topic};
use weft_agent_diagnostics::host_probe::HostProbe;
use weft_agent_diagnostics::tunnels::Peer;
use weft_api::NodeId;
use weft_collections::SortedMap;
use weft_networkdb::{Member, MemberState};
use weft_node::Node;
use weft_planner::FailedHosts;

use super::Monitor;
use super::tunnels::{Kind, SMALL_BYTES};
use crate::core::Core;
use crate::runtime::locks::locked;

const ROUND_MIN: Duration = Duration::from_secs(5);
/// A host is lost after this many silent rounds, which span at least 30 s. Rounds are counted
/// instead of time, because this agent may have been stalled.
const SILENT_ROUNDS: u32 = 7;
const CONCURRENT_PROBES_MAX: usize = 64;

/// A peer that does not respond to gossip.
#[derive(Default)]
struct Suspect {
    probe: HostProbe,
    silent_rounds: u32,
}

const fn is_suspect(member: &Member) -> bool {
    matches!(member.state, MemberState::Suspect | MemberState::Failed)
}

impl Monitor {
    pub(crate) async fn monitor_failed_peers(self: Arc<Self>) {
        let mut suspects: SortedMap<NodeId, Suspect> = SortedMap::new();
        loop {
            if suspects.is_empty() {
                let exists =
                    |core: &Core| core.node().is_some_and(|it| it.db().members().any(is_suspect));
                drop(self.core.wait_until_core(Duration::MAX, exists).await);
            }
            let pause = sleep(ROUND_MIN);
            let failed = self.core.with_node(|node, _| {
                let failed = node.db().members().filter(|one| is_suspect(one));
                let failed = failed.map(|one| (one.id, one.name.clone(), one.addr));
                (node.id(), failed.collect::<Vec<_>>())
            });
            let (asker, failed) = failed.await.unwrap_or_default();
            let probes = stream::iter(failed).map(|(id, name, address)| {
                let mut suspect = suspects.remove(&id).unwrap_or_default();
                let this = &self;
                async move {
                    this.probe_suspect(&mut suspect, asker, (&name, address)).await;
                    (id, suspect)
                }
            });
            suspects = probes.buffer_unordered(CONCURRENT_PROBES_MAX).collect().await;
            let lost = suspects.iter().filter(|(_, one)| one.silent_rounds >= SILENT_ROUNDS);
            *locked(&self.results.lost) = lost.map(|(id, _)| *id).collect();
            self.results.changed.notify_one();
            pause.await;
        }
    }

    /// Only an agent answers a tunnel probe, so that probe alone cannot tell a stopped agent from a
    /// crashed host.
    async fn probe_suspect(
        &self,
        suspect: &mut Suspect,
        asker: NodeId,
        (name, gossip): (&str, SocketAddr),
    ) {
        let peer = Peer { asker, address: gossip.ip() };
        let is_silent = suspect.probe.is_silent(self.settings.local_address, gossip).await
            && self.prober.tunnels.ask(peer, SMALL_BYTES as usize).await.is_err();
        suspect.silent_rounds = if is_silent { suspect.silent_rounds.saturating_add(1) } else { 0 };
        if suspect.silent_rounds == SILENT_ROUNDS {
            let text = "has answered no probe for 30 s; connections to its backends are reset";
            let host = format!("host of {name}");
            self.settings.journal.record((Severity::Warning, Topic::Tunnel), None, &host, text);
        }
    }

    pub(crate) async fn report_failed_hosts(self: Arc<Self>) {
        let mut reported = FailedHosts::default();
        loop {
            let lost = reported.lost.clone();
            let has_returned = move |node: &Node, _| {
                let mut alive = node.db().members().filter(|one| one.state == MemberState::Alive);
                alive.any(|one| lost.contains(&one.addr.ip()))
            };
            let returned = self.core.wait_until(Duration::MAX, has_returned);
            tokio::select! {
                () = self.results.changed.notified() => {}
                Ok(_) = returned, if !reported.lost.is_empty() => {}
            }
            let hosts = self.failed_hosts().await;
            if hosts != reported {
                self.overlay.set_failed_hosts(hosts.clone()).await;
                reported = hosts;
            }
        }
    }

    async fn failed_hosts(&self) -> FailedHosts {
        let lost = locked(&self.results.lost).clone();
        let peers = [lost, self.down(Kind::Vxlan), self.down(Kind::Wireguard)];
        if peers.iter().all(BTreeSet::is_empty) {
            return FailedHosts::default();
        }
        let hosts = self.core.with_node(move |node, _| {
            let address = |id| Some(node.db().member(id)?.addr.ip());
            let [mut lost, vxlan_down, wireguard_down] =
                peers.map(|ids| ids.into_iter().filter_map(address).collect::<BTreeSet<_>>());
            // Gossip can show a recovery before the next probe does.
            for alive in node.db().members().filter(|one| one.state == MemberState::Alive) {
                lost.remove(&alive.addr.ip());
            }
            FailedHosts { lost, vxlan_down, wireguard_down }
        });
        hosts.await.unwrap_or_default()
    }
}
