//! Checks the tunnel to one peer after the other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use weft_agent_client::views::{Severity, Topic};
use weft_agent_diagnostics::doctor::tunnels::{self, Outcome, PeerProbe};
use weft_agent_diagnostics::tunnels::{Path, Peer, ends};
use weft_api::NodeId;
use weft_api::control::{Check, CheckStatus};
use weft_collections::{SharedSort, SortedSet};
use weft_networkdb::MemberState;

use super::Monitor;
use crate::control::Answer;
use crate::runtime::locks::locked;

/// The minimum time between two probes, to any peers.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum duration of a round, which probes each peer once.
const ROUND_MIN: Duration = Duration::from_secs(5);
/// The size of most probes. Full-size probes are sent so rarely that they use no more bandwidth
/// than the small ones.
pub(super) const SMALL_BYTES: u32 = 128;
/// Time limit for finding out why a probe failed.
const EXPLORE_TIMEOUT: Duration = Duration::from_secs(4);
/// The interval between checks of the WireGuard sessions. It is longer than the interval at which
/// the agent starts a handshake with each peer.
const SESSION_INTERVAL: Duration = Duration::from_secs(25);

/// The kinds of tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Vxlan,
    Wireguard,
}

impl Kind {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Vxlan => "vxlan",
            Self::Wireguard => "wireguard",
        }
    }
}

/// The result of a tunnel's last check.
#[derive(Debug, Default)]
pub(super) struct Status {
    pub(super) problem: Option<Check>,
    /// The tunnel drops only large packets, so only a full-size probe can show that it has
    /// recovered.
    pub(super) is_narrow: bool,
    /// In the last round, the peer's agent responded neither to the probe nor to a request.
    was_silent: bool,
}

struct Target {
    id: NodeId,
    name: String,
    peer: Peer,
    port: u16,
}

impl Monitor {
    pub(crate) async fn monitor_vxlan(self: Arc<Self>) {
        // Delay the first round, so that peers have time to notice that this agent has started.
        let mut next_round = Instant::now() + ROUND_MIN;
        for round in 0_usize.. {
            sleep_until(next_round).await;
            next_round = Instant::now() + ROUND_MIN;
            let (targets, size) = self.probe_targets().await.unwrap_or_default();
            self.retain_tunnels(Kind::Vxlan, &targets.iter().map(|target| target.id).collect());
            let stride = size.div_ceil(SMALL_BYTES).max(1) as usize;
            for (index, target) in targets.iter().enumerate() {
                let next = Instant::now() + PROBE_INTERVAL;
                self.check_tunnel(target, size, (index + round) % stride == 0).await;
                sleep_until(next).await;
            }
        }
    }

    /// Returns the live peers that answer probes, and the size of a container's largest packet.
    async fn probe_targets(&self) -> Answer<(Vec<Target>, u32)> {
        let networks = self.core.with_node(|node, _| {
            let definitions = node.db().definitions();
            definitions.map(|one| (one.is_encrypted(), one.mtu)).collect::<Vec<_>>()
        });
        let networks = networks.await?;
        // Probe nothing if no network uses VXLAN, because a firewall may then block the VXLAN port.
        if networks.iter().all(|(is_encrypted, _)| *is_encrypted)
            || self.prober.tunnels.broken().is_some()
        {
            return Ok(Default::default());
        }
        let targets = self.core.with_node(|node, _| {
            let (asker, ports) = (node.id(), ends::ports(node));
            let alive = node.db().members().filter(|one| one.state == MemberState::Alive);
            let targets = alive.filter(|one| one.id != asker).filter_map(|one| {
                let (peer, port) = (Peer { asker, address: one.addr.ip() }, *ports.get(&one.id)?);
                Some(Target { id: one.id, name: one.name.clone(), peer, port })
            });
            let mut targets: Vec<Target> = targets.collect();
            // Each node begins with the peer whose id follows its own, so that no peer is probed by
            // all nodes at once.
            targets.shared_sort_by_key(|target| (target.id < asker, target.id));
            targets
        });
        Ok((targets.await?, self.prober.full_size(networks.into_iter().map(|(_, mtu)| mtu))))
    }

    async fn check_tunnel(&self, target: &Target, size: u32, is_full_size: bool) {
        let key = (target.id, Kind::Vxlan);
        let known = locked(&self.results.tunnels)
            .get(&key)
            .and_then(|status| status.problem.as_ref().map(|_| status.is_narrow));
        let bytes = if is_full_size { size } else { SMALL_BYTES };
        let passes = self.prober.tunnels.ask(target.peer, bytes as usize).await.is_ok();
        if !passes {
            // NAT may have given the peer a new source address, which the VXLAN filter rejects.
            let id = target.id;
            let ask = self
                .core
                .with_node(move |node, now| node.with_db(now, |db| db.request_stream(id, now)));
            drop(ask.await);
        }
        let status = match (passes, known) {
            (true, Some(true)) if !is_full_size => return,
            (true, _) => Status::default(),
            (false, Some(is_narrow)) if !is_narrow || is_full_size => return,
            (false, _) => match self.confirm_failure(target, size).await {
                Some(status) => status,
                None => return,
            },
        };
        self.set_tunnel(key, &target.name, status);
    }

    /// Probes a tunnel thoroughly to confirm a failure.
    ///
    /// Returns `None` if the peer's agent was not ready to answer probes the whole time, as during
    /// its restart. A live peer that ignores status requests for two rounds is probed anyway: it is
    /// unreachable from this node only, or runs release 0.2.0.
    async fn confirm_failure(&self, target: &Target, size: u32) -> Option<Status> {
        let before = self.prober.probe_status(target.id).await.ok();
        let was_silent = {
            let mut all = locked(&self.results.tunnels);
            let status = all.entry((target.id, Kind::Vxlan)).or_default();
            std::mem::replace(&mut status.was_silent, before.is_none())
        };
        if !before.map_or(was_silent, |since| since.is_some()) {
            return None;
        }
        let (queue, deadline) =
            (self.prober.uplink_queue().await, Instant::now() + EXPLORE_TIMEOUT);
        let outcome =
            self.prober.try_path(target.id, target.peer, Some(target.port), size, deadline).await;
        if outcome == Outcome::Late || self.prober.probe_status(target.id).await.ok() != before {
            return None;
        }
        let (settings, queue) =
            (self.prober.probe_settings(size).await, [queue, self.prober.uplink_queue().await]);
        let probe = PeerProbe { id: target.id, name: target.name.clone(), outcome };
        let mut problem = tunnels::peer_check(&settings, &probe);
        if let Some((check, (detail, hint))) =
            problem.as_mut().zip(tunnels::congestion(&settings, outcome, queue))
        {
            (check.detail, check.hint) = (detail, Some(hint));
        }
        let is_narrow = matches!(outcome, Outcome::Path(Path::Narrow { .. }));
        Some(Status { problem, is_narrow, was_silent: false })
    }

    /// Reports a peer that has no WireGuard session in two consecutive checks.
    pub(crate) async fn monitor_wireguard(self: Arc<Self>) {
        let mut suspects = SortedSet::new();
        loop {
            sleep(SESSION_INTERVAL).await;
            let sessions = self.wireguard.session_checks().await;
            self.retain_tunnels(Kind::Wireguard, &sessions.iter().map(|(id, ..)| *id).collect());
            let earlier = std::mem::take(&mut suspects);
            for (id, name, problem) in sessions {
                suspects.extend(problem.as_ref().map(|_| id));
                if problem.is_none() || earlier.contains(&id) {
                    self.set_tunnel(
                        (id, Kind::Wireguard),
                        &name,
                        Status { problem, ..Status::default() },
                    );
                }
            }
        }
    }

    /// Drops the status of this kind of tunnel for all nodes except `peers`. No event is recorded,
    /// because a node's failure is already reported as a membership event.
    fn retain_tunnels(&self, kind: Kind, peers: &BTreeSet<NodeId>) {
        locked(&self.results.tunnels).retain(|key, _| key.1 != kind || peers.contains(&key.0));
        self.results.changed.notify_one();
    }

    fn set_tunnel(&self, key: (NodeId, Kind), peer: &str, status: Status) {
        let (problem, is_narrow) = (status.problem.clone(), status.is_narrow);
        let before = locked(&self.results.tunnels).insert(key, status);
        self.results.changed.notify_one();
        // Report a new problem if the tunnel changes between dropping only large packets and
        // dropping all packets.
        let before = before.filter(|before| problem.is_none() || before.is_narrow == is_narrow);
        let (severity, text) = match (before.and_then(|before| before.problem), problem) {
            (None, Some(check)) if check.status == CheckStatus::Fail => {
                (Severity::Error, format!("is down: {}", check.detail))
            }
            (None, Some(check)) => (Severity::Warning, format!("is degraded: {}", check.detail)),
            (Some(_), None) => (Severity::Info, "is up again".to_owned()),
            (None, None) | (Some(_), Some(_)) => return,
        };
        let kind = if key.1 == Kind::Wireguard { "encrypted tunnel" } else { "tunnel" };
        let journal = &self.settings.journal;
        journal.record((severity, Topic::Tunnel), None, &format!("{kind} to {peer}"), &text);
    }
}
