//! Keeps the declarations of this host's containers in line with their labels.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_api::EndpointId;
use weft_api::control::AgentError;
use weft_collections::{SharedSort, SortedMap};
use weft_node::access;
use weft_node::access::declarations::{self, Declaration, Settings};
use weft_node::access::swarm_services::{self, SwarmService};
use weft_node::endpoints::Endpoint;
use weft_node::services::ServiceName;
use weft_node::services::single::{self, Labelled, Start};
use weft_node::{Node, State};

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
    /// The agent's start time, in seconds since 1970.
    pub(super) started_s: u64,
    /// The latest readings, by container name.
    pub(super) readings: SortedMap<String, Reading>,
}

impl Reader {
    pub(super) fn read(&mut self, node: &mut Node, containers: Vec<Inspected>, now: Instant) {
        let mut before = std::mem::take(&mut self.readings);
        let joined = node.endpoints().all().filter(|one| one.sandbox.is_some());
        let id_of = |one: &Endpoint| Some((one.engine.as_ref()?.engine_endpoint.clone(), one.id));
        let joined: SortedMap<_, _> = joined.filter_map(id_of).collect();
        let services = swarm_services::all(node);
        let published = access::published(node);
        for (container, attachments) in containers {
            let last_record = before.get(&container.name).and_then(|it| it.swarm_service.clone());
            let places = places(node, &joined, &attachments).filter(|_| !container.is_stopping);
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
            for id in &endpoints {
                let declaration = declared.remove(id);
                let single = declaration.as_ref().filter(|it| it.is_single);
                subject.problems.extend(declare_single(
                    node,
                    *id,
                    (&container, &endpoints),
                    single,
                    now,
                ));
                match node.set_declaration(*id, declaration.clone(), now) {
                    Ok(is_first) => {
                        let first = declaration.filter(|_| is_first);
                        if let Some(Err(error)) = self.adopt(node, *id, first, now) {
                            let text = error.to_string();
                            subject.problems.push(Problem::new(
                                syntax::SERVICE,
                                Cause::Conflict,
                                text,
                            ));
                        }
                    }
                    Err(error) => subject.problems.extend(
                        [syntax::SERVICE, syntax::PUBLISH]
                            .map(|key| Problem::new(key, Cause::Conflict, error.to_string())),
                    ),
                }
            }
            self.readings.insert(
                container.name,
                Reading { subject, endpoints, swarm_service, leaving_since: None },
            );
        }
    }

    /// Lists the times from which the labels of leaving containers may move.
    pub(super) fn settled_at(&self) -> impl Iterator<Item = Instant> {
        self.readings.values().filter_map(|one| Some(one.leaving_since? + SETTLE_DELAY))
    }

    /// Release 0.3.0 did not record who created a service. If a container from before the upgrade
    /// has a label that matches its service, the service follows the labels from now on.
    fn adopt(
        &self,
        node: &mut Node,
        id: EndpointId,
        first: Option<Declaration>,
        now: Instant,
    ) -> Option<Result<(), weft_networkdb::RecordError>> {
        let Declaration { service, port, .. } = first.filter(|it| !it.is_task && !it.is_implied)?;
        let endpoint = node.endpoints().get(id)?;
        let (network, name) = (endpoint.network, ServiceName { name: service, port });
        let is_inherited = endpoint.sandbox.as_ref()?.since_s < Some(self.started_s)
            && node.catalog().network(network).services().iter().any(|one| one.name == name)
            && declarations::settings(node, network, &name.name).is_none();
        let settings = is_inherited.then_some(Settings { port, follows_labels: true })?;
        Some(
            node.write(
                declarations::set_settings(node, (network, &name.name), Some(settings)),
                now,
            ),
        )
    }
}

/// Declares a running container's service single, unless it already is.
fn declare_single(
    node: &mut Node,
    id: EndpointId,
    (container, endpoints): (&Details, &BTreeSet<EndpointId>),
    declaration: Option<&Declaration>,
    now: Instant,
) -> Option<Problem> {
    let (name, endpoint) = (declaration?.service.as_str(), node.endpoints().get(id)?);
    let (service, names) = ((endpoint.network, name), endpoint.hostnames());
    let all = endpoints.iter().filter_map(|id| node.endpoints().get(*id));
    let networks = Vec::from_iter(all.map(|it| it.network));
    let container =
        Labelled { project: container.project.as_ref(), names: &names, networks: &networks };
    let writes = single::declare_by_label(node, service, container, Start::Earlier);
    if let Err(error) = node.write(writes, now) {
        return Some(Problem::new(syntax::SINGLE, Cause::Conflict, error.to_string()));
    }
    let other = single::blocking_project(node, service, container.project)?;
    let network = node.network_name(service.0);
    let error = format!("project `{other}` has `{name}` too, and `{network}` has shared names");
    let hint = format!(
        "run `weft network names {network} project`; or if both are one application, remove the \
         containers that lack its data"
    );
    Some(Problem::of_error(
        syntax::SINGLE,
        Cause::Conflict,
        AgentError::conflict(error).with_hint(hint),
    ))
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
