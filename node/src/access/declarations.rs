//! The service settings that containers declare with labels (ADR 51).
//!
//! Each declaration is a table entry of its endpoint, so it ends when the container leaves the
//! network. All nodes rank the declarations in the same order.

use std::time::Instant;

use weft_api::{EndpointId, NetworkId};
use weft_collections::SortedMap;
use weft_names::Project;

use super::requesters::Origin;
pub use crate::declaration::Declaration;
use crate::declaration::RankedDeclaration;
pub use crate::records::Settings;
use crate::records::Writes;
use crate::state::State;

/// A container with a declaration.
#[derive(Debug, Clone)]
pub struct Declarer {
    /// The container's endpoint.
    pub endpoint: EndpointId,
    /// The container runs on this node.
    pub is_local: bool,
    /// Gossip reaches the container's agent.
    pub has_live_agent: bool,
    /// What has deployed the container.
    pub origin: Origin,
    /// The container's Compose project or stack.
    pub project: Option<Project>,
    /// Rises whenever the declaration changes.
    pub(super) rank: u64,
    /// The requested settings.
    pub declaration: Declaration,
}

/// Lists a network's declarations in their order of precedence.
pub fn of_network(state: &State, network: NetworkId) -> Vec<Declarer> {
    let ranked = state.entries.declarations(network).filter_map(|(endpoint, value)| {
        let container = state.catalog().container(network, endpoint)?;
        let (is_local, has_live_agent) =
            (container.node == state.id(), container.host.has_live_agent());
        let (declaration, was_healthy, rank) =
            (value.declaration.clone(), value.was_healthy, value.rank);
        let Declaration { service, is_task, .. } = &declaration;
        // A task's declaration can arrive before its names and labels.
        let origin = if *is_task { Origin::Swarm } else { Origin::of(container, service) };
        let project = container.project().cloned();
        let declarer =
            Declarer { endpoint, is_local, has_live_agent, origin, project, rank, declaration };
        Some(((!container.is_standby(), has_live_agent, was_healthy, rank, endpoint), declarer))
    });
    ranked.collect::<SortedMap<_, _>>().into_values().rev().collect()
}

/// Lists a network's declarations, including those of containers that the catalog lacks.
pub(crate) fn all(
    state: &State,
    network: NetworkId,
) -> impl Iterator<Item = (EndpointId, &Declaration)> {
    state.entries.declarations(network).map(|(endpoint, value)| (endpoint, &value.declaration))
}

/// Whether this node has received the declarations of a network's reachable nodes.
pub fn are_current(state: &State, network: NetworkId, now: Instant) -> bool {
    let known = state.catalog().network(network);
    let mut reachable = known.containers().filter(|(_, one)| one.host.has_live_agent());
    state.catalog().is_complete()
        && !state.is_fetching(network, now)
        && !reachable.any(|(_, one)| state.tracker.is_restored(network, one.node))
}

/// Returns the record of a service by its [key](crate::services::scoped::Scope::key). The record
/// under the bare name decides whether labels or a command own the services of that name.
pub fn settings(state: &State, network: NetworkId, name: &str) -> Option<Settings> {
    state.records.service_settings.get(&(network, name.to_owned())).copied()
}

/// Writes or removes the record of a service.
pub fn set_settings(
    state: &State,
    (network, name): (NetworkId, &str),
    new: Option<Settings>,
) -> Writes {
    let key = (network, name.to_owned());
    Writes::from_iter(state.records.service_settings.update(&key, new.as_ref()))
}

/// Returns a local endpoint's entry for a declaration, or `None` if the entry must not change.
pub(crate) fn next_entry(
    state: &State,
    id: EndpointId,
    declaration: Option<Declaration>,
    now: Instant,
) -> Option<Option<RankedDeclaration>> {
    let endpoint = state.endpoints().get(id)?;
    let (network, sandbox) = (endpoint.network, endpoint.sandbox.as_ref()?);
    let old = state.entries.declaration(network, id);
    let was_healthy = old.is_some_and(|old| {
        old.was_healthy || (!sandbox.serves.is_empty() && are_current(state, network, now))
    });
    let before = old.map(|old| (&old.declaration, old.was_healthy));
    if before == declaration.as_ref().map(|new| (new, was_healthy)) {
        return None;
    }
    let ranks = state.entries.declarations(network).map(|(_, other)| other.rank.saturating_add(1));
    let rank = ranks.fold(state.lamport(), u64::max);
    Some(declaration.map(|declaration| RankedDeclaration { declaration, was_healthy, rank }))
}

/// Returns the service and the health check port of each local container whose labels set its port.
pub fn health_check_ports(state: &State) -> SortedMap<EndpointId, (String, Option<u16>)> {
    let mut ports = SortedMap::new();
    for network in state.own_attachments() {
        for one in of_network(state, network).into_iter().filter(|one| one.is_local) {
            let Declaration { service, port, .. } = one.declaration;
            if settings(state, network, &service).is_some_and(|it| it.follows_labels) {
                ports.insert(one.endpoint, (service, port));
            }
        }
    }
    ports
}
