//! Probes the paths to the peers, and passes the verdicts to the table of peers (ADR 79 and 88).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use weft_agent_client::views::{Severity, Topic};
use weft_agent_prober::host_probe::HostProbe;
use weft_agent_prober::tunnels::Tunnels;
use weft_api::NodeId;
use weft_api::mesh::is_mesh_pair;
use weft_collections::SortedMap;
use weft_networkdb::{Member, MemberState};
use weft_node::Observation;
use weft_node::State;
use weft_node::reachability::Targets;
use weft_planner::FailedHosts;

use crate::core::{CoreHandle, Revision, Snapshot};
use crate::drivers::overlay_driver::OverlayDriver;
use crate::host::TunnelPaths;
use crate::runtime::settings::Settings;

/// How long after its start an agent may need until it can receive the replies to its probes.
pub(crate) const START_GRACE: Duration = Duration::from_secs(5);
/// The least and the most time between two readings of the peers to probe.
const REFRESH_MIN: Duration = Duration::from_millis(250);
const REFRESH_MAX: Duration = Duration::from_secs(5);
/// The interval between the probes of a failed peer's gossip port.
const GOSSIP_PROBE_INTERVAL: Duration = Duration::from_secs(5);
const CONCURRENT_PROBES_MAX: usize = 64;

/// Keeps the verdicts in the table of peers up to date.
#[derive(Debug)]
pub(crate) struct Failover {
    pub(crate) core: CoreHandle,
    pub(crate) overlay: OverlayDriver,
    pub(crate) settings: Arc<Settings>,
    pub(crate) tunnels: Arc<Tunnels>,
    pub(crate) paths: Arc<TunnelPaths>,
}

impl Failover {
    /// Sends and answers tunnel probes, until cancelled.
    pub(crate) async fn probe_tunnels(self: Arc<Self>) {
        let mut seen = self.refresh_targets().await;
        let follow_targets = async {
            loop {
                let earliest = Instant::now() + REFRESH_MIN;
                drop(timeout(REFRESH_MAX, self.core.changed_since(seen)).await);
                sleep_until(earliest).await;
                seen = self.refresh_targets().await;
            }
        };
        tokio::join!(self.tunnels.serve(), follow_targets);
    }

    /// A node outside a cluster responds to no probes. A stopping agent keeps its peers, because
    /// the kernel goes on answering them.
    async fn refresh_targets(&self) -> Option<Revision> {
        let read = self
            .core
            .read_snapshot(|snapshot| (snapshot.state().map(Targets::of), snapshot.revision()));
        let (targets, revision) = read.await.ok()?;
        let targets = targets.unwrap_or_default();
        let used = targets.tunnels.iter().filter(|(_, target)| target.is_used);
        self.paths.set_used(&used.map(|(tunnel, _)| tunnel.node).collect());
        self.tunnels.set_targets(targets);
        revision
    }

    /// Passes the verdicts to the table of peers, and the lost hosts to the data path, until
    /// cancelled.
    pub(crate) async fn apply_verdicts(self: Arc<Self>) {
        let (mut updates, mut applied) = (self.tunnels.verdicts(), FailedHosts::default());
        // The table keeps the previous agent's verdicts until the prober has started.
        drop(timeout(START_GRACE, updates.changed()).await);
        updates.mark_changed();
        while updates.changed().await.is_ok() {
            let verdicts = updates.borrow_and_update().clone();
            let hosts = verdicts.hosts.clone();
            self.core.notify(Observation::Verdicts(verdicts)).await;
            if hosts != applied {
                self.overlay.set_failed_hosts(hosts.clone()).await;
                applied = hosts;
            }
        }
    }

    /// Probes the gossip port of the peers that do not respond to gossip (ADR 48). Their kernel
    /// answers there even if only their agent would answer a tunnel probe.
    pub(crate) async fn probe_failed_peers(self: Arc<Self>) {
        let mut suspects: SortedMap<NodeId, HostProbe> = SortedMap::new();
        loop {
            if suspects.is_empty() {
                let exists = |snapshot: &Snapshot| {
                    snapshot.state().is_some_and(|it| it.members().any(is_suspect))
                };
                drop(self.core.wait_for_snapshot(Duration::MAX, exists).await);
            }
            let pause = sleep(GOSSIP_PROBE_INTERVAL);
            let failed = self.core.read(|state| {
                let failed = state.members().filter(|one| is_suspect(one));
                let target = |one: &Member| (one.id, one.name.clone(), HostCheck::of(state, one));
                failed.map(target).collect::<Vec<_>>()
            });
            let Self { tunnels, settings, .. } = &*self;
            let probes = stream::iter(failed.await.unwrap_or_default()).map(|(id, name, check)| {
                let mut probe = suspects.remove(&id).unwrap_or_default();
                async move {
                    let is_silent = match check {
                        HostCheck::GossipPort(at) => {
                            probe.is_silent(settings.local_address, at).await
                        }
                        HostCheck::Paths { are_silent } => are_silent,
                    };
                    if tunnels.note_gossip_probe(id, is_silent) {
                        let text =
                            "has answered no probe for 30 s; connections to its backends are reset";
                        let class = (Severity::Warning, Topic::Tunnel);
                        settings.journal.record(class, None, &format!("host of {name}"), text);
                    }
                    (id, probe)
                }
            });
            suspects = probes.buffer_unordered(CONCURRENT_PROBES_MAX).collect().await;
            pause.await;
        }
    }
}

/// How to find out whether a failed peer's host is running.
enum HostCheck {
    GossipPort(SocketAddr),
    /// The kernel at the other end of a mesh pair answers the probes of its paths.
    Paths {
        are_silent: bool,
    },
}

impl HostCheck {
    fn of(state: &State, peer: &Member) -> Self {
        let own = state.member(state.id());
        if !own.is_some_and(|own| is_mesh_pair(own.addr.ip(), peer.addr.ip())) {
            return Self::GossipPort(peer.addr);
        }
        Self::Paths {
            are_silent: state.peers().mesh_path(peer.id).is_some_and(|it| !it.has_path()),
        }
    }
}

const fn is_suspect(member: &Member) -> bool {
    matches!(member.state, MemberState::Suspect | MemberState::Failed)
}
