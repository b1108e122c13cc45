//! Explains the tunnels that the prober finds down, records their events, and checks their MTU.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval_at};
use weft_agent_client::views::{Condition, Finding, PathKind, PathView, Severity, Topic};
use weft_agent_diagnostics::doctor::encryption::no_keys;
use weft_agent_diagnostics::doctor::paths;
use weft_agent_diagnostics::doctor::tunnels::{self, Outcome, PeerProbe};
use weft_agent_prober::tunnels::{Path, Peer};
use weft_api::Definition;
use weft_api::control::CheckStatus;
use weft_collections::{SharedSort, SortedMap};
use weft_networkdb::MemberState;
use weft_node::Observation;
use weft_node::peers::{Transport, Tunnel, Verdict};

use super::Monitor;
use crate::control::Answer;
use crate::runtime::locks::locked;

/// The longest time between two checks of all tunnels.
const ROUND: Duration = Duration::from_secs(5);
/// The interval between full-size probes, which go to one peer after the other.
const FULL_SIZE_INTERVAL: Duration = Duration::from_secs(10);
/// Time limit for finding out why a probe failed.
const EXPLORE_TIMEOUT: Duration = Duration::from_secs(4);
/// WireGuard starts a new handshake after 15 s without a reply, and repeats it after 5 s.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);

/// The result of a tunnel's last check.
#[derive(Debug, Default)]
pub(super) struct Status {
    pub(super) problem: Option<Finding>,
    /// The tunnel drops only large packets, so only a full-size probe can show that it has
    /// recovered.
    is_narrow: bool,
    /// The tunnel loses some flows, so only many probes can show that it has recovered.
    is_lossy: bool,
    /// In the last round, the peer's agent responded neither to the probe nor to a request.
    was_silent: bool,
}

struct Target {
    tunnel: Tunnel,
    name: String,
    peer: Peer,
    port: u16,
    verdict: Verdict,
    /// Only a mesh pair has one.
    path: Option<PathView>,
}

impl Target {
    /// Explains an encrypted tunnel that is down. Returns `None` while its path may be changing.
    fn encrypted_fault(&self) -> Option<Finding> {
        match &self.path {
            Some(PathView { kind: PathKind::Pending, .. }) => None,
            Some(path @ PathView { kind: PathKind::None, .. }) => {
                let (detail, hint) = paths::no_path(&self.name, path);
                Some(Finding::fail(Condition::PathMissing(&self.name), detail, hint))
            }
            Some(_) | None => Some(no_keys(&self.name, self.port)),
        }
    }
}

impl Monitor {
    pub(crate) async fn monitor_tunnels(self: Arc<Self>) {
        let (mut verdicts, mut down_since) = (self.prober.tunnels.verdicts(), SortedMap::new());
        let mut rounds = interval_at(Instant::now() + ROUND, ROUND);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut full_size_at, mut last_full_size) = (Instant::now() + ROUND, None);
        loop {
            tokio::select! {
                _ = rounds.tick() => {}
                Ok(()) = verdicts.changed() => rounds.reset(),
            }
            let all = verdicts.borrow_and_update().tunnels.clone();
            down_since.retain(|tunnel, _| all.get(tunnel) == Some(&Verdict::Down));
            let (targets, size) = self.targets(all).await.unwrap_or_default();
            let (encrypted, plain): (Vec<_>, Vec<_>) =
                targets.into_iter().partition(|it| it.tunnel.transport == Transport::WireGuard);
            for target in encrypted {
                let tunnel = target.tunnel;
                let problem = match target.verdict {
                    Verdict::Down => {
                        let since = *down_since.entry(tunnel).or_insert_with(Instant::now);
                        if since.elapsed() < HANDSHAKE_TIMEOUT {
                            continue;
                        }
                        target.encrypted_fault()
                    }
                    Verdict::Silent | Verdict::Flapping => continue,
                    Verdict::Up => None,
                };
                self.set_tunnel(tunnel, &target.name, Status { problem, ..Status::default() });
            }
            let mut full_size = None;
            if full_size_at <= Instant::now() {
                // Each node begins after its own id, so that no peer is probed by all at once.
                let next = |it: &&Target| it.tunnel.node > last_full_size.unwrap_or(it.peer.asker);
                full_size = plain.iter().find(next).or(plain.first()).map(|it| it.tunnel.node);
                (full_size_at, last_full_size) = (Instant::now() + FULL_SIZE_INTERVAL, full_size);
            }
            for target in &plain {
                self.check_tunnel(target, size, full_size == Some(target.tunnel.node)).await;
            }
        }
    }

    /// Returns the live peers with a verdict, and the size of a container's largest packet.
    ///
    /// Drops the status of all other tunnels. No event is recorded, because a node's failure is
    /// already reported as a membership event.
    async fn targets(&self, verdicts: SortedMap<Tunnel, Verdict>) -> Answer<(Vec<Target>, u32)> {
        let read = self.core.read(move |state| {
            let targets = verdicts.into_iter().filter_map(|(tunnel, verdict)| {
                let id = tunnel.node;
                let member = state.member(id).filter(|one| one.state == MemberState::Alive)?;
                let peer = Peer { asker: state.id(), address: member.addr.ip() };
                let port = state.peers().get(id)?.selected_path(tunnel.transport)?.endpoint.port();
                let (name, path) = (member.name.clone(), paths::of(state, id));
                Some(Target { tunnel, name, peer, port, verdict, path })
            });
            (targets.collect::<Vec<_>>(), self.prober.full_size(state, Definition::OVERLAY))
        });
        let (targets, size) = read.await?;
        let tunnels: BTreeSet<_> = targets.iter().map(|target| target.tunnel).collect();
        locked(&self.results.tunnels).retain(|tunnel, _| tunnels.contains(tunnel));
        Ok((targets, size))
    }

    async fn check_tunnel(&self, target: &Target, size: u32, is_full_size: bool) {
        let known = locked(&self.results.tunnels).get(&target.tunnel).and_then(|status| {
            status.problem.as_ref().map(|_| (status.is_narrow, status.is_lossy))
        });
        let passes = match (target.verdict, known) {
            (Verdict::Silent | Verdict::Flapping, _) => return,
            (Verdict::Down, _) => {
                self.core.notify(Observation::TunnelDown(target.tunnel.node)).await;
                if known == Some((false, false)) {
                    return;
                }
                false
            }
            (_, Some((true, _) | (_, true))) if !is_full_size => return,
            (_, Some((_, true))) => false,
            _ => !is_full_size || self.prober.tunnels.ask(target.peer, size as usize).await.is_ok(),
        };
        let status =
            if passes { Some(Status::default()) } else { self.confirm_failure(target, size).await };
        if let Some(status) = status {
            self.set_tunnel(target.tunnel, &target.name, status);
        }
    }

    /// Probes a tunnel thoroughly to confirm a failure.
    ///
    /// Returns `None` if the peer's agent was not ready to answer probes the whole time, as during
    /// its restart. A live peer that ignores status requests for two rounds is probed anyway: it is
    /// unreachable from this node only.
    async fn confirm_failure(&self, target: &Target, size: u32) -> Option<Status> {
        let id = target.tunnel.node;
        let before = self.prober.probe_status(id).await.ok();
        let was_silent = {
            let mut all = locked(&self.results.tunnels);
            let status = all.entry(target.tunnel).or_default();
            std::mem::replace(&mut status.was_silent, before.is_none())
        };
        if !before.map_or(was_silent, |since| since.is_some()) {
            return None;
        }
        let (queue, deadline) =
            (self.prober.uplink_queue().await, Instant::now() + EXPLORE_TIMEOUT);
        let path = self.prober.try_path(id, target.peer, Some(target.port), size, deadline);
        let loss = self.prober.lost_flows(target.peer, Some(target.port));
        let (outcome, loss) = tokio::join!(path, loss);
        if outcome == Outcome::Late || self.prober.probe_status(id).await.ok() != before {
            return None;
        }
        let (settings, queue) =
            (self.prober.probe_settings(size).await, [queue, self.prober.uplink_queue().await]);
        let probe = PeerProbe { id, name: target.name.clone(), outcome };
        let lossy = loss.map(|percent| tunnels::lossy(&target.name, percent));
        let mut problem = lossy.or_else(|| tunnels::peer_check(&settings, &probe));
        if let Some((check, (detail, hint))) =
            problem.as_mut().zip(tunnels::congestion(&settings, outcome, queue))
        {
            let condition = Condition::TunnelCongested(&target.name);
            *check = Finding::new(condition, check.status, detail, Some(hint));
        }
        let is_narrow = loss.is_none() && matches!(outcome, Outcome::Path(Path::Narrow { .. }));
        Some(Status { problem, is_narrow, is_lossy: loss.is_some(), was_silent: false })
    }

    /// Returns the checks of the tunnels that new connections avoid although they look healthy.
    pub(in crate::diagnostics) async fn avoided_tunnels(&self) -> Vec<Finding> {
        let all = self.prober.tunnels.verdicts().borrow().tunnels.clone();
        let (mut targets, _) = self.targets(all).await.unwrap_or_default();
        targets.shared_sort_by_key(|it| (it.tunnel.transport, it.tunnel.node));
        let mut checks = Vec::new();
        for target in &targets {
            let &Target { tunnel, verdict, .. } = target;
            if verdict == Verdict::Flapping {
                checks.push(tunnels::flapping(&target.name));
            } else if verdict == Verdict::Down && tunnel.transport == Transport::WireGuard {
                checks.extend(target.encrypted_fault());
            }
        }
        checks
    }

    fn set_tunnel(&self, tunnel: Tunnel, peer: &str, status: Status) {
        let (problem, partial) = (status.problem.clone(), (status.is_narrow, status.is_lossy));
        let before = locked(&self.results.tunnels).insert(tunnel, status);
        // Report a new problem if the tunnel changes between dropping only some packets and
        // dropping all packets.
        let before =
            before.filter(|it| problem.is_none() || (it.is_narrow, it.is_lossy) == partial);
        let (severity, text) = match (before.and_then(|before| before.problem), problem) {
            (None, Some(check)) if check.status == CheckStatus::Fail && !partial.1 => {
                (Severity::Error, format!("is down: {}", check.detail))
            }
            (None, Some(check)) => (Severity::Warning, format!("is degraded: {}", check.detail)),
            (Some(_), None) => (Severity::Info, "is up again".to_owned()),
            (None, None) | (Some(_), Some(_)) => return,
        };
        let kind =
            if tunnel.transport == Transport::WireGuard { "encrypted tunnel" } else { "tunnel" };
        let journal = &self.settings.journal;
        journal.record((severity, Topic::Tunnel), None, &format!("{kind} to {peer}"), &text);
    }
}
