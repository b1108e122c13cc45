//! Publishes the names that the engine's containers and the Swarm's services give their projects
//! (ADR 93).

use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_collections::{SortedMap, SortedSet};
use weft_names::{Project, ProjectNames};
use weft_node::Node;
use weft_node::access::swarm_services::SwarmServices;
use weft_node::projects::STACK;
use weft_node::projects::names::{self, Source};

use crate::engine::{ProjectContainer, ProjectContainers, Service, Snapshot};
use crate::plan::Plan;

/// How long a project keeps a name after the removal of the last container or service with it.
/// `docker compose down` and `up` must not send the project's other clients elsewhere.
const LINGER: Duration = Duration::from_secs(60);
/// The interval for comparing the records although the engine has not changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The room for the names in one record, with three bytes of JSON for each.
const RECORD_BYTES_MAX: usize = 15 << 10;

type Wanted = SortedMap<Project, ProjectNames>;
type Services = SortedMap<String, Arc<Service>>;

/// Keeps this node's records of project names up to date.
#[derive(Debug, Default)]
pub(crate) struct ProjectNamesWriter {
    /// Since when each published name has had no container or service.
    missing: SortedMap<(Source, Project, String), Instant>,
    seen: Option<Seen>,
}

/// The inputs of the last round.
#[derive(Debug)]
struct Seen {
    containers: Arc<ProjectContainers>,
    services: Option<Arc<Services>>,
    /// The numbers of Swarm services in Weft networks, and of the engine's Weft networks.
    counts: (usize, usize),
    is_enabled: bool,
    due: Option<Instant>,
}

impl ProjectNamesWriter {
    pub(crate) fn decide(
        &mut self,
        node: &mut Node,
        (engine, records): (&Snapshot, &SwarmServices),
        plan: &mut Plan,
        now: Instant,
    ) {
        let mut seen = Seen {
            containers: engine.project_containers.clone(),
            services: engine.services.get().cloned(),
            counts: (records.len(), node.endpoints().holds().count()),
            is_enabled: node.catalog().uses_project_names(),
            due: None,
        };
        let is_current = self.seen.as_ref().is_some_and(|last| {
            last.has_inputs_of(&seen) && last.due.is_none_or(|due| !plan.is_due(due, now))
        });
        if is_current || !node.db().is_ready() {
            return;
        }
        let mut sources = vec![(
            Source::Engine(node.id()),
            of_containers(node, engine),
            seen.containers.is_complete(),
        )];
        sources.extend(
            seen.services.as_ref().map(|all| (Source::Swarm, of_swarm(all, records), true)),
        );
        let (stored, before) = (names::all(node), std::mem::take(&mut self.missing));
        let mut is_busy = false;
        for (source, mut wanted, is_complete) in sources {
            wanted.retain(|_, _| seen.is_enabled);
            for ((_, project), old) in stored.iter().filter(|((of, _), _)| *of == source) {
                let new = wanted.entry(project.clone()).or_default();
                for name in old.all.difference(&new.all).cloned().collect::<Vec<_>>() {
                    let key = (source, project.clone(), name.clone());
                    let since = before.get(&key).copied().filter(|_| is_complete).unwrap_or(now);
                    if now < since + LINGER {
                        self.missing.extend(is_complete.then_some((key, since)));
                        new.unique.extend(old.unique.get(&name).cloned());
                        new.all.insert(name);
                    }
                }
            }
            is_busy |= !wanted.is_empty();
            for (project, new) in wanted {
                let new = truncated(new);
                if stored.get(&(source, project.clone())) != Some(&new) {
                    write(node, (source, &project), &new, now);
                }
            }
        }
        for (source, project) in stored.keys() {
            if source.is_gone(node) {
                write(node, (*source, project), &ProjectNames::default(), now);
            }
        }
        let expiry = self.missing.values().min().map(|since| *since + LINGER);
        seen.due = expiry.into_iter().chain(is_busy.then_some(now + CHECK_INTERVAL)).min();
        seen.due.into_iter().for_each(|due| plan.wake_at(due));
        self.seen = Some(seen);
    }
}

impl Seen {
    fn has_inputs_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.containers, &other.containers)
            && self.services.as_ref().map(Arc::as_ptr) == other.services.as_ref().map(Arc::as_ptr)
            && (self.counts, self.is_enabled) == (other.counts, other.is_enabled)
    }
}

fn write(node: &mut Node, key: (Source, &Project), names: &ProjectNames, now: Instant) {
    if let Err(error) = names::set(node, key, names, now) {
        tracing::warn!(project = %key.1, %error, "cannot store a project's names; will retry");
    }
}

/// Keeps the shortest names that fit into a record. A service's name is usually among them.
fn truncated(mut names: ProjectNames) -> ProjectNames {
    let size = |name: &String| (name.len() + 3) * (1 + usize::from(names.unique.contains(name)));
    if names.all.iter().map(size).sum::<usize>() > RECORD_BYTES_MAX {
        let by_length: SortedSet<_> = names.all.iter().map(|it| (size(it), it.clone())).collect();
        let mut total = 0;
        for (size, name) in by_length {
            total += size;
            if total > RECORD_BYTES_MAX {
                names.all.remove(&name);
                names.unique.remove(&name);
            }
        }
    }
    names
}

/// Collects the names of the projects that have a member in a Weft network. A name is unique only
/// if its own member is in one.
fn collect(members: &mut dyn Iterator<Item = (Project, ProjectNames, bool)>) -> Wanted {
    let (mut all, mut in_weft) = (Wanted::new(), SortedSet::new());
    for (project, mut names, is_in_weft) in members {
        names.all.retain(|name| weft_node::is_hostname(name));
        names.unique.retain(|name| is_in_weft && names.all.contains(name));
        in_weft.extend(is_in_weft.then(|| project.clone()));
        all.entry(project).or_default().merge(&names);
    }
    all.retain(|project, _| in_weft.contains(project));
    all
}

fn of_containers(node: &Node, engine: &Snapshot) -> Wanted {
    let listed = engine.networks.get().into_iter().flat_map(|all| all.iter());
    let held = listed.filter(|network| node.endpoints().hold(&network.id).is_some());
    let held: SortedSet<&String> = held.map(|network| &network.name).collect();
    let is_weft = |(name, id): &(String, String)| {
        // A Swarm's worker drops a network with its last running container.
        node.endpoints().hold(id).is_some()
            || held.contains(name)
            || node.db().definition_by_name(name).is_some()
    };
    let member = |it: &ProjectContainer| {
        (it.project.clone(), it.names.clone(), it.networks.iter().any(is_weft))
    };
    collect(&mut engine.project_containers.iter().map(member))
}

fn of_swarm(services: &Services, records: &SwarmServices) -> Wanted {
    let in_weft: SortedSet<&String> = records.values().map(|service| &service.id).collect();
    let member = |service: &Arc<Service>| {
        let project = service.spec.labels.get(STACK)?.parse().ok()?;
        let aliases = service.spec.networks().iter().flat_map(|network| &network.aliases);
        let all = aliases.chain([&service.spec.name]).map(|name| name.to_ascii_lowercase());
        let unique = [service.spec.name.to_ascii_lowercase()].into();
        Some((project, ProjectNames { all: all.collect(), unique }, in_weft.contains(&service.id)))
    };
    collect(&mut services.values().filter_map(member))
}
