//! Keeps the declarations of this host's containers in line with their labels.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::EndpointId;
use weft_api::control::AgentError;
use weft_collections::{SharedSort, SortedMap};
use weft_node::State;
use weft_node::access;
use weft_node::access::declarations::Declaration;
use weft_node::access::swarm_services::{self, SwarmService};
use weft_node::endpoints::Endpoint;
use weft_node::records::Writes;
use weft_node::services::single::{self, Labelled, Start};

use super::placement::{Place, place};
use super::reports::{Cause, Noun, Problem, Subject};
use super::syntax::{self, Kind};
use crate::engine::Details;

/// A container that exits leaves its networks one by one. Its labels therefore move to another
/// network only after this time.
const SETTLE_DELAY: Duration = Duration::from_secs(5);

/// A running container, with the engine's network id and endpoint id in each of its networks.
pub(super) type Inspected = (Details, Vec<(String, String)>);

/// The result of reading a container's labels.
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) subject: Subject,
    pub(super) endpoints: BTreeSet<EndpointId>,
    /// The last record of a task's service. A removed service's tasks outlive its record.
    swarm_service: Option<SwarmService>,
    /// When the container was found to be stopping, or to have left a network.
    pub(super) leaving_since: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Reader {
    /// The latest readings, by container name.
    pub(super) readings: SortedMap<String, Reading>,
}

impl Reader {
    /// Reads the containers' labels, and returns the declarations of those that are not leaving.
    pub(super) fn read(
        &mut self,
        state: &State,
        containers: Vec<Inspected>,
        now: Instant,
    ) -> Vec<Declared> {
        let mut all = Vec::new();
        let mut before = std::mem::take(&mut self.readings);
        let joined = state.endpoints().all().filter(|one| one.sandbox.is_some());
        let id_of = |one: &Endpoint| Some((one.engine.as_ref()?.engine_endpoint.clone(), one.id));
        let joined: SortedMap<_, _> = joined.filter_map(id_of).collect();
        let services = swarm_services::all(state);
        let published = access::published(state);
        for (container, attachments) in containers {
            let last_record = before.get(&container.name).and_then(|it| it.swarm_service.clone());
            let places = places(state, &joined, &attachments).filter(|_| !container.is_stopping);
            let endpoints = places.iter().flatten().map(|(endpoint, _)| endpoint.id).collect();
            if let Some(mut last) = before.remove(&container.name)
                && (places.is_none() || is_smaller(&endpoints, &last.endpoints))
                && (now < *last.leaving_since.get_or_insert(now) + SETTLE_DELAY || places.is_none())
            {
                self.readings.insert(container.name, last);
                continue;
            }
            let Some(places) = places else { continue };
            let record = places.iter().find_map(|(_, network)| {
                services.get(&(network.id, container.swarm_service.clone()?))
            });
            let record = record.filter(|it| Some(&it.id) == container.swarm_service_id.as_ref());
            let swarm_service = record.cloned().or(last_record);
            let (mut subject, mut declared) = evaluate(swarm_service.as_ref(), &container, &places);
            // Unknown `deploy.labels` may restrict the ports.
            let opens_ports = |one: &Declaration| {
                let mut open =
                    published.iter().filter(|(key, _)| access::service_of(&key.1) == one.service);
                one.is_task
                    && one.publication.is_some()
                    && !open.any(|(_, it)| Some(&it.publication) == one.publication.as_ref())
            };
            if swarm_service.is_none() && declared.values().any(opens_ports) {
                declared.clear();
                let error = AgentError::invalid("the service's `deploy.labels` are unknown")
                    .with_hint("start the agent on a Swarm manager");
                subject.problems.push(Problem::of_error(syntax::PUBLISH, Cause::Conflict, error));
            }
            let declarations = endpoints.iter().map(|id| (*id, declared.remove(id))).collect();
            let reading = Reading { subject, endpoints, swarm_service, leaving_since: None };
            self.readings.insert(container.name.clone(), reading);
            all.push(Declared { container, endpoints: declarations });
        }
        all
    }

    /// Lists the times from which the labels of leaving containers may move.
    pub(super) fn settled_at(&self) -> impl Iterator<Item = Instant> {
        self.readings.values().filter_map(|one| Some(one.leaving_since? + SETTLE_DELAY))
    }
}

/// The declarations that a container's endpoints must have.
pub(super) struct Declared {
    pub(super) container: Details,
    pub(super) endpoints: Vec<(EndpointId, Option<Declaration>)>,
}

impl Declared {
    /// Returns the writes that declare an endpoint's service single, unless it already is.
    pub(super) fn declare_single(&self, state: &State, id: EndpointId, service: &str) -> Writes {
        let Some(endpoint) = state.endpoints().get(id) else { return Writes::new() };
        let all = self.endpoints.iter().filter_map(|(id, _)| state.endpoints().get(*id));
        let (names, networks) = (endpoint.hostnames(), Vec::from_iter(all.map(|it| it.network)));
        let project = self.container.project.as_ref();
        let container = Labelled { project, names: &names, networks: &networks };
        single::declare_by_label(state, (endpoint.network, service), container, Start::Earlier)
    }

    /// Reports another project that has the name of an endpoint's single service.
    pub(super) fn blocked_single(
        &self,
        state: &State,
        id: EndpointId,
        name: &str,
    ) -> Option<Problem> {
        let network = state.endpoints().get(id)?.network;
        let other =
            single::blocking_project(state, (network, name), self.container.project.as_ref())?;
        let network = state.network_name(network);
        let error = format!("project `{other}` has `{name}` too, and `{network}` has shared names");
        let hint = format!(
            "run `weft network names {network} project`; or if both are one application, remove \
             the containers that lack its data"
        );
        let error = AgentError::conflict(error).with_hint(hint);
        Some(Problem::of_error(syntax::SINGLE, Cause::Conflict, error))
    }
}

/// Reports the invalid `deploy.labels` of Swarm services that have no task. One node per network
/// does so.
pub(super) fn unread_services(state: &State) -> Vec<Subject> {
    let live = || state.members().filter(|one| one.state.is_live()).map(|one| one.id);
    let mut subjects = Vec::new();
    for ((id, name), SwarmService { labels, .. }) in swarm_services::all(state) {
        // The tasks may have the label that the others depend on.
        let mut completed = labels.clone();
        completed.entry(syntax::PUBLISH.to_owned()).or_insert_with(|| "1:1".to_owned());
        let (_, mut problems) = syntax::parse(&completed, Kind::Task);
        if labels.is_empty() || problems.is_empty() {
            continue;
        }
        let attached = state.attached(id);
        let reporter = live().min_by_key(|member| (!attached.contains(member), *member));
        let known = state.catalog().network(id);
        let has_tasks = known.containers().any(|(_, it)| it.names.contains(&name));
        if reporter != Some(state.id()) || has_tasks {
            continue;
        }
        problems.iter_mut().for_each(|problem| problem.cause = Cause::Pending);
        let network = Some(state.network_name(id));
        subjects.push(Subject { noun: Noun::Service, name, network, labels, problems });
    }
    subjects
}

fn is_smaller(new: &BTreeSet<EndpointId>, old: &BTreeSet<EndpointId>) -> bool {
    new != old && new.is_subset(old)
}

/// Returns a container's Weft networks, sorted by name. Returns `None` while the engine still lists
/// an endpoint that has left, or whose network is deleted.
fn places<'n>(
    state: &'n State,
    joined: &SortedMap<String, EndpointId>,
    attachments: &[(String, String)],
) -> Option<Vec<Place<'n>>> {
    let mut places = Vec::new();
    for (network, endpoint) in attachments {
        if joined.contains_key(endpoint) || state.endpoints().hold(network).is_some() {
            let endpoint = state.endpoints().get(*joined.get(endpoint)?)?;
            places.push((endpoint, state.definition(endpoint.network)?));
        }
    }
    places.shared_sort_by(|one, other| one.1.name.cmp(&other.1.name));
    Some(places)
}

fn evaluate(
    of_swarm: Option<&SwarmService>,
    container: &Details,
    places: &[Place<'_>],
) -> (Subject, SortedMap<EndpointId, Declaration>) {
    let (kind, noun, name) = match (&container.swarm_service, &container.compose_service) {
        (Some(service), _) => (Kind::Task, Noun::Service, service.clone()),
        (None, Some(service)) => (Kind::Container, Noun::Service, service.clone()),
        (None, None) => (Kind::Container, Noun::Container, container.name.clone()),
    };
    let mut labels = container.labels.clone();
    labels.extend(of_swarm.into_iter().flat_map(|service| service.labels.clone()));
    let (mut request, mut problems) = syntax::parse(&labels, kind);
    if of_swarm.is_some_and(|service| service.is_dnsrr) && request.publication.take().is_some() {
        let reason = "published ports need a virtual IP, which `endpoint_mode: dnsrr` removes";
        problems.push(Problem::new(syntax::PUBLISH, Cause::Placement, reason));
    }
    if of_swarm.is_some_and(|it| it.is_dnsrr) && std::mem::take(&mut request.prefer_local) {
        let reason = "it needs a virtual IP, which `endpoint_mode: dnsrr` removes";
        problems.push(Problem::new(syntax::LOCAL_VIP, Cause::Placement, reason));
    }
    for (key, own) in container.labels.iter().filter(|(key, own)| labels[*key] != **own) {
        let reason = format!("the tasks also have this label, and their value `{own}` is ignored");
        problems.push(Problem::new(key, Cause::Pending, reason));
    }
    let declared = place(container, &request, places, &mut problems);
    syntax::report_unused_options(&labels, &mut problems);
    let network = places.first().map(|(_, network)| network.name.clone());
    (Subject { noun, name, network, labels, problems }, declared)
}
