//! Lists the containers of all hosts by name, from the catalog.

use weft_agent_client::views::{ContainerFaults, ContainerView};
use weft_api::Definition;
use weft_api::control::ContainerQuery;
use weft_collections::SharedSort;
use weft_names::{InNetwork, TASKS};
use weft_networkdb::MemberState;
use weft_node::State;
use weft_node::backend_reports::Fault;
use weft_node::catalog::Container;
use weft_node::peers::HostState;

use crate::control::{Answer, NetworkRef};
use crate::core::CoreHandle;
use crate::core::definitions::Definitions;

/// Lists the containers of one network, or of all networks that this node is attached to.
pub(crate) async fn list_containers(
    core: &CoreHandle,
    definitions: &Definitions,
    query: ContainerQuery,
) -> Answer<Vec<ContainerView>> {
    let only = match query.network {
        Some(network) => Some(definitions.resolve_attached(&NetworkRef::new(network)).await?.id),
        None => None,
    };
    core.read(move |state| {
        let attached = state.own_attachments().into_iter();
        let networks = attached.filter(|id| only.is_none_or(|only| only == *id));
        let definitions = networks.filter_map(|id| state.definition(id));
        let mut found: Vec<_> = definitions.flat_map(|of| containers(state, of)).collect();
        if let Some(name) = query.name {
            let name = name.strip_suffix('.').unwrap_or(&name).to_ascii_lowercase();
            found.retain(|one| is_called(one, &name));
        }
        found.shared_sort_by(|one, other| {
            (&one.network, &one.name, &one.host).cmp(&(&other.network, &other.name, &other.host))
        });
        found
    })
    .await
}

/// Replaces what a peer has reported about a container's host and faults with this node's view,
/// where it has one.
pub(crate) fn with_own_view(state: &State, listed: ContainerView) -> ContainerView {
    if let Some(known) = state.catalog().container(listed.network_id, listed.endpoint) {
        let (reachable, membership) = (is_reachable(known), known.membership.clone());
        return ContainerView { reachable, membership, faults: faults(known), ..listed };
    }
    let member = state.member(listed.node);
    ContainerView {
        reachable: member.is_none_or(|member| member.state != MemberState::Failed),
        ..listed
    }
}

const fn is_reachable(container: &Container) -> bool {
    matches!(container.host, HostState::Live | HostState::AgentSilent)
}

fn faults(container: &Container) -> ContainerFaults {
    ContainerFaults {
        state: container.state(),
        last_resort_for: container.report.last_resort_for.clone(),
        is_docker_unhealthy: container.report.fault == Some(Fault::DockerUnhealthy),
    }
}

pub(crate) fn is_called(one: &ContainerView, name: &str) -> bool {
    let place = InNetwork { network: one.network_id, name: one.network.clone() };
    place.candidates(name).any(|meant| one.names.iter().any(|its| its.eq_ignore_ascii_case(meant)))
}

/// Returns a network's containers, including those of unreachable nodes, which keep running.
pub(crate) fn containers(state: &State, network: &Definition) -> Vec<ContainerView> {
    containers_named(state, network, None)
}

/// Like [`containers`]. With a service's name, returns only that service's containers and tasks.
pub(crate) fn containers_named(
    state: &State,
    network: &Definition,
    service: Option<&str>,
) -> Vec<ContainerView> {
    let (known, tasks) =
        (state.catalog().network(network.id), service.map(|it| [TASKS, it].concat()));
    let names = service.zip(tasks.as_deref());
    let all = known.containers();
    let all = all.filter(|(_, it)| names.is_none_or(|(a, b)| it.has_name(a) || it.has_name(b)));
    let all = all.map(|(endpoint, container)| ContainerView {
        name: container.display_name(endpoint),
        names: container.names.clone(),
        network: network.name.clone(),
        network_id: network.id,
        endpoint,
        host: state.member_name(container.node),
        node: container.node,
        addresses: container.addresses.clone(),
        since_s: container.since_s,
        serves: container.serves.clone(),
        reachable: is_reachable(container),
        membership: container.membership.clone(),
        rule: None,
        faults: faults(container),
    });
    all.collect()
}
