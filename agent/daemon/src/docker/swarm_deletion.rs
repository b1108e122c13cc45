//! Deletes the networks that a Swarm has removed, so that their names and subnets are free again.
//!
//! The deletion waits for the network's tasks to stop, except on failed nodes. Once a new network
//! needs the name or subnet, the deletion also stops waiting for hosts that the Swarm does not list
//! as `Ready` (ADR 39).

use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio::time::{Instant, sleep, timeout_at};
use weft_agent_client::engine::swarm::SwarmNode;
use weft_agent_diagnostics::doctor::overlap;
use weft_api::Definition;
use weft_api::control::ControlError;
use weft_api::plugin::network::NetworkRequest;
use weft_node::access::withdraw_all;
use weft_node::swarm::swarm_network_id;

use super::records::RetryPolicy;
use super::{Plugin, checked_id};
use crate::control::Answer;
use crate::definitions::AttachedMember;

/// How long a Swarm leader's request waits for the deletion of a removed network that has the
/// requested name or subnet.
///
/// The leader allocates nothing else meanwhile. If the request fails, the leader retries when a
/// task or network is removed, or after five minutes at most.
const DELETION_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between checks that the network is deleted.
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Plugin {
    /// Schedules the deletion of a network that the Swarm has removed. Its last tasks stop soon.
    pub(super) async fn free_network(&self, request: NetworkRequest) -> Answer<()> {
        let id = checked_id("NetworkID", &request.network_id)?;
        let writes = self.granted().end(id);
        self.core.persist(writes).await?;
        let definitions = self.definitions.all().await?;
        let of_swarm =
            definitions.into_iter().find(|definition| swarm_network_id(definition) == Some(id));
        let Some(definition) = of_swarm else { return Ok(()) };
        // Withdraw the network's exposure to hosts (`weft expose`) and its published services.
        // Either would block the deletion, although the Swarm has already removed the network.
        let network = definition.id;
        let withdrawn = self.core.with_node(move |node, now| withdraw_all(node, network, now));
        withdrawn.await?.map_err(|error| ControlError::internal(error.to_string()))?;
        self.retire(definition.id, RetryPolicy::Always).await
    }

    /// Waits until any removed Swarm network with this name or subnet has been deleted from Weft.
    /// The Swarm reports a network as removed before its last tasks have stopped, and a new network
    /// must not contain those tasks.
    pub(super) async fn await_deletion(
        &self,
        name: Option<&str>,
        pool: Option<IpNetwork>,
    ) -> Answer<()> {
        if self.pending_deletion(name, pool).await?.is_none() {
            return Ok(());
        }
        let nodes = self.read_swarm(|engine| async move { engine.swarm_nodes().await }).await;
        self.await_users(name, pool, nodes).await
    }

    /// Like `await_deletion`, but waits only for the members that `nodes`, the Swarm's node list,
    /// shows as `Ready`. If `nodes` is `None`, waits for all live members.
    pub(super) async fn await_users(
        &self,
        name: Option<&str>,
        pool: Option<IpNetwork>,
        nodes: Option<Vec<SwarmNode>>,
    ) -> Answer<()> {
        let deadline = Instant::now() + DELETION_TIMEOUT;
        while let Some(removed) = self.pending_deletion(name, pool).await? {
            let mut users = self.definitions.live_attached_members(removed.id).await?;
            users.retain(|user| nodes.as_ref().is_none_or(|nodes| is_ready_node(user, nodes)));
            if users.is_empty() {
                // Run on a separate task, so that the deadline does not cancel the deletion.
                let (networks, definition) = (self.networks.clone(), removed.clone());
                let deletion = async move { networks.delete_definition(&definition).await };
                let deletion = self.tasks.run(deletion);
                if matches!(timeout_at(deadline, deletion).await, Ok(Ok(Ok(())))) {
                    continue;
                }
            }
            if Instant::now() >= deadline {
                return Err(deletion_pending_error(&removed, &users));
            }
            sleep(DELETION_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns a removed Swarm network that has this name or overlaps this subnet.
    async fn pending_deletion(
        &self,
        name: Option<&str>,
        pool: Option<IpNetwork>,
    ) -> Answer<Option<Definition>> {
        let retiring = self.records().retiring();
        let conflicts = |definition: &Definition| {
            Some(definition.name.as_str()) == name
                || definition
                    .subnets
                    .iter()
                    .any(|subnet| pool.is_some_and(|pool| overlap(subnet.pool, pool)))
        };
        let definitions = self.definitions.all().await?;
        Ok(definitions.into_iter().find(|definition| {
            retiring.get(&definition.id) == Some(&RetryPolicy::Always) && conflicts(definition)
        }))
    }
}

/// Returns whether the Swarm can still stop a member's tasks.
fn is_ready_node(member: &AttachedMember, nodes: &[SwarmNode]) -> bool {
    let mut ready = nodes.iter().filter(|node| node.is_ready);
    ready.any(|node| node.address == Some(member.address) || node.name == member.name)
}

/// Builds the error for a removed Swarm network that blocks a new one.
fn deletion_pending_error(removed: &Definition, users: &[AttachedMember]) -> ControlError {
    let network = swarm_network_id(removed).unwrap_or_default();
    let names: Vec<&str> = users.iter().map(|user| user.name.as_str()).collect();
    let on = if names.is_empty() { String::new() } else { format!(" on `{}`", names.join("`, `")) };
    ControlError::unavailable(format!(
        "network `{}` still belongs to Swarm network `{network}`, which was removed but is \
         still in use{on}",
        removed.name
    ))
    .with_hint("the Swarm will try again when its last tasks have stopped")
}
