//! Makes up for the calls of a Swarm leader that were lost or refused, because the Swarm does not
//! repeat them by itself (ADR 49).

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use weft_agent_client::docker_networks::SWARM_OPTION;
use weft_agent_client::engine::{Engine, EngineError};
use weft_api::NodeId;
use weft_api::driver::Scope;
use weft_collections::SortedSet;
use weft_node::swarm::swarm_network_id;

use super::Plugin;
use super::swarm_listing::SwarmListing;
use crate::control::Answer;

/// Interval between searches for networks whose removal this agent missed.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between checks whether the Swarm should repeat refused calls.
const RETRY_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The longest interval between retries of refused calls while the cluster does not change.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);
/// The Swarm network that is created and removed to trigger a retry.
const TRIGGER_NETWORK: &str = "weft-retry-allocation";

/// The state whose change can end a refusal.
#[derive(Debug, PartialEq, Eq)]
struct Conditions {
    is_ready: bool,
    /// Each member, and whether it is live.
    members: SortedSet<(NodeId, bool)>,
    networks: BTreeSet<String>,
}

impl Plugin {
    /// On a manager, retires the networks that the Swarm no longer has.
    pub(super) async fn follow_removals(&self) -> Infallible {
        let mut connections = self.state.polled_engine.subscribe();
        loop {
            tokio::select! {
                () = sleep(REMOVAL_POLL_INTERVAL) => {}
                _ = connections.changed() => {}
                () = self.await_duplicate() => {}
            }
            if let Err(error) = self.retire_unlisted().await {
                tracing::debug!(%error, "cannot look for removed Swarm networks");
            }
        }
    }

    /// Waits for a change after which two networks exist for one Swarm network.
    async fn await_duplicate(&self) {
        loop {
            self.definitions.changed().await;
            let all = self.definitions.all().await.unwrap_or_default();
            let mut seen = SortedSet::new();
            if !all.iter().filter_map(swarm_network_id).all(|id| seen.insert(id)) {
                return;
            }
        }
    }

    async fn retire_unlisted(&self) -> Answer<()> {
        // Read the definitions first, so that none is newer than the Swarm's list.
        let all = self.definitions.all().await?;
        let engine = self.state.polled_engine.borrow().clone();
        let is_needed = all.iter().any(|one| one.options.contains_key(SWARM_OPTION));
        let Some(engine) = engine.filter(|_| is_needed) else { return Ok(()) };
        if !engine.host().await.is_ok_and(|host| host.swarm.is_manager) {
            return Ok(());
        }
        let Ok(listing) = SwarmListing::read(&engine).await else { return Ok(()) };
        for definition in all.iter().filter(|one| !self.is_retired(one)) {
            if listing.owns(definition) && listing.lacks(definition) {
                self.end_grants(swarm_network_id(definition).unwrap_or_default()).await?;
                self.handle_removal(definition).await?;
            } else if listing.has_replaced(definition, &all) {
                self.networks.delete_removed(definition).await?;
            }
        }
        Ok(())
    }

    /// Makes the Swarm repeat its refused calls whenever their cause may have passed.
    pub(super) async fn retry_refused(&self) -> Infallible {
        // Calls may have failed while the agent was down.
        let mut is_due = true;
        let mut last: Option<(Conditions, Instant)> = None;
        let mut delay = RETRY_POLL_INTERVAL;
        loop {
            sleep(RETRY_POLL_INTERVAL).await;
            is_due |= self.state.refusals.take_retriable();
            let serves_swarm =
                self.scope == Scope::Global || self.state.has_relay.load(Ordering::Relaxed);
            let engine = self.state.polled_engine.borrow().clone();
            let Some(engine) = engine.filter(|_| is_due && serves_swarm) else { continue };
            let Ok(now) = self.conditions().await else { continue };
            match last.as_ref().filter(|(then, _)| *then == now).map(|(_, at)| at.elapsed()) {
                Some(waited) if waited < delay => continue,
                Some(waited) if waited < RETRY_INTERVAL * 2 => {
                    delay = (delay * 2).min(RETRY_INTERVAL);
                }
                Some(_) | None => delay = RETRY_POLL_INTERVAL,
            }
            match has_unallocated(&engine).await {
                Ok(true) => {
                    last = Some((now, Instant::now()));
                    let triggered = trigger_retry(&engine).await.inspect_err(|error| {
                        tracing::warn!(%error, "cannot make the Swarm retry its allocations");
                    });
                    is_due = triggered.is_err();
                }
                Ok(false) => (is_due, last) = (false, None),
                Err(error) => tracing::debug!(%error, "cannot read the Swarm's objects"),
            }
        }
    }

    async fn conditions(&self) -> Answer<Conditions> {
        let read = self.core.with_node(|node, _| {
            let db = node.db();
            let members = db.members().filter(|member| !member.state.is_gone());
            Conditions {
                is_ready: db.is_ready(),
                members: members.map(|member| (member.id, member.state.is_live())).collect(),
                networks: db.definitions().map(|network| network.name.clone()).collect(),
            }
        });
        read.await
    }
}

/// Returns whether the engine is a manager, and a network or task waits for its allocation.
pub(crate) async fn has_unallocated(engine: &Engine) -> Result<bool, EngineError> {
    if !engine.host().await?.swarm.is_manager {
        return Ok(false);
    }
    if engine.swarm_networks().await?.iter().any(|network| network.driver.is_empty()) {
        return Ok(true);
    }
    let tasks: Vec<Value> = engine.read("/tasks").await?;
    Ok(tasks.iter().any(|task| task["Status"]["State"] == "new"))
}

/// Creates and removes a network, because the leader retries all failed allocations after a
/// removal. A bridge network without tasks has no subnet, and exists on no host.
async fn trigger_retry(engine: &Engine) -> Result<(), EngineError> {
    tracing::info!("making the Swarm retry its allocations");
    let network = json!({"Name": TRIGGER_NETWORK, "Driver": "bridge", "Scope": "swarm"});
    // The creation fails if an interrupted attempt has left the network.
    let created = engine.send("/networks/create", &network).await;
    let removed = engine.delete(&format!("/networks/{TRIGGER_NETWORK}")).await;
    removed.map_err(|error| created.err().unwrap_or(error))
}
