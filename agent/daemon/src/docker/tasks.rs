//! The plugin's background tasks. Each runs until the agent stops, and they start in any order.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use weft_agent_docker::coordinator::needs_engine;
use weft_agent_docker::engine::Follower;
use weft_node::migrations::unhashed_labels;

use super::State;
use super::deletions::{Attempts, Deletions};
use super::multicast::MulticastRoutes;
use super::names::NamePublisher;
use super::pools::Pools;
use super::provisioner::Provisioner;
use super::reconciler::Reconciler;
use crate::core::{CoreHandle, Snapshot};
use crate::engine::{EngineApi, Images};
use crate::networks::addresses::Addresses;
use crate::runtime::clock::sleep_until;
use crate::runtime::type_erasure::join_all;

/// The number of containers in which the agent looks for the engine's DNS server.
const PROBES_MAX: usize = 16;

#[derive(Debug)]
pub(crate) struct DockerTasks {
    pub(super) core: CoreHandle,
    pub(super) data_dir: PathBuf,
    pub(super) state: Arc<State>,
    pub(super) engine: Arc<EngineApi>,
    pub(super) addresses: Arc<Addresses>,
    pub(super) pools: Arc<Pools>,
    pub(super) deletions: Arc<Deletions>,
    pub(crate) provisioner: Arc<Provisioner>,
    pub(super) names: NamePublisher,
    pub(super) multicast: Arc<MulticastRoutes>,
    pub(crate) reconciler: Arc<Reconciler>,
}

impl DockerTasks {
    /// Follows the engine from its first call, or from when the cluster needs it.
    pub(crate) async fn follow_engine(self: Arc<Self>, joins_through_swarm: bool) {
        // The first inspections replace these labels. A node without a cluster has none.
        let inherited = self.core.read_endpoints(unhashed_labels).await;
        let images = Images::open(&self.data_dir, inherited.unwrap_or_default());
        let start = async {
            let mut sandboxes = self.names.engine_endpoints.sandboxes().await;
            sandboxes.retain(|path| !matches!(weft_agent_dns::open_namespace(path), Ok(None)));
            if !sandboxes.is_empty() {
                self.engine.update(Follower::handle_activity);
            }
            let mut seen = None;
            let is_needed = move |snapshot: &Snapshot| {
                seen.replace(snapshot.revision()) != seen
                    && needs_engine(snapshot.state(), joins_through_swarm)
            };
            if self.core.wait_for_snapshot(Duration::MAX, is_needed).await.is_ok() {
                self.engine.update(Follower::start);
            }
        };
        let serves_dns = || {
            Box::pin(async {
                let sandboxes = self.names.engine_endpoints.sandboxes().await.into_iter();
                let probes = sandboxes.take(PROBES_MAX).map(weft_agent_dns::engine_listens);
                join_all(probes).await.contains(&true)
            }) as BoxFuture<'_, bool>
        };
        tokio::join!(
            start,
            self.engine.follow(images, &serves_dns),
            self.names.run(self.engine.subscribe()),
            self.multicast.run(self.engine.subscribe())
        );
    }

    /// Releases unused addresses and pools, and deletes unused networks. An unresponsive member
    /// does not delay the addresses.
    pub(crate) async fn collect_garbage(self: Arc<Self>) {
        let networks = async {
            let mut attempts = Attempts::new();
            loop {
                let pools = self.pools.expire_pools().await;
                let pools = pools.map(|left| Instant::now() + Duration::from_secs(left.max(1)));
                let networks = self.deletions.delete_unused(&mut attempts).await;
                tokio::select! {
                    () = self.state.cluster_gc.notified() => {}
                    () = sleep_until(pools.into_iter().chain(networks).min()) => {}
                }
            }
        };
        let addresses = self.addresses.expire(self.pools.unused_s_max);
        tokio::join!(networks, addresses, self.pools.follow_subnets());
    }
}
