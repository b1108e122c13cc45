//! `CreateNetwork` and `DeleteNetwork`: maps an engine's network to a cluster network.

use std::collections::BTreeMap;
use std::time::Instant;

use serde_json::Value;
use weft_agent_client::docker_names::{LOCAL_PREFIX, SHORT_ID_LENGTH, is_engine_local};
use weft_agent_client::docker_networks::is_provisioned;
use weft_api::Definition;
use weft_api::control::AgentError;
use weft_api::driver::{IpamData, Scope};
use weft_api::plugin::network::{Capabilities, CreateNetworkRequest, NetworkRequest};
use weft_ipam::Want;
use weft_networkdb::{SWARM_NETWORK_OPTION, TableError};
use weft_node::endpoints::{AttachedFor, Hold};
use weft_node::swarm::{check_allocator, has_swarm_ipam, swarm_network_id};

use super::network_match::{NetworkSpec, is_created_by_docker, mismatch_error};
use super::records::{Origin, RetryPolicy};
use super::settings::{NETWORK, Settings};
use super::transient::concurrent_change;
use super::{DEFINITION_TIMEOUT, Plugin, checked_id, is_swarm_network};
use crate::control::{Answer, ErrorKind};
use crate::drivers::ipam_driver::{GLOBAL_SPACE, LOCAL_SPACE};
use crate::networks::name_modes::contradiction;
use crate::runtime::errors::table_error;

/// Suffixes of the address spaces of the engine's built-in IPAM driver.
const ENGINE_SPACES: [&str; 2] = ["LocalDefault", "GlobalDefault"];
/// A label sent by engines from version 28 on.
const ENABLE_IPV4: &str = "com.docker.network.enable_ipv4";
/// Attempts to resolve a network that other nodes create or delete concurrently.
const ATTEMPTS: u32 = 5;

/// The IPAM driver that allocated a network's pools.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PoolsFrom {
    /// This plugin.
    Weft,
    /// Another IPAM plugin, or the Swarm's own IPAM driver.
    Another,
}

impl Plugin {
    /// Returns the network driver's capabilities. An engine requests them at startup, and
    /// occasionally afterwards.
    pub(super) fn network_capabilities(&self) -> Capabilities {
        self.state.orphans().handle_start(Instant::now());
        self.state.wake.notify_one();
        self.engine.note_activity();
        Capabilities {
            scope: self.scope.to_string(),
            connectivity_scope: Scope::Global.to_string(),
            gw_alloc_checker: false,
        }
    }

    pub(super) async fn create_network(&self, request: CreateNetworkRequest) -> Answer<()> {
        let id = checked_id("NetworkID", &request.network_id)?.to_owned();
        self.check_mode(&id)?;
        let spec = NetworkSpec {
            data: request.ipv4_data.into_iter().chain(request.ipv6_data).collect(),
            settings: Settings::of_network(&request.options)?,
        };
        let options = serde_json::to_value(&request.options)
            .map_err(|error| AgentError::internal(error.to_string()))?;
        if let Some(hold) = self.holds.find(&id).await?
            && let Some(definition) = self.definitions.get(hold.network).await?
        {
            return self.create_again(hold, &definition, &spec, options).await;
        }
        if spec.settings.cluster_network.is_none() {
            spec.settings.check()?;
        }
        if spec.data.is_empty() && options[ENABLE_IPV4] == Value::Bool(false) {
            return Err(AgentError::invalid("a network needs IPv4 or IPv6, and both are off")
                .with_hint("omit --ipv4=false, or add --ipv6"));
        }
        let (definition, from) = self.resolve_network(&id, &spec).await?;
        // An idle engine must not block the deletion of a network that is removed for all nodes.
        let is_agents =
            spec.settings.cluster_network.is_some() && is_provisioned(&spec.settings.others);
        let attached_for = if is_swarm_network(&id) || is_agents {
            AttachedFor::Endpoints
        } else {
            AttachedFor::TheNetwork
        };
        let hold = Hold {
            engine_network: id,
            network: definition.id,
            way_out: spec.settings.way_out,
            attached_for,
            options,
        };
        let id = hold.engine_network.clone();
        if let Err(error) = self.holds.acquire(&definition, hold).await {
            // The last other engine may have removed the network in the meantime.
            let is_ending = error == table_error(TableError::Deleted(definition.id))
                || self.definitions.is_ending(definition.id).await?;
            return Err(if is_ending { concurrent_change(&definition.name) } else { error });
        }
        if from == PoolsFrom::Weft
            && !is_swarm_network(&id)
            && let Err(error) = self.reserve_auxiliaries_again(&definition, &spec).await
        {
            self.holds.release(&id).await?;
            return Err(error);
        }
        for pool in spec.data.iter().filter_map(|data| data.pool) {
            self.pools.end_reservation(pool).await?;
        }
        Ok(())
    }

    /// Handles a repeated `CreateNetwork`, such as after an engine restart. New labels from an
    /// upgraded engine are stored.
    async fn create_again(
        &self,
        hold: Hold,
        definition: &Definition,
        spec: &NetworkSpec,
        options: Value,
    ) -> Answer<()> {
        let mut found = spec.for_existing().contradictions(definition);
        if let Ok(before) = serde_json::from_value(hold.options.clone()) {
            let before = Settings::of_network(&before)?;
            found.extend(spec.settings.changes_since(&before));
        }
        if !found.is_empty() {
            return Err(AgentError::conflict(format!(
                "network `{}` already exists with different settings: {}",
                hold.engine_network,
                found.join("; ")
            ))
            .with_hint("remove and recreate the Docker network"));
        }
        if hold.options == options {
            return Ok(());
        }
        self.holds.update(Hold { options, ..hold }).await
    }

    /// Reserves the network's auxiliary addresses again, after recording that this engine uses the
    /// network.
    ///
    /// All engines share these reservations, which are released when no engine uses the network.
    /// This engine requested the addresses before `CreateNetwork`. If the only other engine removed
    /// the network between that request and `CreateNetwork`, the reservations were released.
    async fn reserve_auxiliaries_again(
        &self,
        definition: &Definition,
        spec: &NetworkSpec,
    ) -> Answer<()> {
        for data in &spec.data {
            let Some(pool) = data.pool else { continue };
            for address in data.aux_addresses.values() {
                self.ipam.reserve_auxiliary(definition, pool, Want::Replay(address.ip())).await?;
            }
        }
        Ok(())
    }

    /// Rejects a Swarm network if the plugin's scope is local, and a local network if the scope is
    /// global. The error is clearer than the one that the engine would report.
    fn check_mode(&self, id: &str) -> Answer<()> {
        match (self.scope, is_swarm_network(id)) {
            (Scope::Local, false) | (Scope::Global, true) => Ok(()),
            (Scope::Global, false) => Err(AgentError::forbidden(
                "the plugin has scope `global`, which is for Swarm, but the network is local",
            )
            .with_hint(
                "for this engine set docker_scope = \"local\" (WEFT_DOCKER_SCOPE=local) and \
                 restart the agent; in a Swarm, create the network on a manager",
            )),
            (Scope::Local, true) => Err(AgentError::forbidden(
                "the plugin has scope `local`, but the network is a Swarm network",
            )
            .with_hint(
                "run `weft swarm setup` and use the managed plugin `weft:latest`, or set \
                 docker_scope = \"global\" (WEFT_DOCKER_SCOPE=global) and restart the agent",
            )),
        }
    }

    /// Finds or creates the Weft network for a Docker network. Also returns which IPAM driver
    /// allocated the network's pools.
    async fn resolve_network(
        &self,
        id: &str,
        spec: &NetworkSpec,
    ) -> Answer<(Definition, PoolsFrom)> {
        if let Some(cluster) = spec.settings.cluster_network {
            if self.core.state().await?.is_deleted(cluster) {
                let error = format!("the Weft network of Swarm network `{id}` has been deleted");
                return Err(AgentError::invalid(error).with_hint("create the network again"));
            }
            let definition = self
                .definitions
                .wait_for(DEFINITION_TIMEOUT, move |definition| definition.id == cluster)
                .await?;
            let definition = definition.ok_or_else(|| {
                AgentError::not_found(format!(
                    "Swarm network `{cluster}` is not known on this node"
                ))
                .with_hint("check this node with `weft doctor`, and retry when it is ready")
            })?;
            let is_swarms =
                has_swarm_ipam(&definition) && swarm_network_id(&definition) == Some(id);
            let from = if is_swarms {
                PoolsFrom::Another
            } else {
                pools_from(spec, &self.name, self.scope)?
            };
            return Ok((require_match(definition, &spec.for_existing())?, from));
        }
        let from = pools_from(spec, &self.name, self.scope)?;
        let name = self.name_of(id, spec, from).await?;
        let definition = self.find_or_create(&name, spec, BTreeMap::new()).await?;
        check_allocator(&definition)?;
        Ok((definition, from))
    }

    /// Returns the name of the Weft network behind a Docker network: the name that the user
    /// requested, or else a name derived from the Docker network's id.
    async fn name_of(&self, id: &str, spec: &NetworkSpec, from: PoolsFrom) -> Answer<String> {
        let own = own_name(id);
        let asked = spec.settings.network.clone();
        let pools = spec.data.iter().filter_map(|data| data.pool);
        let mut names = Vec::new();
        for pool in pools {
            let reserved = self.state.records().reservation(pool).map(|known| known.origin.clone());
            match reserved {
                Some(Origin::Named(name)) => {
                    if let Some(asked) = asked.as_ref().filter(|asked| **asked != name) {
                        return Err(AgentError::invalid(format!(
                            "--ipam-opt {NETWORK}={name} and -o {NETWORK}={asked} name different \
                             networks"
                        ))
                        .with_hint("omit the -o option"));
                    }
                    names.push(name);
                }
                Some(Origin::Found(_) | Origin::Asked | Origin::Default) | None => {
                    let theirs = self.definitions.with_subnet(pool).await?;
                    match (theirs, &asked) {
                        (Some(theirs), Some(asked)) if theirs.name == *asked => {}
                        (Some(theirs), None) if theirs.name == own => {}
                        (Some(theirs), None)
                            if from == PoolsFrom::Another && !is_engine_local(&theirs.name) =>
                        {
                            let hint = format!("use -o {NETWORK}={} to join it", theirs.name);
                            return Err(subnet_in_use(&theirs, pool).with_hint(hint));
                        }
                        (Some(theirs), _) => return Err(subnet_in_use(&theirs, pool)),
                        (None, Some(asked)) => self.check_network_option(asked, pool).await?,
                        (None, None) => {}
                    }
                }
            }
        }
        Ok(names.into_iter().next().or(asked).unwrap_or(own))
    }

    /// Called when no network has the subnet `pool`. Fails if `-o network=NAME` names an existing
    /// network, because `pool` then cannot be that network's subnet. The option cannot select the
    /// subnet, because Docker sends the option only after the subnet is chosen.
    async fn check_network_option(&self, name: &str, pool: ipnetwork::IpNetwork) -> Answer<()> {
        let Some(definition) = self.definitions.named(name).await? else { return Ok(()) };
        let pools: Vec<_> = definition.subnets.iter().map(|s| s.pool.to_string()).collect();
        let subnet = pools.first().map_or("", String::as_str);
        let written = format!("ipam: {{driver: {}, config: [{{subnet: {subnet}}}]}}", self.name);
        Err(AgentError::conflict(format!(
            "network `{name}` exists, and `{pool}` is not one of its subnets ({})",
            pools.join(", ")
        ))
        .with_hint(format!(
            "use --subnet {subnet} (in a compose file `{written}`), or use --ipam-opt \
             {NETWORK}={name}, which selects the subnet automatically"
        )))
    }

    /// Returns the network with this name if its settings match `spec`, or creates the network.
    ///
    /// If an existing network has different settings, was created for Docker and is unused, it is
    /// recreated. `more` has additional network options, such as the Swarm network's id. An
    /// existing network that belongs to a different Swarm network is neither reused nor recreated.
    pub(super) async fn find_or_create(
        &self,
        name: &str,
        spec: &NetworkSpec,
        more: BTreeMap<String, String>,
    ) -> Answer<Definition> {
        let swarm = more.get(SWARM_NETWORK_OPTION).map(String::as_str);
        let mut refused = None;
        for _ in 0..ATTEMPTS {
            // The name's encryption overrides the options of an unchanged Compose or stack file.
            let is_overridden = self.definitions.requires_encryption(name).await?;
            let spec = &if is_overridden { spec.for_existing() } else { spec.clone() };
            self.deletions.finish_deletions(Some(name), None).await?;
            if let Some(definition) = self.definitions.named(name).await? {
                check_swarm_owner(&definition, swarm)?;
                let mut contradictions = spec.contradictions(&definition);
                let options = &spec.settings.others;
                contradictions.extend(contradiction(&self.core, &definition, options).await?);
                let marked = swarm.is_none() || swarm_network_id(&definition) == swarm;
                if contradictions.is_empty() && marked {
                    return Ok(definition);
                }
                if !self.deletions.replace(&definition, swarm).await? {
                    if contradictions.is_empty() {
                        return Ok(definition);
                    }
                    let error = mismatch_error(&definition, &contradictions);
                    return Err(self
                        .deletions
                        .await_lingering_network((Some(name), None), error)
                        .await);
                }
            }
            match self.networks.get_or_create(spec.request(name, more.clone())).await {
                Ok(definition) => return require_match(definition, spec),
                // Another node created the network first. The next attempt compares that network
                // with `spec`.
                Err(error) if error.kind() == ErrorKind::Conflict => refused = Some(error),
                Err(error) => return Err(error),
            }
        }
        Err(refused.unwrap_or_else(|| concurrent_change(name)))
    }

    pub(super) async fn delete_network(&self, request: NetworkRequest) -> Answer<()> {
        let id = checked_id("NetworkID", &request.network_id)?;
        // Delete endpoints that the engine forgot in a crash.
        for endpoint in self.engine_endpoints.of_network(id).await? {
            if let Some(engine) = &endpoint.engine {
                self.engine_endpoints.delete(&engine.engine_endpoint).await?;
            }
        }
        let Some(network) = self.holds.release(id).await? else { return Ok(()) };
        let definition = self.definitions.get(network).await?;
        let Some(definition) = definition.filter(|_| !is_swarm_network(id)) else { return Ok(()) };
        if self.definitions.has_docker_flag(&definition).await? {
            self.provisioner.request_round();
        } else if is_created_by_docker(&definition) {
            self.deletions.retire(network, RetryPolicy::Briefly).await?;
        }
        Ok(())
    }
}

/// Derives a cluster network's name from its Docker id. A network that is local to one engine is
/// named after the short id. A Swarm network is named after its full id, on all nodes.
pub(crate) fn own_name(id: &str) -> String {
    if is_swarm_network(id) {
        id.to_owned()
    } else {
        format!("{LOCAL_PREFIX}{}", &id[..SHORT_ID_LENGTH])
    }
}

fn require_match(definition: Definition, spec: &NetworkSpec) -> Answer<Definition> {
    let contradictions = spec.contradictions(&definition);
    if contradictions.is_empty() {
        return Ok(definition);
    }
    Err(mismatch_error(&definition, &contradictions))
}

/// Fails if the Weft network belongs to a Swarm network other than `swarm`.
pub(super) fn check_swarm_owner(definition: &Definition, swarm: Option<&str>) -> Answer<()> {
    match (swarm, swarm_network_id(definition)) {
        (Some(id), Some(theirs)) if id != theirs => Err(AgentError::unavailable(format!(
            "network `{}` belongs to Swarm network `{theirs}`",
            definition.name
        ))
        .with_hint(
            "choose another name; if no Swarm has that network, delete it with `weft network rm`",
        )),
        (Some(_) | None, Some(_) | None) => Ok(()),
    }
}

fn pools_from(spec: &NetworkSpec, plugin: &str, scope: Scope) -> Answer<PoolsFrom> {
    if spec.data.is_empty() {
        return Err(AgentError::invalid("a Weft network needs a subnet")
            .with_hint(format!("replace --ipam-driver null with --ipam-driver {plugin}")));
    }
    let mut from = PoolsFrom::Weft;
    for data in &spec.data {
        let space = data.address_space.as_str();
        if ENGINE_SPACES.contains(&space) || data.pool.is_some_and(|pool| pool.prefix() == 0) {
            return Err(builtin_ipam_error(spec, data, plugin, scope));
        }
        if data.pool.is_none() {
            return Err(AgentError::invalid("a subnet of the network has no address range (CIDR)"));
        }
        from = match space {
            LOCAL_SPACE | GLOBAL_SPACE | "" => PoolsFrom::Weft,
            _ => PoolsFrom::Another,
        };
    }
    Ok(from)
}

/// Builds the error for a network that uses Docker's built-in IPAM driver.
///
/// In a standalone engine, that driver is unaware of other engines' addresses. In a Swarm, it is
/// unaware of the addresses that Weft allocates.
fn builtin_ipam_error(
    spec: &NetworkSpec,
    data: &IpamData,
    plugin: &str,
    scope: Scope,
) -> AgentError {
    let unaware_of = match scope {
        Scope::Local => "other hosts",
        Scope::Global => "the addresses that Weft allocates in this network",
    };
    AgentError::invalid(format!(
        "the network's addresses come from the engine's own IPAM driver (`{}`), which is \
         unaware of {unaware_of}",
        if data.address_space.is_empty() { "null" } else { &data.address_space }
    ))
    .with_hint(create_hint(plugin, spec.settings.network.as_deref()))
}

/// Returns the command that creates a network with this plugin. Without `--ipam-opt`, each engine
/// would get a separate network.
pub(super) fn create_hint(plugin: &str, network: Option<&str>) -> String {
    let name = network.unwrap_or("NAME");
    format!(
        "docker network create -d {plugin} --ipam-driver {plugin} --ipam-opt {NETWORK}={name} \
         {name}"
    )
}

fn subnet_in_use(theirs: &Definition, pool: ipnetwork::IpNetwork) -> AgentError {
    let name = &theirs.name;
    let hint = if is_engine_local(name) {
        format!(
            "that network is local to one engine: choose another subnet, or recreate it on both \
             engines with the same name in `-o {NETWORK}=NAME` (in a compose file `driver_opts: \
             {{{NETWORK}: NAME}}`)"
        )
    } else {
        format!(
            "use -o {NETWORK}={name} (in a compose file `driver_opts: {{{NETWORK}: {name}}}`) to \
             join it, or choose another subnet"
        )
    };
    AgentError::conflict(format!("subnet `{pool}` belongs to network `{name}`")).with_hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(spaces: &[&str]) -> NetworkSpec {
        let data = spaces.iter().map(|space| IpamData {
            address_space: (*space).to_owned(),
            pool: Some("10.1.0.0/24".parse().unwrap()),
            ..IpamData::default()
        });
        let settings = Settings { network: Some("blue".into()), ..Settings::default() };
        NetworkSpec { data: data.collect(), settings }
    }

    #[test]
    fn builtin_ipam_is_rejected_with_the_correct_command() {
        for spaces in [&["LocalDefault"][..], &["GlobalDefault"], &[LOCAL_SPACE, "LocalDefault"]] {
            for plugin in ["weft", "weft:latest"] {
                let hint =
                    pools_from(&spec(spaces), plugin, Scope::Local).unwrap_err().hint.unwrap();
                let command = format!("-d {plugin} --ipam-driver {plugin} --ipam-opt network=blue");
                assert!(hint.contains(&command), "{hint}");
            }
        }
        let from = |spaces| pools_from(&spec(spaces), "weft", Scope::Local);
        assert!(from(&[]).is_err());
        assert_eq!(from(&["theirs"]).unwrap(), PoolsFrom::Another);
        assert_eq!(from(&[LOCAL_SPACE]).unwrap(), PoolsFrom::Weft);
    }

    #[test]
    fn unshared_network_is_named_after_its_docker_id() {
        let id = "24b65d5d04ed7da927de56e66a2f630e5f37a43dc2d8c0cfd20fe82511627044";
        assert_eq!(own_name(id), "docker-24b65d5d04ed");
        assert_eq!(own_name("ur8tmux5x1o7sl8c5ckjx1a5d"), "ur8tmux5x1o7sl8c5ckjx1a5d");
        assert!(is_engine_local(&own_name(id)));
        assert!(
            !["blue", "docker-net", "ur8tmux5x1o7sl8c5ckjx1a5d"]
                .map(is_engine_local)
                .contains(&true)
        );
    }
}
