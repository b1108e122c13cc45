//! Swarm-only calls: allocation of Swarm-wide networks, and node discovery.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnetwork::IpNetwork;
use weft_agent_client::docker_names::name_suffix;
use weft_agent_client::docker_networks::{SWARM_OPTION, is_provisioned};
use weft_agent_client::engine::{Engine, EngineError};
use weft_api::Definition;
use weft_api::control::AgentError;
use weft_api::driver::Scope;
use weft_api::plugin::network::{
    AllocateNetworkRequest, AllocateNetworkResponse, DiscoveryNotification,
};
use weft_networkdb::SWARM_NETWORK_OPTION;
use weft_node::State;
use weft_node::encryption;
use weft_node::policies::{self, waiting};
use weft_node::swarm::{SWARM_IPAM_OPTION, swarm_network_id};
use weft_policy::Policy;

use super::leader_addresses::Registration;
use super::network_match::{NetworkSpec, vnis_of};
use super::networks::{check_swarm_owner, create_hint, own_name};
use super::records::Origin;
use super::settings::{CLUSTER_NETWORK, Settings};
use super::transient::{RETRY_DELAY, concurrent_change};
use super::{Plugin, checked_id};
use crate::control::Answer;
use crate::drivers::overlay_driver::options::VXLAN_IDS;
use crate::engine::{EngineApi, swarm_id};
use crate::networks::check_network_name;

/// Timeout for querying the Docker Engine's API while handling a call from the Swarm leader. It is
/// short because the leader allocates nothing else until its call returns.
pub(super) const ENGINE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for reading a new network's name.
const NAME_TIMEOUT: Duration = Duration::from_secs(10);
/// The only discovery type that engines send to remote drivers: a node joined or left.
const NODE: i64 = 1;

impl Plugin {
    /// Handles `AllocateNetwork`. The Swarm leader calls it once per network, and every new leader
    /// calls it again.
    pub(super) async fn allocate_network(
        &self,
        request: AllocateNetworkRequest,
    ) -> Answer<AllocateNetworkResponse> {
        let id = checked_id("NetworkID", &request.network_id)?;
        self.engine.note_activity();
        if self.scope == Scope::Local {
            return Err(AgentError::forbidden(
                "the plugin has scope `local`, but a Swarm network needs scope `global`",
            )
            .with_hint(
                "on every node, run `weft swarm setup`, or set docker_scope = \"global\" \
                 (WEFT_DOCKER_SCOPE=global) and restart the agent",
            ));
        }
        let data: Vec<_> = request.ipv4_data.into_iter().chain(request.ipv6_data).collect();
        if data.iter().all(|data| data.pool.is_none()) {
            return Err(AgentError::invalid("a Weft network needs a subnet")
                .with_hint(create_hint(&self.name, None)));
        }
        let spec = NetworkSpec { data, settings: Settings::of_driver(&request.options)? };
        if spec.settings.cluster_network.is_none() {
            spec.settings.check()?;
        }
        if let Some(known) = spec.settings.cluster_network
            && is_provisioned(&request.options)
        {
            // A new leader must not undo `weft network rm`, which also deleted the policies.
            self.definitions.wait_for_sync().await?;
            if self.core.state().await?.is_deleted(known) {
                return Err(AgentError::forbidden("`weft network rm` has deleted the network")
                    .with_hint("remove the Swarm services that still use the network"));
            }
        }
        let definition = self.swarm_network(id, &spec).await?;
        // A newly elected Swarm leader allocates every existing network again. Its request includes
        // the options that this driver returned to the previous leader, such as the Weft network's
        // id.
        let registration = match spec.settings.cluster_network {
            Some(_) => Registration::Again,
            None => Registration::First,
        };
        let pools: Vec<_> = definition.subnets.iter().map(|subnet| subnet.pool).collect();
        let writes = self.state.granted().register_network(&pools, id, registration);
        self.core.persist(writes).await?;
        for pool in spec.data.iter().filter_map(|data| data.pool) {
            self.pools.end_reservation(pool).await?;
        }
        let mut options = request.options;
        options.insert(CLUSTER_NETWORK.to_owned(), definition.id.to_string());
        options.insert(VXLAN_IDS.to_owned(), vnis_of(&definition));
        Ok(AllocateNetworkResponse { options })
    }

    async fn swarm_network(&self, id: &str, spec: &NetworkSpec) -> Answer<Definition> {
        let known = spec.settings.cluster_network;
        self.definitions.wait_for_sync().await?;
        let definitions = self.definitions.all().await?;
        let by_id = definitions.iter().find(|one| Some(one.id) == known);
        let existing =
            by_id.or_else(|| definitions.iter().find(|one| swarm_network_id(one) == Some(id)));
        if let Some(definition) = existing {
            check_swarm_owner(definition, Some(id))?;
        }
        if let Some(definition) = existing
            && spec.for_existing().contradictions(definition).is_empty()
        {
            return Ok(definition.clone());
        }
        let pools: Vec<IpNetwork> = spec.data.iter().filter_map(|data| data.pool).collect();
        // Weft's IPAM driver records a reservation for every pool that it returns. If none of these
        // pools has a reservation, they came from the Swarm's own IPAM driver.
        let reserved =
            pools.iter().filter_map(|pool| self.state.records().reservation(*pool).cloned());
        let origins: Vec<Origin> = reserved.filter(|one| one.swarm).map(|one| one.origin).collect();
        let mut options = BTreeMap::from([(SWARM_NETWORK_OPTION.to_owned(), id.to_owned())]);
        if origins.is_empty() {
            options.insert(SWARM_IPAM_OPTION.to_owned(), "true".to_owned());
        }
        let swarm = read_swarm(&self.engine, |engine| async move { swarm_id(&engine).await }).await;
        options.extend(swarm.map(|swarm| (SWARM_OPTION.to_owned(), swarm)));
        for pool in pools {
            self.deletions
                .delete_predecessors(spec.settings.network.as_deref(), Some(pool))
                .await?;
            self.deletions.finish_deletions(None, Some(pool)).await?;
        }
        let reserved = origins.into_iter().find_map(|origin| match origin {
            Origin::Named(name) => Some(name),
            Origin::Found(_) | Origin::Asked | Origin::Default => None,
        });
        let mut spec = spec.clone();
        let name = match (reserved.or_else(|| spec.settings.network.clone()), existing) {
            (Some(name), _) => name,
            (None, Some(existing)) => existing.name.clone(),
            (None, None) => {
                let docker_name = self.docker_name(id).await?;
                if self.may_be_encrypted_name(docker_name.clone()).await? {
                    spec.settings.enable_encryption();
                }
                self.default_name(id, docker_name).await?
            }
        };
        // If the network is being recreated, ignore the VNIs in the request, because VNIs are never
        // reused. They are the old network's VNIs: the Swarm leader sends back the options that
        // this driver returned earlier.
        if known.is_some() {
            spec.settings.vnis = None;
        }
        self.find_or_create(&name, &spec, options).await
    }

    /// Reads a new Swarm network's name. Returns `None` if the engine does not provide it.
    async fn docker_name(&self, id: &str) -> Answer<Option<String>> {
        // Policies apply by name, so wait for a busy engine longer than usual.
        let mut name = self.engine_name(id, NAME_TIMEOUT).await;
        if name.is_none() && self.engine.socket().exists() {
            tokio::time::sleep(RETRY_DELAY).await;
            name = self.engine_name(id, ENGINE_TIMEOUT).await;
        }
        if name.is_none() {
            self.check_no_policy_waits().await?;
        }
        Ok(name)
    }

    /// Returns whether `weft network encrypt` may have encrypted a Swarm network's name. The
    /// cluster's network must then be encrypted, even if it gets another name.
    async fn may_be_encrypted_name(&self, name: Option<String>) -> Answer<bool> {
        match name {
            Some(name) => self.definitions.requires_encryption(&name).await,
            None => {
                self.core.read(|state| encryption::required_names(state).next().is_some()).await
            }
        }
    }

    /// Chooses a new cluster network's name, preferably the Swarm network's name.
    ///
    /// If another cluster network has that name, a suffix is added. A Swarm network shares an
    /// existing cluster network only if the user requests that with the option `network`.
    async fn default_name(&self, id: &str, docker_name: Option<String>) -> Answer<String> {
        let name = docker_name.filter(|name| check_network_name(name).is_ok());
        let Some(name) = name else { return Ok(own_name(id)) };
        self.deletions.delete_predecessors(Some(&name), None).await?;
        self.deletions.finish_deletions(Some(&name), None).await?;
        // A suffix would evade the name's policies, so the name's holder must be known to stay.
        let holder = self.definitions.named(&name).await?;
        if let Some(holder) = holder.filter(|one| swarm_network_id(one).is_some()) {
            if self.deletions.missed_removal(&holder).await? != Some(false) {
                return Err(concurrent_change(&name));
            }
            self.check_has_no_policy(&holder).await?;
        }
        let suffixed = format!("{name}{}", name_suffix(id));
        for name in [name, suffixed] {
            if self.definitions.named(&name).await?.is_none() {
                return Ok(name);
            }
        }
        Ok(own_name(id))
    }

    /// Refuses a second network for a name with policies. The holder's Swarm may only seem alive,
    /// because a failed host cannot declare that it has left (ADR 78).
    async fn check_has_no_policy(&self, holder: &Definition) -> Answer<()> {
        let id = holder.id;
        let read = self.core.read(move |state| policies::versions(state).remove(&id));
        let versions = read.await?.unwrap_or_default();
        // The policy of `enable_icc=false` comes from each network's own options.
        if versions.iter().all(|(name, it)| name == Policy::ICC || it.digest.is_none()) {
            return Ok(());
        }
        Err(AgentError::conflict(format!(
            "network `{}` belongs to another Swarm network, and has policies that would not apply \
             under another name",
            holder.name
        ))
        .with_hint(
            "if that network's Swarm is lost, remove its former hosts from the cluster; \
             otherwise set the driver option `network` to another name",
        ))
    }

    /// Refuses a network whose name is unknown if a policy may be waiting for that network.
    /// The reconciler makes the Swarm repeat the call.
    async fn check_no_policy_waits(&self) -> Answer<()> {
        let read = |state: &State| (waiting::unbound(state), policies::versions(state));
        let (unbound, versions) = self.core.read(read).await?;
        let waiting = unbound.into_iter().filter(|one| !one.is_lost).map(|one| one.network);
        // A removed network keeps its policies until its last task has stopped.
        let mut removed = self.definitions.all().await?;
        removed.retain(|one| {
            let mut own = versions.get(&one.id).into_iter().flatten();
            self.deletions.is_retired(one)
                && swarm_network_id(one) != Some(&one.name)
                && own.any(|(_, version)| version.digest.is_some())
        });
        let mut names = waiting.chain(removed.into_iter().map(|one| one.name));
        let Some(name) = names.next() else { return Ok(()) };
        Err(AgentError::unavailable(format!(
            "cannot read the network's name from the Docker Engine, and a policy is waiting for \
             network `{name}`"
        ))
        .with_hint("let the agent read the engine's networks, or set the driver option `network`"))
    }

    /// Looks up a Swarm network's name, which plugin calls do not include.
    pub(super) async fn engine_name(&self, id: &str, timeout: Duration) -> Option<String> {
        let read = async { self.engine.client().await?.swarm_network(id).await };
        Some(tokio::time::timeout(timeout, read).await.ok()?.ok()?.name)
    }

    pub(super) fn discover_new(&self, notification: &DiscoveryNotification) -> Answer<()> {
        let Some(address) = other_node(notification)? else { return Ok(()) };
        self.state.discover(address);
        // The engine has joined a Swarm.
        self.engine.update(|follower, now| follower.handle_activity(now));
        Ok(())
    }

    pub(super) fn discover_delete(&self, notification: &DiscoveryNotification) -> Answer<()> {
        let Some(address) = other_node(notification)? else { return Ok(()) };
        self.state.discovered.send_if_modified(|known| known.remove(&address));
        Ok(())
    }
}

/// Reads from the API of the local engine, which is the Swarm leader. Returns `None` if the read
/// fails or is slow.
pub(super) async fn read_swarm<T, F: Future<Output = Result<T, EngineError>>>(
    engine: &EngineApi,
    read: impl FnOnce(Engine) -> F,
) -> Option<T> {
    let read = async { read(engine.client().await?).await };
    let read = tokio::time::timeout(ENGINE_TIMEOUT, read).await.ok()?;
    read.inspect_err(|error| tracing::debug!(%error, "cannot read the Swarm's objects")).ok()
}

/// Returns the notification's address if it is about another Swarm node.
fn other_node(notification: &DiscoveryNotification) -> Answer<Option<IpAddr>> {
    if notification.discovery_type != NODE || notification.discovery_data.is_self {
        return Ok(None);
    }
    let text = &notification.discovery_data.address;
    text.parse()
        .map(Some)
        .map_err(|_| AgentError::invalid(format!("`{text}` is not a valid Swarm node address")))
}

#[cfg(test)]
mod tests {
    use weft_api::discovery::NodeDiscoveryData;

    use super::*;

    fn notification(discovery_type: i64, address: &str, is_self: bool) -> DiscoveryNotification {
        DiscoveryNotification {
            discovery_type,
            discovery_data: NodeDiscoveryData {
                address: address.to_owned(),
                is_self,
                ..NodeDiscoveryData::default()
            },
        }
    }

    #[test]
    fn only_other_nodes_are_discovered() {
        let one: IpAddr = "10.99.0.3".parse().unwrap();
        assert_eq!(other_node(&notification(1, "10.99.0.3", false)).unwrap(), Some(one));
        assert_eq!(other_node(&notification(1, "10.99.0.1", true)).unwrap(), None);
        assert_eq!(other_node(&notification(2, "", false)).unwrap(), None);
        assert!(other_node(&notification(1, "somewhere", false)).is_err());
    }
}
