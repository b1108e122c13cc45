//! Declares, moves and ends single services (ADR 94).

use weft_agent_client::failed_nodes::abridged;
use weft_agent_client::single::{Moved, Owner, OwnerState};
use weft_agent_client::views::{ContainerView, Listing};
use weft_agent_diagnostics::doctor::singles::owner_of;
use weft_agent_diagnostics::health::services::swarm_service;
use weft_agent_docker::labels::check_single_support;
use weft_api::control::{AgentError, MemberResource};
use weft_api::ranking::BackendState;
use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::SortedSet;
use weft_node::State;
use weft_node::access::declarations;
use weft_node::catalog::Single;
use weft_node::records::Writes;
use weft_node::services::scoped::{Scope, ScopedService};
use weft_node::services::single;

use crate::control::Answer;
use crate::core::CoreHandle;
use crate::networks::name_modes::check_sharing;
use crate::runtime::errors::record_error;

/// Selects the container whose host will own a service that a command declares single. `named`
/// lists the network's containers that have the service's name.
pub(crate) fn first_container(
    (network, name): (&Definition, &str),
    named: Listing<ContainerView>,
) -> Answer<Option<ContainerView>> {
    check_single_support(network)?;
    if let Some(unknown) = named.unknown.first() {
        let error = format!("cannot find the host that runs `{name}`: {}", unknown.reason);
        return Err(AgentError::unavailable(error));
    }
    let mut all = named.items;
    all.retain(|it| it.faults.state != BackendState::Standby);
    if all.iter().any(|it| swarm_service(it).is_some()) {
        let error = format!("`{name}` is a service of a Swarm, which moves its tasks itself");
        let hint = "use `replicas: 1` and a placement constraint";
        return Err(AgentError::invalid(error).with_hint(hint));
    }
    if all.iter().any(|it| it.node != all[0].node) {
        let hosts: SortedSet<_> = all.iter().map(|it| format!("`{}`", it.host)).collect();
        let error = format!("`{name}` runs on several hosts: {}", abridged(&Vec::from_iter(hosts)));
        let hint = "keep the container that has your data, stop the others, and try again";
        return Err(AgentError::conflict(error).with_hint(hint));
    }
    Ok(all.into_iter().next())
}

/// Runs [`check_sharing`] for a service that a command is about to create for all projects.
pub(crate) async fn check_creation(
    core: &CoreHandle,
    (network, name): (&Definition, &str),
    running: Option<NodeId>,
) -> Answer<()> {
    let (network, name) = (network.clone(), name.to_owned());
    core.read(move |state| check_sharing(state, (&network, Some(&name)), running)).await?
}

/// Declares a service single, with the result of [`first_container`].
pub(crate) async fn declare(
    core: &CoreHandle,
    (network, name): (Definition, String),
    first: Option<ContainerView>,
) -> Answer<()> {
    let written = core.write(move |state| {
        let running = first.as_ref().map(|it| (it.node, &it.names[..]));
        single::declare_by_command(state, (&network, &name), running)
    });
    written.await?.map_err(|error| record_error("the service", &error))
}

/// Returns the writes that give a service to a member, in one network or in all of its project's
/// networks.
pub(crate) fn move_service(
    state: &State,
    (only, name): (Option<NetworkId>, &str),
    to: &MemberResource,
) -> Answer<(Vec<Moved>, Writes)> {
    let (mut moves, mut writes) = (Vec::new(), Writes::new());
    for (network, service) in find(state, only, &name.to_ascii_lowercase())? {
        let from = (service.owner != Some(to.id)).then(|| owner_of(state, &service));
        writes.extend(single::move_to(state, (&network, &service), to.id));
        let state = if to.state.is_live() { OwnerState::Alive } else { OwnerState::Unreachable };
        let to = Owner { host: Some(to.name.clone()), state };
        moves.push(Moved { name: service.name, network: network.name, from, to });
    }
    Ok((moves, writes))
}

/// Finds the single service that matches a lower-case name, in each of its networks.
fn find(state: &State, only: Option<NetworkId>, name: &str) -> Answer<Vec<(Definition, Single)>> {
    let has_unique_name = |single: &Single| {
        single.unique_name() == name
            || single.projects().any(|it| it.is_qualified_name(&single.name, name))
    };
    let mut found = Vec::new();
    for network in state.definitions().filter(|it| only.is_none_or(|id| id == it.id)) {
        let known = state.catalog().network(network.id);
        let named = known.singles().iter().filter(|it| it.name == name || has_unique_name(it));
        found.extend(named.map(|it| (network.clone(), it.clone())));
    }
    // A service outside all projects has no longer name by which a user could select it.
    if only.is_some() && found.iter().any(|(_, it)| has_unique_name(it)) {
        found.retain(|(_, it)| has_unique_name(it));
    }
    let Some((_, first)) = found.first() else {
        let hint = "the label `weft.service.single=true` or `weft service create --single` \
                    declares a service single";
        return Err(
            AgentError::not_found(format!("no single service is named `{name}`")).with_hint(hint)
        );
    };
    let is_of_one_project = first
        .projects()
        .any(|project| found.iter().all(|(_, it)| it.projects().any(|it| it == project)));
    if found.len() > 1 && !is_of_one_project {
        let all = found.iter().map(|(of, it)| format!("`{}` in `{}`", it.unique_name(), of.name));
        let error = format!("`{name}` is ambiguous: {}", abridged(&Vec::from_iter(all)));
        return Err(AgentError::conflict(error).with_hint("use one of these names, and --network"));
    }
    Ok(found)
}

/// Ends the declaration of a service that a user removes, and returns whether it was single. The
/// owner stays while a running container has the label, which creates the service again.
pub(super) async fn end(
    core: &CoreHandle,
    network: &Definition,
    name: &str,
    service: Option<ScopedService>,
) -> Answer<bool> {
    let (network, name) = (network.clone(), name.to_ascii_lowercase());
    let ended = core.write_with(move |state| {
        let known = state.catalog().network(network.id);
        let found = match &service {
            Some(service) => known.single(&service.name.name, service.scope.project()),
            None => known.singles().iter().find(|it| it.unique_name() == name),
        };
        let mut named = known.singles().iter().filter(|it| service.is_none() && it.name == name);
        let only_named = || named.next().filter(|_| named.next().is_none());
        let Some(found) = found.or_else(only_named) else { return (false, Writes::new()) };
        let is_labelled = declarations::of_network(state, network.id).iter().any(|it| {
            it.declaration.is_single
                && it.declaration.service == found.name
                && found.scope.includes(it.project.as_ref())
        });
        let only = Some(&found.scope).filter(|it| **it != Scope::Network);
        if is_labelled {
            return (true, Writes::new());
        }
        let writes = single::end(state, (&network, &found.name), only);
        (!writes.is_empty(), writes)
    });
    ended.await?.map_err(|error| record_error("the service", &error))
}
