//! Publishes the names that the engine's containers and the Swarm's services give their projects
//! (ADR 93).

use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_collections::{SortedMap, SortedSet};
use weft_names::{NameKind, Project, ProjectNames};
use weft_node::State;
use weft_node::projects::STACK;
use weft_node::projects::names::{self, Source};
use weft_node::records::Writes;

use crate::engine::{Network, ProjectContainers, Service, Snapshot};
use crate::plan::Plan;

/// How long a project keeps a name after the removal of the last container or service with it.
/// `docker compose down` and `up` must not send the project's other clients elsewhere.
const LINGER: Duration = Duration::from_secs(60);
/// The interval for comparing the records although the engine has not changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

type Records = SortedMap<(Source, Project), ProjectNames>;
type Services = SortedMap<String, Arc<Service>>;

/// Keeps the records of this host's projects, and on a manager of the Swarm's, up to date.
#[derive(Debug, Default)]
pub(crate) struct ProjectNamesWriter {
    /// Since when each published name has had no container or service.
    missing: SortedMap<(Source, Project, String), Instant>,
    /// How many names did not fit into each record.
    omitted: SortedMap<(Source, Project), usize>,
    /// The inputs of the last round, and when to repeat it with the same inputs.
    last: Option<(Inputs, Option<Instant>)>,
}

/// The engine's objects and the numbers whose change starts a round.
#[derive(Debug)]
struct Inputs {
    containers: Arc<ProjectContainers>,
    services: Option<Arc<Services>>,
    networks: Option<Arc<Vec<Network>>>,
    /// The numbers of the cluster's networks and projects, and of the engine's Weft networks.
    counts: [usize; 3],
}

impl Inputs {
    fn of(state: &State, engine: &Snapshot) -> Self {
        let projects = state.catalog().project_names().count();
        Self {
            containers: engine.project_containers.clone(),
            services: engine.services.get().cloned(),
            networks: engine.networks.get().cloned(),
            counts: [state.definitions().count(), projects, state.endpoints().holds().count()],
        }
    }

    fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.containers, &other.containers)
            && self.services.as_ref().map(Arc::as_ptr) == other.services.as_ref().map(Arc::as_ptr)
            && self.networks.as_ref().map(Arc::as_ptr) == other.networks.as_ref().map(Arc::as_ptr)
            && self.counts == other.counts
    }
}

impl ProjectNamesWriter {
    /// Returns the writes of each project's records.
    pub(crate) fn decide(
        &mut self,
        state: &State,
        engine: &Snapshot,
        plan: &mut Plan,
        now: Instant,
    ) -> Vec<(Project, Writes)> {
        let inputs = Inputs::of(state, engine);
        let is_current = self.last.as_ref().is_some_and(|(last, due)| {
            last.is_same(&inputs) && due.is_none_or(|due| !plan.is_due(due, now))
        });
        if is_current || !state.is_ready() {
            return Vec::new();
        }
        let stored = names::all(state);
        let (mut wanted, mut complete) = of_swarm(state, engine);
        wanted.extend(of_containers(state, engine, &stored));
        complete.extend(inputs.containers.is_complete().then(|| Source::Engine(state.id())));
        self.keep_missing(&stored, &mut wanted, &complete, now);
        let check = (!wanted.is_empty()).then_some(now + CHECK_INTERVAL);
        let gone = stored.keys().filter(|(source, _)| names::is_gone(state, *source));
        wanted.extend(gone.map(|key| (key.clone(), ProjectNames::default())));

        let expiries = self.missing.values().map(|since| *since + LINGER).filter(|at| *at > now);
        let due = expiries.chain(check).min();
        due.into_iter().for_each(|due| plan.wake_at(due));
        self.last = Some((inputs, due));
        self.omitted.retain(|key, _| wanted.contains_key(key));
        let write = |(key, new): ((Source, Project), _)| {
            let omitted = self.omitted.entry(key.clone()).or_default();
            (key.1.clone(), names::set(state, &key, new, omitted))
        };
        wanted.into_iter().map(write).collect()
    }

    /// Adds the stored names that must not end yet. Only the names of the `complete` sources can
    /// end, because the others may have unknown containers or services.
    fn keep_missing(
        &mut self,
        stored: &Records,
        wanted: &mut Records,
        complete: &SortedSet<Source>,
        now: Instant,
    ) {
        let before = std::mem::take(&mut self.missing);
        for (key @ (source, project), old) in stored {
            let is_complete = complete.contains(source);
            if !is_complete && !wanted.contains_key(key) {
                continue;
            }
            let new = wanted.entry(key.clone()).or_default();
            for name in Vec::from_iter(old.all.difference(&new.all).cloned()) {
                let key = (*source, project.clone(), name.clone());
                let since = before.get(&key).copied().unwrap_or(now);
                if !is_complete || now < since + LINGER {
                    self.missing.insert(key, since);
                    for (network, unique) in &old.networks {
                        let kind = unique.get(&name).map(|kind| (name.clone(), *kind));
                        new.networks.entry(*network).or_default().extend(kind);
                    }
                    new.all.insert(name);
                }
            }
        }
    }
}

/// Collects the names of the projects that have a container in a Weft network, on any host.
fn of_containers(state: &State, engine: &Snapshot, stored: &Records) -> Records {
    let held = |id: &String| state.endpoints().hold(id).map(|hold| hold.network);
    let listed = engine.networks.get().into_iter().flat_map(|all| all.iter());
    let by_name: SortedMap<_, _> =
        listed.filter_map(|it| Some((&it.name, held(&it.id)?))).collect();
    let weft_network = |(name, id): &(String, String)| {
        // A Swarm's worker drops a network with its last running container.
        let named = || state.definition_by_name(name).map(|network| network.id);
        held(id).or_else(|| by_name.get(name).copied()).or_else(named)
    };
    let (source, mut all) = (Source::Engine(state.id()), Records::new());
    for container in engine.project_containers.iter() {
        let networks = container.networks.iter().filter_map(weft_network);
        let networks = networks.map(|network| (network, container.unique.clone())).collect();
        let names = ProjectNames { all: container.names.clone(), networks };
        all.entry((source, container.project.clone())).or_default().merge(&names);
    }
    for ((_, project), names) in &mut all {
        // A single service outlasts its containers, as during a move to another host.
        for network in names.networks.keys().map(|id| state.catalog().network(*id)) {
            let own =
                network.singles().iter().filter(|it| it.declared_in.project() == Some(project));
            names.all.extend(own.map(|single| single.name.clone()));
        }
    }
    let others = stored.iter().filter(|((of, _), it)| *of != source && !it.networks.is_empty());
    let elsewhere: SortedSet<_> = others.map(|((_, project), _)| project).collect();
    all.retain(|(_, project), names| !names.networks.is_empty() || elsewhere.contains(project));
    all
}

/// On a manager, returns a record for each Weft network of each stack, and the sources of this
/// Swarm. Another Swarm can be in the same cluster.
fn of_swarm(state: &State, engine: &Snapshot) -> (Records, SortedSet<Source>) {
    let Some(services) = engine.services.get() else { return Default::default() };
    let networks = crate::swarm::networks(state, engine);
    let source = |id: &str| networks.get(id).copied().map(Source::Swarm);
    let (mut all, mut of_stacks) = (Records::new(), SortedMap::<Project, Vec<String>>::new());
    for Service { spec, .. } in services.values().map(Arc::as_ref) {
        let project = spec.labels.get(STACK).and_then(|name| name.parse::<Project>().ok());
        let Some(project) = project else { continue };
        let aliases = spec.networks().iter().flat_map(|network| &network.aliases);
        let names = aliases
            .chain([&spec.name])
            .chain(spec.host_name())
            .map(|name| name.to_ascii_lowercase());
        of_stacks.entry(project.clone()).or_default().extend(names);
        for &network in spec.networks().iter().filter_map(|it| networks.get(it.target.as_str())) {
            let record = all.entry((Source::Swarm(network), project.clone())).or_default();
            let unique = record.networks.entry(network).or_default();
            unique.insert(spec.name.to_ascii_lowercase(), NameKind::Service);
        }
    }
    for ((_, project), record) in &mut all {
        record.all.extend(of_stacks[project].iter().cloned());
    }
    let listed = engine.networks.get().into_iter().flat_map(|all| all.iter());
    let own = listed.filter_map(|it| source(&it.id)).chain(all.keys().map(|key| key.0)).collect();
    (all, own)
}

#[cfg(test)]
mod tests {
    use weft_api::NetworkId;

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the start of virtual time has no other source")]
    fn a_name_ends_a_minute_after_its_removal_and_only_for_a_complete_source() {
        let [own, other] = [1, 2].map(|id| Source::Swarm(NetworkId::from_bytes([id; 16])));
        let names = ProjectNames { all: ["db".to_owned()].into(), ..ProjectNames::default() };
        let stored: Records = [own, other]
            .into_iter()
            .map(|it| ((it, "shop".parse().unwrap()), names.clone()))
            .collect();
        let (mut writer, start) = (ProjectNamesWriter::default(), Instant::now());
        let mut written_after = |time| {
            let mut wanted = Records::new();
            writer.keep_missing(&stored, &mut wanted, &[own].into(), start + time);
            Vec::from_iter(wanted.into_iter().map(|((source, _), it)| (source, it.all.len())))
        };
        assert_eq!(written_after(Duration::ZERO), [(own, 1)]);
        assert_eq!(written_after(LINGER / 2), [(own, 1)]);
        assert_eq!(written_after(LINGER), [(own, 0)]);
    }
}
