//! Deletes the networks that no engine uses any more, so that their names and subnets are free.
//!
//! The deletion of a network that a Swarm has removed waits for its tasks on live nodes, but only
//! until a new network needs the name or subnet. The remaining tasks then keep their devices until
//! they stop (ADR 49).

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use ipnetwork::IpNetwork;
use weft_agent_client::backoff::Backoff;
use weft_agent_client::docker_networks::is_provisioned;
use weft_agent_docker::swarm::Remnants;
use weft_api::control::AgentError;
use weft_api::plugin::network::NetworkRequest;
use weft_api::{Definition, NetworkId};
use weft_collections::SortedMap;
use weft_node::access::withdraw_all;
use weft_node::swarm::swarm_network_id;

use super::network_match::{has_name_or_subnet, is_created_by_docker};
use super::provisioner::Provisioner;
use super::records::RetryPolicy;
use super::swarm::read_swarm;
use super::transient::concurrent_change;
use super::{State, checked_id};
use crate::control::{Answer, ErrorKind};
use crate::core::definitions::Definitions;
use crate::core::{CoreHandle, failed_nodes};
use crate::endpoints::docker::Holds;
use crate::engine::{EngineApi, swarm_listing};
use crate::networks::Networks;

/// The delays between attempts to delete a network that other nodes may still use.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
/// The delays between attempts to delete a network that the Swarm has removed.
const SWARM_RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));
/// The number of attempts to delete a network that other nodes may still use. This node then gives
/// up, and the last node that uses the network deletes it later.
const BRIEF_ATTEMPTS: u32 = 6;
const CONCURRENT_MAX: usize = 16;

/// The networks pending deletion, each with its attempt count, its delays and its next attempt.
pub(super) type Attempts = SortedMap<NetworkId, (u32, Backoff, Instant)>;

#[derive(Debug)]
pub(super) struct Deletions {
    pub(super) core: CoreHandle,
    pub(super) definitions: Arc<Definitions>,
    pub(super) networks: Arc<Networks>,
    pub(super) holds: Arc<Holds>,
    pub(super) engine: Arc<EngineApi>,
    pub(super) provisioner: Arc<Provisioner>,
    pub(super) state: Arc<State>,
}

impl Deletions {
    /// Schedules a network for deletion once it is unused.
    pub(super) async fn retire(&self, network: NetworkId, policy: RetryPolicy) -> Answer<()> {
        let write = self.state.records().retire(network, policy);
        self.core.persist([write]).await?;
        self.state.cluster_gc.notify_one();
        Ok(())
    }

    /// Deletes the unused networks with this name or subnet whose deletion is already scheduled or
    /// proposed, so that a new network neither joins them nor conflicts with them.
    pub(super) async fn finish_deletions(
        &self,
        name: Option<&str>,
        pool: Option<IpNetwork>,
    ) -> Answer<()> {
        let retiring = self.state.records().retiring();
        for old in self.definitions.all().await? {
            if has_name_or_subnet(&old, name, pool)
                && is_created_by_docker(&old)
                && (retiring.contains_key(&old.id) || self.definitions.is_ending(old.id).await?)
            {
                self.networks.delete_if_unused(old.id).await?;
            }
        }
        Ok(())
    }

    /// Deletes an unused network that was created for Docker, so that it can be recreated with
    /// different settings. Returns `false` if the network is in use or was not created for Docker.
    ///
    /// A Swarm network may be unused only temporarily, while it has no tasks. It is therefore
    /// deleted only if the request is for that same Swarm network, whose id is `swarm`.
    pub(super) async fn replace(
        &self,
        definition: &Definition,
        swarm: Option<&str>,
    ) -> Answer<bool> {
        let is_anothers = swarm_network_id(definition).is_some_and(|theirs| Some(theirs) != swarm);
        if !is_created_by_docker(definition)
            || is_anothers
            || (swarm.is_none() && is_provisioned(&definition.options))
            || self.holds.is_held(definition.id).await?
            || !self.definitions.attached_members(definition.id).await?.is_empty()
        {
            return Ok(false);
        }
        self.networks.delete_if_unused(definition.id).await
    }

    /// Makes the attempts that are due, and returns the time of the next one.
    pub(super) async fn delete_unused(&self, attempts: &mut Attempts) -> Option<Instant> {
        let (retiring, now) = (self.state.records().retiring(), Instant::now());
        attempts.retain(|network, _| retiring.contains_key(network));
        let due = retiring.into_iter().filter_map(|(network, policy)| {
            let first = if policy == RetryPolicy::Always { SWARM_RETRY } else { RETRY };
            let (count, backoff, due) = attempts.get(&network).copied().unwrap_or((0, first, now));
            let is_last = policy == RetryPolicy::Briefly && count >= BRIEF_ATTEMPTS;
            (due <= now).then_some(async move {
                (network, count, backoff, self.is_deleted(network, is_last).await)
            })
        });
        let tried = stream::iter(due.collect::<Vec<_>>()).buffer_unordered(CONCURRENT_MAX);
        for (network, count, mut backoff, is_done) in tried.collect::<Vec<_>>().await {
            let due = Instant::now() + backoff.next_delay();
            attempts.insert(network, (count + 1, backoff, due));
            if is_done {
                let write = self.state.records().retired(network);
                attempts.remove(&network);
                if let Err(error) = self.core.persist([write]).await {
                    tracing::warn!(%error, "cannot persist network deletion");
                }
            }
        }
        attempts.values().map(|(.., due)| *due).min()
    }

    /// Tries to delete a network. Returns `true` if no further attempt is needed.
    async fn is_deleted(&self, network: NetworkId, is_last: bool) -> bool {
        if matches!(self.definitions.get(network).await, Ok(None)) {
            return true;
        }
        match self.networks.delete_if_unused(network).await {
            Ok(deleted) => deleted || is_last,
            // The network does not exist, for example because this node has left its cluster.
            Err(error) if error.kind() == ErrorKind::NotFound => true,
            // An unresponsive member may or may not use the network, so retry until it responds.
            Err(error) => {
                tracing::debug!(%network, %error, "network not deleted yet");
                false
            }
        }
    }

    /// Releases what remains of deleted Swarm networks. A former leader gets no `FreeNetwork`.
    pub(super) async fn release_deleted(&self) -> Answer<()> {
        let registered = self.state.granted().registered();
        for (pool, swarm_network) in registered {
            let current = self.definitions.with_subnet(pool).await?;
            let is_anothers = |id: &str| id != swarm_network;
            if current.is_none_or(|one| swarm_network_id(&one).is_some_and(is_anothers)) {
                self.end_grants(&swarm_network).await?;
            }
        }
        self.holds.release_deleted().await
    }

    /// Handles a network that the Swarm's list lacks.
    pub(super) async fn retire_unlisted(&self, definition: &Definition) -> Answer<()> {
        if self.is_retired(definition) {
            return Ok(());
        }
        self.end_grants(swarm_network_id(definition).unwrap_or_default()).await?;
        self.handle_removal(definition).await
    }

    pub(super) async fn delete_duplicate(&self, definition: &Definition) -> Answer<()> {
        if !self.is_retired(definition) {
            self.networks.delete_removed(definition).await?;
        }
        Ok(())
    }

    /// Schedules the deletion of a network that the Swarm has removed. Its last tasks stop soon.
    pub(super) async fn free_network(&self, request: NetworkRequest) -> Answer<()> {
        let id = checked_id("NetworkID", &request.network_id)?;
        self.end_grants(id).await?;
        for definition in self.definitions.all().await? {
            if swarm_network_id(&definition) == Some(id) {
                self.handle_removal(&definition).await?;
            }
        }
        Ok(())
    }

    /// Drops the record of the addresses that were granted for a removed Swarm network.
    pub(super) async fn end_grants(&self, swarm_network: &str) -> Answer<()> {
        let writes = self.state.granted().end(swarm_network);
        self.core.persist(writes).await
    }

    /// Retires a network that the Swarm has removed, unless the agents must create it again.
    pub(super) async fn handle_removal(&self, definition: &Definition) -> Answer<()> {
        if is_provisioned(&definition.options) {
            self.provisioner.request_round();
            return Ok(());
        }
        self.retire_removed(definition).await
    }

    /// Schedules a removed network's deletion for when its tasks have stopped.
    async fn retire_removed(&self, definition: &Definition) -> Answer<()> {
        // Withdraw the network's exposure to hosts (`weft expose`) and its published services.
        // Either would block the deletion, although the Swarm has already removed the network.
        let network = definition.id;
        let withdrawn = self.core.write(move |state| withdraw_all(state, network));
        withdrawn.await?.map_err(|error| AgentError::internal(error.to_string()))?;
        self.retire(definition.id, RetryPolicy::Always).await
    }

    /// Deletes the removed Swarm networks that have this name or overlap this subnet.
    pub(super) async fn delete_predecessors(
        &self,
        name: Option<&str>,
        pool: Option<IpNetwork>,
    ) -> Answer<()> {
        for definition in self.definitions.all().await? {
            let Some(id) = swarm_network_id(&definition) else { continue };
            // A network with `--docker` keeps its subnet until it is restored under its name.
            let pool = pool.filter(|_| !is_provisioned(&definition.options));
            if !has_name_or_subnet(&definition, name, pool) {
                continue;
            }
            if !self.is_retired(&definition) {
                if self.missed_removal(&definition).await? != Some(true) {
                    continue;
                }
                self.end_grants(id).await?;
                self.retire_removed(&definition).await?;
            }
            self.networks.delete_removed(&definition).await?;
        }
        Ok(())
    }

    /// Returns whether this node already knows that the Swarm has removed a network.
    pub(super) fn is_retired(&self, definition: &Definition) -> bool {
        self.state.records().retiring().get(&definition.id) == Some(&RetryPolicy::Always)
    }

    /// Returns whether the Swarm has removed a network for which this agent got no `FreeNetwork`,
    /// because the agent was down or another manager was the leader, or whether the network's Swarm
    /// is gone. Returns `None` if the Swarm's networks cannot be read.
    pub(super) async fn missed_removal(&self, definition: &Definition) -> Answer<Option<bool>> {
        let listing =
            read_swarm(&self.engine, |engine| async move { swarm_listing(&engine).await });
        let Some(listing) = listing.await else { return Ok(None) };
        if listing.owns(definition) || !listing.lacks(definition) {
            return Ok(Some(listing.lacks(definition)));
        }
        // An earlier release or an earlier Swarm on these hosts may have created the network. It
        // must not be mistaken for that of a second Swarm in this cluster.
        let nodes =
            read_swarm(&self.engine, |engine| async move { engine.swarm_nodes().await }).await;
        let Some(nodes) = nodes else { return Err(concurrent_change(&definition.name)) };
        let network = definition.clone();
        let check = self.core.read(move |state| {
            Remnants::of(state, &network, &nodes)
                .may_replace(&network.name, failed_nodes::remedy(state))
        });
        check.await?.map(Some)
    }
}
