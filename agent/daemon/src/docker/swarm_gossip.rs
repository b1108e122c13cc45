//! Keeps a Swarm worker behind NAT out of Docker's gossip (ADR 101).
//!
//! Before the first container of a network starts, Docker sends its tables to each other node, and
//! waits 30 s for that node to connect back. A rejected connection ends the wait immediately.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::timeout;
use weft_agent_docker::engine::{Part, Snapshot, Status};
use weft_api::control::AgentError;
use weft_api::{Space, Write};
use weft_datapath::firewall::swarm_gossip::{is_private, set_rejected};
use weft_datapath::kernel::namespace::Namespace;
use weft_node::mesh;

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::engine::EngineApi;

/// The record exists while the engine is a worker behind NAT. After a boot, the engine starts tasks
/// before the agent can read that from its API.
const KEY: &[u8] = b"swarm-gossip/rejected";
/// A worker receives no event when it joins or leaves a Swarm. The interval also limits how long
/// the rules are missing after another program has removed them.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the firewall rules up to date. The rules stay when the agent stops.
#[derive(Debug, Clone)]
pub(crate) struct SwarmGossipGuard {
    pub(crate) core: CoreHandle,
    pub(crate) engine: Arc<EngineApi>,
}

impl SwarmGossipGuard {
    /// Fails if the kernel refuses the rules. The supervisor retries, and doctor shows the error.
    pub(crate) async fn maintain(self) -> Answer<()> {
        let mut is_rejected = is_behind_nat(&self.core).await?;
        loop {
            let is_mesh_node = self.core.read_snapshot(is_mesh).await?;
            let snapshot = self.engine.subscribe().borrow().clone();
            let wanted = is_mesh_node && is_private_worker(&snapshot).unwrap_or(is_rejected);
            // The record outlasts the rules, so that the next start removes them after a crash.
            if wanted && !is_rejected {
                tracing::info!(
                    "rejecting Docker's gossip, because this Swarm worker is behind NAT"
                );
                self.store(true).await?;
                is_rejected = true;
            }
            if is_rejected {
                let applied = async { set_rejected(&Namespace::current()?, wanted).await }.await;
                applied.map_err(|error| {
                    AgentError::internal(format!("cannot update the rules for port 7946: {error}"))
                })?;
                if !wanted {
                    self.store(false).await?;
                    is_rejected = false;
                }
            }
            let has_changed =
                move |snapshot: &crate::core::Snapshot| is_mesh(snapshot) != is_mesh_node;
            tokio::select! {
                changed = self.core.wait_for_snapshot(Duration::MAX, has_changed) => {
                    changed?;
                }
                () = self.wait_for_engine(&snapshot), if is_mesh_node || is_rejected => {}
            }
        }
    }

    async fn store(&self, is_rejected: bool) -> Answer<()> {
        let value = is_rejected.then(Vec::new);
        self.core.persist([Write { space: Space::Controller, key: KEY.to_vec(), value }]).await
    }

    /// Waits for a new reading of the membership. `weft swarm setup` installs a plugin after the
    /// join, so a change of the plugins also requests one.
    async fn wait_for_engine(&self, seen: &Snapshot) {
        let mut snapshots = self.engine.subscribe();
        let has_read = |now: &Snapshot, part| now.read_at(part) != seen.read_at(part);
        let changed =
            |now: &Snapshot| has_read(now, Part::Membership) || has_read(now, Part::Plugins);
        drop(timeout(CHECK_INTERVAL, snapshots.wait_for(changed)).await);
        let now = snapshots.borrow().clone();
        if now.status == Status::Running && (has_read(&now, Part::Plugins) || !changed(&now)) {
            self.engine.refresh_later(Part::Membership, Instant::now());
        }
    }
}

/// Returns whether the engine is a Swarm worker behind NAT.
pub(crate) async fn is_behind_nat(core: &CoreHandle) -> Answer<bool> {
    Ok(!core.records(KEY).await?.is_empty())
}

fn is_mesh(snapshot: &crate::core::Snapshot) -> bool {
    snapshot.state().is_some_and(mesh::is_mesh_node)
}

/// Returns `None` while the engine's role is unknown.
fn is_private_worker(snapshot: &Snapshot) -> Option<bool> {
    let membership = snapshot.membership.get()?;
    if membership.is_standalone() || membership.is_manager {
        return Some(false);
    }
    membership.address().map(is_private)
}
