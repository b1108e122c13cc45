//! Selects a trace's source among the containers that share a name.

use weft_api::NodeId;
use weft_api::control::ContainerResource;

use super::ends::matching;
use super::targets;
use crate::diagnostics::directory::Directory;

/// Reduces `all` to the endpoints of one container, with the one to trace from first. Returns a
/// sentence that names the container, if others were equally suitable.
///
/// A suitable container shares a network with the destination `to`. Among those, this prefers one
/// that is not the destination, that is reachable, and that runs on the node `own`.
pub(super) fn select(
    directory: &Directory,
    own: NodeId,
    all: &mut Vec<ContainerResource>,
    to: &str,
) -> Option<String> {
    let destinations = matching(directory.containers.iter().map(|one| &one.container), to);
    let is_near = |one: &ContainerResource| {
        destinations.iter().any(|other| other.network_id == one.network_id)
            || !targets::services(directory, std::slice::from_ref(one), to).is_empty()
    };
    let unreachable = directory.containers.iter().filter(|one| !one.reachable);
    let unreachable: Vec<_> = unreachable.map(|one| one.container.endpoint).collect();
    all.sort_by_cached_key(|one| {
        let is_destination = destinations.iter().any(|other| other.endpoint == one.endpoint);
        (!is_near(one), is_destination, unreachable.contains(&one.endpoint), one.node != own)
    });
    let chosen = all.first()?.clone();
    let is_chosen = |one: &ContainerResource| {
        let is_namesake = (one.node, &one.name) == (chosen.node, &chosen.name);
        one.endpoint == chosen.endpoint || is_namesake && one.network_id != chosen.network_id
    };
    let has_others = all.iter().any(|one| !is_chosen(one) && is_near(one) == is_near(&chosen));
    all.retain(is_chosen);
    let address = chosen.addresses.first().filter(|_| has_others)?;
    Some(format!(
        "Several containers match the source; only {address} on `{}` was tested",
        chosen.host
    ))
}
