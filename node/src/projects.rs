//! The projects of containers, and the networks whose names belong to projects (ADR 93).

pub mod mode;
pub mod names;

use weft_api::Definition;
use weft_names::{Membership, NameMode};
use weft_policy::Labels;

use crate::endpoints::Endpoint;
use crate::hostnames::{NAMES_MAX, is_hostname};
use crate::labels::MEMBERSHIP_OPTION;
use crate::migrations::is_membership_unknown;
use crate::state::State;

/// The label with a container's Compose project.
pub const COMPOSE_PROJECT: &str = "com.docker.compose.project";
/// The label with a container's Compose service.
pub const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// The label that Compose sets on containers, but not on the images that it builds.
pub const COMPOSE_ONE_OFF: &str = "com.docker.compose.oneoff";
/// The label with the stack of a Swarm service or task.
pub const STACK: &str = "com.docker.stack.namespace";

/// Returns the membership of a local endpoint.
pub fn membership_of(endpoint: &Endpoint) -> Membership {
    if endpoint.engine.is_some() {
        let stored = endpoint.options.get(MEMBERSHIP_OPTION);
        return stored.and_then(|it| serde_json::from_str(it).ok()).unwrap_or_default();
    }
    let label = |key| endpoint.options.get(&format!("weft.label.{key}"));
    let project = label(COMPOSE_PROJECT).and_then(|name| name.parse().ok());
    Membership { service: project.as_ref().and(label(COMPOSE_SERVICE)).cloned(), project }
}

/// Returns the membership to publish with a local endpoint's `labels`. Release 0.6.0 guesses a
/// missing one from the labels, so an empty one is published if they name a project.
pub(crate) fn published_membership(
    endpoint: &Endpoint,
    labels: Option<&Labels>,
) -> Option<Membership> {
    let names_project =
        |it: &Labels| [COMPOSE_PROJECT, STACK].iter().any(|key| it.digest_of(key).is_some());
    let must_prevent_inference =
        || labels.is_some_and(names_project) && !is_membership_unknown(endpoint);
    Some(membership_of(endpoint)).filter(|own| !own.is_empty() || must_prevent_inference())
}

/// Returns a local endpoint's DNS names, with the unique name of its Compose service.
pub fn names_of(state: &State, endpoint: &Endpoint) -> Vec<String> {
    let mut names = endpoint.hostnames();
    let has_project_names = |it: &Definition| mode::of(state, it) == NameMode::Project;
    if let Some(unique) = membership_of(endpoint).unique_name()
        && is_hostname(&unique)
        && (1..=NAMES_MAX).contains(&names.len())
        && !names.iter().any(|name| name.eq_ignore_ascii_case(&unique))
        && state.definition(endpoint.network).is_some_and(has_project_names)
    {
        names.push(unique);
    }
    names
}
