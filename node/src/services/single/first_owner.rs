//! Chooses the owner for a label's new declaration: the host that most probably has the data.

use weft_api::NetworkId;

use super::{Labelled, records, scope_of};
use crate::records::{Ownership, SingleId};
use crate::state::State;

/// `was_removed` is set if `weft service rm` has ended an earlier declaration. No command can end
/// the one of a removed network, so that one then no longer counts.
pub(super) fn choose(
    state: &State,
    (network, id): (NetworkId, &SingleId),
    container: Labelled<'_>,
    was_removed: bool,
) -> Ownership {
    let known = in_other_network(state, id, container)
        .or_else(|| of_oldest_container(state, network, id))
        .or_else(|| in_removed_network(state, id).filter(|_| !was_removed));
    let own = records::ownership(state, state.id(), container.names);
    known.map_or(own.clone(), |it| Ownership { owner: it.owner, owner_name: it.owner_name, ..own })
}

/// Finds the service in another network of the container, or of its project.
fn in_other_network(state: &State, id: &SingleId, container: Labelled<'_>) -> Option<Ownership> {
    state.catalog().networks().find_map(|(other, known)| {
        let single =
            known.single(&id.service, container.project).filter(|it| it.owner.is_some())?;
        let is_same = container.networks.contains(&other)
            || single.projects().any(|it| Some(it) == container.project);
        let (owner, owner_name) = (single.owner, single.owner_name.clone());
        is_same.then(|| Ownership { owner, owner_name, ..Ownership::default() })
    })
}

fn of_oldest_container(state: &State, network: NetworkId, id: &SingleId) -> Option<Ownership> {
    let (known, scope) = (state.catalog().network(network), scope_of(state, network, id));
    let all = known.containers().map(|(_, it)| it);
    let covered = all.filter(|it| scope.includes(it.project()) && it.has_name(&id.service));
    let oldest = covered.min_by_key(|it| (it.since_s, it.node))?;
    Some(records::ownership(state, oldest.node, &[]))
}

/// Finds the project's latest owner in a network that no longer exists, such as a renamed one.
fn in_removed_network(state: &State, id: &SingleId) -> Option<Ownership> {
    id.scope.project()?;
    let all = records::declared(state);
    let same = all.iter().filter(|(other, _)| {
        (&other.service, &other.scope) == (&id.service, &id.scope)
            && !state.definitions().any(|it| it.name == other.network)
    });
    same.max_by_key(|(id, _)| records::rank(state, id)).map(|(_, it)| Ownership::clone(it))
}
