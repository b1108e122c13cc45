//! Validates a request with `--docker`, and decides whether the network is a Swarm's.

use std::time::Duration;

use tokio::time::timeout;
use weft_agent_client::docker_networks::{GATEWAY_OPTION, SWARM_OPTION, is_provisioned};
use weft_agent_client::network_options::VXLAN_IDS;
use weft_agent_docker::engine::FailureKind;
use weft_agent_docker::provisioning::SwarmRole;
use weft_agent_docker::swarm::Remnants;
use weft_api::Definition;
use weft_api::control::{AgentError, NetworkCreate};
use weft_networkdb::SWARM_NETWORK_OPTION;
use weft_node::State;

use super::{ENGINE_TIMEOUT, Provisioner};
use crate::control::Answer;
use crate::docker::Plugin;
use crate::docker::network_match::{DOCKER, MADE_BY, is_created_by_docker};
use crate::docker::pools::request_of;
use crate::docker::settings::Settings;
use crate::networks::Networks;

/// The names that `docker run --network` does not treat as a user's network.
const RESERVED_NAMES: [&str; 5] = ["bridge", "container", "default", "host", "none"];
/// The time for the hosts of a previous Swarm to declare that they have left it.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(6);

/// Completes a request with `--docker`. `existing` is the network that has its name.
pub(crate) async fn admit(
    plugin: Option<&Plugin>,
    networks: &Networks,
    request: &mut NetworkCreate,
    existing: Option<&Definition>,
) -> Answer<()> {
    check(request)?;
    request.options.retain(|key, value| key != GATEWAY_OPTION || value != "engine");
    let swarm = match plugin {
        Some(plugin) => plugin.provisioner.managed_swarm().await?,
        None => None,
    };
    let is_foreign = |one: &&Definition| {
        swarm.is_some()
            && one.options.get(SWARM_OPTION).is_some_and(|id| Some(id) != swarm.as_ref())
    };
    let (foreign, existing) = (existing.filter(is_foreign), existing.filter(|it| !is_foreign(it)));
    if let Some(existing) = existing {
        check_same_kind(existing, swarm.as_ref())?;
    }
    let (Some(plugin), Some(swarm)) = (plugin, swarm) else { return Ok(()) };
    let provisioner = &plugin.provisioner;
    // The leader replaces the network with what the Swarm sends, and the following would be lost.
    if request.options.contains_key(VXLAN_IDS)
        || request.subnets.iter().any(|it| it.range.is_some())
    {
        let error = "in a Swarm, --docker supports neither --ip-range nor a fixed VNI";
        let hint = format!("use `docker network create -d {}`", provisioner.drivers.swarm);
        return Err(AgentError::invalid(error).with_hint(hint));
    }
    provisioner.routing.publish().await;
    let overlap = provisioner.routing.check_subnet_overlap(request).await;
    overlap.map_err(|error| error.with_hint("choose another subnet; a Swarm ignores --force"))?;
    if let Some(foreign) = foreign {
        replace(plugin, networks, foreign, request, &swarm).await?;
    }
    request.options.insert(MADE_BY.to_owned(), DOCKER.to_owned());
    request.options.insert(SWARM_OPTION.to_owned(), swarm);
    if let Some(existing) = existing {
        add_allocation(request, existing);
    }
    Ok(())
}

/// Deletes another Swarm's network if that Swarm is gone. Its policies wait for the new network,
/// which also keeps the settings that the request omits.
async fn replace(
    plugin: &Plugin,
    networks: &Networks,
    old: &Definition,
    request: &mut NetworkCreate,
    swarm: &String,
) -> Answer<()> {
    if is_provisioned(&old.options) {
        let mut kept = request_of(old);
        kept.options.remove(SWARM_NETWORK_OPTION);
        if old.is_encrypted() {
            kept.options.insert("encrypted".into(), "true".into());
        }
        kept.options.append(&mut request.options);
        request.options = kept.options;
        request.internal |= kept.internal;
        request.mtu = request.mtu.or(kept.mtu);
        if request.subnets.is_empty() {
            request.subnets = kept.subnets;
        }
    }
    // A repeated command could not inherit the settings of a network that is already deleted.
    networks.checked(request.clone()).await?;
    plugin.provisioner.routing.check_subnet_overlap(request).await?;
    let network = old.clone();
    let is_gone = move |state: &State| Remnants::of(state, &network, &[]).is_gone();
    plugin.definitions.wait_for_sync().await?;
    plugin.core.wait_until(DEPARTURE_TIMEOUT, is_gone).await?;
    plugin.deletions.delete_predecessors(Some(&old.name), None).await?;
    let holder = plugin.definitions.named(&old.name).await?;
    holder.map_or(Ok(()), |holder| check_same_kind(&holder, Some(swarm)))
}

fn check(request: &NetworkCreate) -> Answer<()> {
    if !Definition::is_built_in(&request.driver) || request.ipam != weft_node::IPAM {
        return Err(AgentError::invalid("--docker needs Weft's own network and IPAM drivers")
            .with_hint("omit --driver and --ipam-driver"));
    }
    if RESERVED_NAMES.contains(&request.name.as_str()) {
        let error = format!("Docker reserves the network name `{}`", request.name);
        return Err(AgentError::invalid(error).with_hint("choose another name"));
    }
    Settings::of_driver(&request.options)?.check()
}

fn check_same_kind(existing: &Definition, swarm: Option<&String>) -> Answer<()> {
    let lacks_flag = !is_provisioned(&existing.options);
    let how = match existing.options.get(SWARM_OPTION) {
        // The Swarm's leader would replace the network, which would delete its services.
        _ if lacks_flag && swarm.is_some() => "without --docker, which a Swarm cannot add",
        // Such a network is deleted when the last engine removes it.
        _ if lacks_flag && is_created_by_docker(existing) => {
            "without --docker, and belongs to `docker network create`"
        }
        theirs if theirs == swarm => return Ok(()),
        Some(_) => "in a Swarm that this host is not in",
        None => "for standalone engines, but this host is in a Swarm",
    };
    let name = &existing.name;
    Err(AgentError::conflict(format!("network `{name}` already exists {how}"))
        .with_hint(format!("choose another name, or run `weft network rm {name}` first")))
}

/// Copies what the Swarm has added to a network, so that a repeated request matches the network.
fn add_allocation(request: &mut NetworkCreate, existing: &Definition) {
    let mut allocated = request_of(existing);
    request.options.extend(allocated.options.remove_entry(SWARM_NETWORK_OPTION));
    // A Swarm gives even an internal network a gateway.
    if request.internal {
        for subnet in &mut request.subnets {
            let theirs = allocated.subnets.iter().find(|one| one.pool == subnet.pool);
            subnet.gateway = subnet.gateway.or(theirs.and_then(|one| one.gateway));
        }
        if request.subnets.is_empty() {
            request.subnets = allocated.subnets;
        }
    }
}

impl Provisioner {
    /// Returns the id of the engine's Swarm. Fails if this node cannot create networks in it.
    async fn managed_swarm(&self) -> Answer<Option<String>> {
        let unknown = |reason: &str| {
            AgentError::unavailable(format!("cannot read this host's role in a Swarm: {reason}"))
                .with_hint("check Docker with `docker info`, or use another host")
        };
        let role = timeout(ENGINE_TIMEOUT, self.read_role()).await;
        match role.map_err(|_| unknown("Docker does not respond"))? {
            Err(failure) if failure.kind != FailureKind::Response => {
                let last = self.core.read(|state| state.declaration_of(state.id()).swarm);
                last.await?.map_or(Ok(None), |_| Err(unknown("Docker is not running")))
            }
            Err(failure) => Err(unknown(&failure.reason)),
            Ok(None) => Ok(None),
            Ok(Some(SwarmRole { manager_of: None, .. })) => {
                Err(AgentError::forbidden("a Swarm worker cannot create a network with --docker")
                    .with_hint("run this command on a manager"))
            }
            Ok(Some(SwarmRole { has_plugin: false, .. })) => {
                Err(AgentError::forbidden("this host is in a Swarm, but lacks Weft's plugin")
                    .with_hint("run `weft swarm setup` on every node"))
            }
            Ok(Some(role)) => Ok(role.manager_of),
        }
    }
}
