//! Deletes the networks that a Swarm has removed, so that their names and subnets are free again.
//!
//! The deletion waits for the network's tasks on live nodes, but only until a new network needs the
//! name or subnet. The remaining tasks then keep their devices until they stop (ADR 49).

use ipnetwork::IpNetwork;
use weft_agent_client::docker_networks::is_provisioned;
use weft_agent_client::engine::swarm::SwarmNode;
use weft_api::Definition;
use weft_api::control::ControlError;
use weft_api::plugin::network::NetworkRequest;
use weft_node::access::withdraw_all;
use weft_node::release::older_members;
use weft_node::swarm::swarm_network_id;

use super::network_match::has_name_or_subnet;
use super::records::RetryPolicy;
use super::swarm_listing::SwarmListing;
use super::transient::concurrent_change;
use super::{Plugin, checked_id};
use crate::control::Answer;

impl Plugin {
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
        let writes = self.granted().end(swarm_network);
        self.core.persist(writes).await
    }

    /// Retires a network that the Swarm has removed, unless the agents must create it again.
    pub(super) async fn handle_removal(&self, definition: &Definition) -> Answer<()> {
        if is_provisioned(&definition.options) {
            self.state.provisioner.request_round();
            return Ok(());
        }
        self.retire_removed(definition).await
    }

    /// Schedules a removed network's deletion for when its tasks have stopped.
    async fn retire_removed(&self, definition: &Definition) -> Answer<()> {
        // Withdraw the network's exposure to hosts (`weft expose`) and its published services.
        // Either would block the deletion, although the Swarm has already removed the network.
        let network = definition.id;
        let withdrawn = self.core.with_node(move |node, now| withdraw_all(node, network, now));
        withdrawn.await?.map_err(|error| ControlError::internal(error.to_string()))?;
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
                if !self.missed_removal(&definition).await? {
                    continue;
                }
                self.end_grants(id).await?;
                self.retire_removed(&definition).await?;
            }
            self.check_policies_survive(&definition).await?;
            self.networks.delete_removed(&definition).await?;
        }
        Ok(())
    }

    /// Fails while a network with policies is in use on a live node of an earlier release, which
    /// would stop enforcing them at the deletion. The Swarm is made to retry afterwards.
    async fn check_policies_survive(&self, definition: &Definition) -> Answer<()> {
        let network = definition.id;
        let older = self.core.with_node(move |node, _| {
            let attached = node.db().attached(network);
            let user = older_members(node)
                .find(|one| one.state.is_live() && attached.contains(&one.id))
                .map(|one| one.name.clone());
            user.filter(|_| weft_node::policies::versions(node).contains_key(&network))
        });
        let Some(user) = older.await? else { return Ok(()) };
        Err(ControlError::unavailable(format!(
            "removed network `{}` has policies, and is still in use on `{user}`, which runs an \
             earlier release",
            definition.name
        ))
        .with_hint("the new network is created when the old containers on that node have stopped"))
    }

    /// Returns whether this node already knows that the Swarm has removed a network.
    pub(super) fn is_retired(&self, definition: &Definition) -> bool {
        self.records().retiring().get(&definition.id) == Some(&RetryPolicy::Always)
    }

    /// Returns whether the Swarm has removed a network for which this agent got no `FreeNetwork`,
    /// because the agent was down or another manager was the leader.
    async fn missed_removal(&self, definition: &Definition) -> Answer<bool> {
        let listing = self.read_swarm(|engine| async move { SwarmListing::read(&engine).await });
        let Some(listing) = listing.await.filter(|listing| listing.lacks(definition)) else {
            return Ok(false);
        };
        if listing.owns(definition) {
            return Ok(true);
        }
        // An earlier release or an earlier Swarm on these hosts may have created the network. It
        // must not be mistaken for that of a second Swarm in this cluster.
        let nodes = self.read_swarm(|engine| async move { engine.swarm_nodes().await }).await;
        let Some(nodes) = nodes else { return Err(concurrent_change(&definition.name)) };
        self.is_confined_to(definition, nodes).await
    }

    /// Returns whether a network's live users, and its creator unless removed, are among `nodes`.
    async fn is_confined_to(&self, definition: &Definition, nodes: Vec<SwarmNode>) -> Answer<bool> {
        let (network, creator) = (definition.id, definition.stamp.node);
        let check = self.core.with_node(move |node, _| {
            let db = node.db();
            let mut members = db.attached(network);
            members.retain(|id| db.member(*id).is_some_and(|member| member.state.is_live()));
            members.extend(db.member(creator).filter(|one| !one.state.is_gone()).map(|one| one.id));
            members.into_iter().all(|id| {
                db.member(id).is_some_and(|member| {
                    let address = Some(member.addr.ip());
                    nodes.iter().any(|one| one.address == address || one.name == member.name)
                })
            })
        });
        check.await
    }
}
