//! The engine's Compose containers, running or not, and the names that they give their projects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weft_agent_client::docker_names::SHORT_ID_LENGTH;
use weft_collections::{SortedMap, SortedSet};
use weft_names::{Membership, NameKind, Project, UniqueNames};
use weft_node::projects::{COMPOSE_ONE_OFF, COMPOSE_PROJECT, COMPOSE_SERVICE, STACK};

use super::ContainerSummary;
use super::container::{Inspection, SERVICE};

/// The `filters` of the request that lists the containers of Compose's services.
pub const PROJECT_FILTER: &str = r#"{"label":["com.docker.compose.oneoff=False"]}"#;

/// Derives a container's project from its trusted labels.
///
/// A Compose file can set a task's labels, and a stack file Compose's. A container with both kinds
/// is in no project, because either kind may be forged.
pub(super) fn membership(labels: &BTreeMap<String, String>) -> Membership {
    let project = |key| labels.get(key).and_then(|name| name.parse().ok());
    match (labels.get(COMPOSE_ONE_OFF), labels.contains_key(SERVICE)) {
        (Some(one_off), false) => {
            let project = project(COMPOSE_PROJECT);
            let is_backend = project.is_some() && one_off != "True";
            Membership {
                project,
                service: labels.get(COMPOSE_SERVICE).filter(|_| is_backend).cloned(),
            }
        }
        (None, true) => Membership { project: project(STACK), service: None },
        (Some(_), true) | (None, false) => Membership::default(),
    }
}

/// A container of a Compose service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProjectContainer {
    /// The container's name.
    pub name: String,
    /// The Compose project.
    pub project: Project,
    /// The names in all of the container's networks, in lower case.
    pub names: BTreeSet<String>,
    /// The container's name, and its service's unique name.
    pub unique: UniqueNames,
    /// The engine's name and id of each network. The id is empty until the first start.
    pub networks: Vec<(String, String)>,
}

impl ProjectContainer {
    pub(super) fn of(container: &Inspection) -> Option<Self> {
        let Membership { project, service } = membership(container.config.labels.as_ref()?);
        let (project, service) = project.zip(service)?;
        let name = container.name.trim_start_matches('/');
        let networks = || container.network_settings.networks.iter().flatten();
        let aliases = networks().flat_map(|(_, network)| network.aliases.iter().flatten());
        let own = aliases.chain(&container.config.hostname).map(String::as_str);
        let short_id = container.id.get(..SHORT_ID_LENGTH);
        let own = own.filter(|it| !it.is_empty() && Some(*it) != short_id);
        let unique = [
            (lasting_name(name).to_ascii_lowercase(), NameKind::Container),
            (project.qualify(&service), NameKind::Service),
        ];
        let all = own.chain([&*service]).chain(unique.iter().map(|(name, _)| name.as_str()));
        let (names, unique) =
            (all.map(str::to_ascii_lowercase).collect(), unique.into_iter().collect());
        let networks = networks().map(|(name, it)| (name.clone(), it.network_id.clone()));
        Some(Self { name: name.to_owned(), project, names, unique, networks: networks.collect() })
    }

    pub(super) fn has_never_run(&self) -> bool {
        self.networks.iter().all(|(_, id)| id.is_empty())
    }
}

/// While Compose re-creates a container, the new one has the old one's short id as a prefix.
fn lasting_name(name: &str) -> &str {
    let is_id = |it: &str| it.len() == SHORT_ID_LENGTH && it.bytes().all(|c| c.is_ascii_hexdigit());
    name.split_once('_').filter(|(prefix, _)| is_id(prefix)).map_or(name, |(_, rest)| rest)
}

/// The containers of all Compose services.
#[derive(Debug, Clone, Default)]
pub struct ProjectContainers {
    by_id: SortedMap<String, Arc<ProjectContainer>>,
    /// The containers of the last list that are not inspected yet. `None` until the first list.
    pending: Option<SortedSet<String>>,
    /// The listed containers whose trusted labels name no project.
    ignored: SortedSet<String>,
}

impl ProjectContainers {
    /// Lists the containers.
    pub fn iter(&self) -> impl Iterator<Item = &ProjectContainer> {
        self.by_id.values().map(Arc::as_ref)
    }

    /// Whether a container that is not listed can be assumed not to exist.
    pub fn is_complete(&self) -> bool {
        self.pending.as_ref().is_some_and(SortedSet::is_empty)
    }

    /// Stores or removes a container. `this` becomes a new allocation only if that is a change.
    pub(super) fn put(this: &mut Arc<Self>, id: &str, container: Option<ProjectContainer>) {
        let is_pending = this.pending.as_ref().is_some_and(|all| all.contains(id));
        if is_pending || this.by_id.get(id).map(Arc::as_ref) != container.as_ref() {
            let Self { by_id, pending, ignored } = Arc::make_mut(this);
            if is_pending && container.is_none() {
                ignored.insert(id.to_owned());
            }
            if let Some(pending) = pending {
                pending.remove(id);
            }
            by_id.remove(id);
            by_id.extend(container.map(|it| (id.to_owned(), it.into())));
        }
    }

    /// Returns the ids of the containers that a list adds or lacks. The list itself changes no
    /// container, because it may be older than an event.
    pub(super) fn compare(this: &mut Arc<Self>, listed: &[ContainerSummary]) -> SortedSet<String> {
        let mut differing: SortedSet<String> = this.by_id.keys().cloned().collect();
        let mut ignored = SortedSet::new();
        for ContainerSummary { id, .. } in listed {
            if this.ignored.contains(id) {
                ignored.insert(id.clone());
            }
            if !differing.remove(id) && !ignored.contains(id) {
                differing.insert(id.clone());
            }
        }
        if this.pending.as_ref() != Some(&differing) || this.ignored != ignored {
            let new = Arc::make_mut(this);
            (new.pending, new.ignored) = (Some(differing.clone()), ignored);
        }
        differing
    }

    /// Containers may be created and removed unnoticed from now on.
    pub(super) fn mark_incomplete(this: &mut Arc<Self>) {
        let new = Arc::make_mut(this);
        (new.pending, new.ignored) = (None, SortedSet::new());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn project_of(labels: &[(&str, &str)]) -> Option<String> {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        membership(&labels.collect()).project.map(String::from)
    }

    #[test]
    fn a_container_cannot_join_a_project_with_the_other_tools_labels() {
        let compose = [(COMPOSE_PROJECT, "blog"), (COMPOSE_ONE_OFF, "False")];
        let task = [(SERVICE, "shop_web"), (STACK, "shop")];
        assert_eq!(project_of(&compose).unwrap(), "blog");
        assert_eq!(project_of(&[compose[0], compose[1], task[1]]).unwrap(), "blog");
        assert_eq!(project_of(&[task[0], task[1], compose[0]]).unwrap(), "shop");
        assert_eq!(project_of(&[compose, task].concat()), None);
        assert_eq!(project_of(&compose[..1]), None, "an image that Compose built has this label");
    }

    #[test]
    fn a_listed_container_without_a_project_is_inspected_once() {
        let listed = [ContainerSummary { id: "a".to_owned(), ..ContainerSummary::default() }];
        let mut all = Arc::<ProjectContainers>::default();
        assert_eq!(ProjectContainers::compare(&mut all, &listed).len(), 1);
        ProjectContainers::put(&mut all, "a", None);
        assert!(ProjectContainers::compare(&mut all, &listed).is_empty() && all.is_complete());
    }

    #[test]
    fn a_container_that_has_never_run_has_its_names() {
        let labels =
            json!({COMPOSE_PROJECT: "blog", COMPOSE_SERVICE: "db", COMPOSE_ONE_OFF: "False"});
        let inspection = json!({
            "Id": "0123456789abcdef", "Name": "/ba9876543210_blog-db-1",
            "Config": {"Hostname": "0123456789ab", "Labels": labels},
            "NetworkSettings": {"Networks": {"shared": {"Aliases": ["Postgres", "0123456789ab"]}}},
        });
        let container = ProjectContainer::of(&serde_json::from_value(inspection).unwrap()).unwrap();
        assert_eq!(Vec::from_iter(container.names), ["blog-db-1", "blog_db", "db", "postgres"]);
        assert_eq!(Vec::from_iter(container.unique.into_keys()), ["blog-db-1", "blog_db"]);
    }
}
