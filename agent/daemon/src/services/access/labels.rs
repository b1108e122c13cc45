//! Makes services and published ports follow the `weft.*` labels of Docker containers (ADR 51).
//!
//! Each round replicates the local containers' labels as declarations (`reader`), compares all
//! nodes' declarations with the services (`plan`), applies the differences for which this node is
//! responsible, and reports the labels that have no effect (`reports`).

#[path = "../../../../docker/src/labels/placement.rs"]
mod placement;
#[path = "../../../../docker/src/labels/plan.rs"]
mod plan;
#[path = "../../../../docker/src/labels/reader.rs"]
mod reader;
#[path = "../../../../docker/src/labels/reports.rs"]
mod reports;
#[path = "../../../../docker/src/labels/syntax.rs"]
mod syntax;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weft_agent_docker::swarm::unattached_labels;
use weft_api::EndpointId;
use weft_api::access::PortMapping;
use weft_api::control::ControlError;
use weft_collections::SortedMap;
use weft_node::access;

use self::plan::{Goal, Plan, ServiceKey, Setting};
use self::reader::Reader;
use self::reports::{Cause, Problem, Reports, Subject};
use super::HostAccess;
use crate::control::Answer;
use crate::runtime::clock::now_s;

/// The interval between rounds while labels are in use, and the minimum interval otherwise.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after a failure. A setting that another node has changed is also restored only after
/// this time, in which that node's declaration can arrive.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long ports stay open after the last container that requested them.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Replaces `GRACE_PERIOD` if this node has never seen the container that published the ports.
const UNCERTAIN_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The progress towards a [`Goal`].
#[derive(Debug)]
struct Attempt {
    endpoint: EndpointId,
    setting: Setting,
    due: Instant,
    error: Option<ControlError>,
}

/// Tracks the containers that request a service's published ports.
#[derive(Debug, Default)]
struct Sighting {
    was_requested: bool,
    /// The container that the record names, and since when no container has requested the ports.
    missing: Option<(EndpointId, Instant)>,
}

/// Writes and deletes the records of services and published ports to match the containers' labels.
#[derive(Debug)]
pub(crate) struct LabelPublisher {
    access: Arc<HostAccess>,
    reader: Reader,
    attempts: SortedMap<ServiceKey, Vec<Attempt>>,
    sightings: SortedMap<ServiceKey, Sighting>,
    /// The problems of the last plan.
    conflicts: Vec<(EndpointId, Problem)>,
    reports: Reports,
}

impl LabelPublisher {
    pub(crate) fn new(access: Arc<HostAccess>) -> Self {
        let (attempts, sightings, conflicts, reports) = Default::default();
        let reader = Reader { started_s: now_s(), ..Reader::default() };
        Self { access, reader, attempts, sightings, conflicts, reports }
    }

    /// Runs until the agent stops.
    pub(crate) async fn run(mut self) {
        let mut changed = self.access.access_changes.subscribe();
        loop {
            changed.mark_unchanged();
            let outcome = self.reconcile().await;
            if let Err(error) = &outcome {
                tracing::trace!(%error, "labels skipped");
                self.access.services.set_label_checks(Vec::new());
            }
            sleep(POLL_INTERVAL).await;
            if outcome != Ok(true) {
                _ = changed.changed().await;
            }
        }
    }

    /// Runs one round. Returns whether labels are in use.
    async fn reconcile(&mut self) -> Answer<bool> {
        let (mut containers, unlabelled) = {
            let known = self.access.engine.containers();
            (known.labelled(), known.endpoints_without([syntax::SERVICE, syntax::PUBLISH]))
        };
        let mut subjects = network_labels(&containers);
        subjects.extend(containers.extract_if(.., |(one, _)| one.is_one_off).map(one_off));
        let (mut reader, engine) =
            (std::mem::take(&mut self.reader), self.access.engine.snapshot());
        let round = self.access.core.with_node(move |node, now| {
            reader.read(node, containers, now);
            let read = reader.readings.values().flat_map(|one| &one.endpoints).copied().collect();
            let mut plan = Plan::new(node, &read, now);
            plan.remove_health_checks(node, &unlabelled, now);
            let mut unread = reader::unread_services(node);
            unread.extend(unattached_labels(node, &engine).into_iter().filter_map(unattached));
            (reader, plan, unread)
        });
        let (mut plan, unread);
        (self.reader, plan, unread) = round.await?;
        subjects.extend(unread);
        self.withdraw_unrequested(&plan).await?;
        self.pursue_goals(&mut plan).await;
        if plan.syncing.is_empty() {
            self.conflicts = plan.problems;
        }
        for reading in self.reader.readings.values().filter(|one| !one.subject.labels.is_empty()) {
            let mut subject = reading.subject.clone();
            if reading.leaving_since.is_none() {
                let own = self.conflicts.iter().filter(|(id, _)| reading.endpoints.contains(id));
                subject.problems.extend(own.map(|(_, problem)| problem.clone()));
            }
            subjects.push(subject);
        }
        self.access.services.set_label_checks(self.reports.update(&subjects, &self.access.journal));
        let is_idle = self.attempts.is_empty() && self.sightings.is_empty();
        Ok(!(is_idle && subjects.is_empty() && plan.syncing.is_empty()))
    }

    /// Applies the settings that are due, and adds the failures to the plan's problems.
    async fn pursue_goals(&mut self, plan: &mut Plan) {
        let mut before: SortedMap<_, _> =
            self.attempts.extract_if(.., |key, _| !plan.syncing.contains(&key.0)).collect();
        let planned_at = Instant::now();
        for goal in &plan.goals {
            let Goal { service, endpoint, setting, .. } = goal;
            let is_same = |one: &mut Attempt| one.endpoint == *endpoint && one.setting == *setting;
            let known = before.get_mut(service).and_then(|all| all.extract_if(.., is_same).next());
            let (endpoint, setting) = (*endpoint, setting.clone());
            let mut attempt =
                known.unwrap_or(Attempt { endpoint, setting, due: planned_at, error: None });
            if goal.is_met || attempt.due <= planned_at || goal.moves_from.is_some() {
                attempt.error = if goal.is_met { None } else { self.apply(goal).await.err() };
                attempt.due = Instant::now() + RETRY_DELAY;
            }
            if let Some(error) = attempt.error.clone() {
                plan.problems
                    .push((endpoint, Problem::of_error(goal.label, Cause::Conflict, error)));
            }
            self.attempts.entry(service.clone()).or_default().push(attempt);
        }
    }

    async fn apply(&self, goal: &Goal) -> Answer<()> {
        let Goal { service, endpoint, setting, .. } = goal;
        let (host, name) = (&self.access, &service.1);
        let Some(network) = host.definitions.get(service.0).await? else { return Ok(()) };
        let publication = match setting {
            Setting::Service { port, addresses } => {
                return host.services.apply_labels(&network, name, *port, addresses).await;
            }
            Setting::Ports(publication) => publication,
        };
        let _publishing = host.publishing.lock().await;
        let mut records = host.core.with_node(|node, _| access::published(node)).await?;
        let mut open = match records.remove(service) {
            Some(record) if record.labels_of.is_none() => return Ok(()),
            record => record.map(|record| record.publication.ports).unwrap_or_default(),
        };
        if let Some(from) = goal.moves_from
            && let Some(old) = records.remove(&(from, name.clone()))
            && old.labels_of.is_some()
            && old.publication == *publication
        {
            host.services.set_published(from, name, None).await?;
            open.extend(old.publication.ports);
        }
        // A node that does not respond must not delay a change to ports that are already open.
        let is_open = |new: &PortMapping| {
            let host_port = (new.address, new.port, new.is_udp);
            open.iter().any(|old| (old.address, old.port, old.is_udp) == host_port)
        };
        let (mut possible, mut checked) = (publication.clone(), Ok(()));
        if !publication.ports.iter().all(is_open) {
            checked = host.check_publication(&network, name, publication).await;
        }
        // If a new port is unavailable, the open ones still get the new targets and options.
        possible.ports.retain(|port| checked.is_ok() || is_open(port));
        if !possible.ports.is_empty() {
            host.publish(&network, name, possible, Some(*endpoint)).await?;
        }
        checked
    }

    async fn withdraw_unrequested(&mut self, plan: &Plan) -> Answer<()> {
        self.sightings
            .retain(|key, _| plan.requested.contains_key(key) || plan.syncing.contains(&key.0));
        for (key, &(holder, is_requested)) in &plan.requested {
            let Sighting { was_requested, missing } =
                self.sightings.entry(key.clone()).or_default();
            *was_requested |= is_requested || self.attempts.contains_key(key);
            missing.take_if(|(earlier, _)| is_requested || *earlier != holder);
            // After a reboot, this node does not know the containers of unreachable peers.
            if is_requested || (!*was_requested && plan.uncertain.contains(key)) {
                continue;
            }
            let grace = if *was_requested { GRACE_PERIOD } else { UNCERTAIN_GRACE_PERIOD };
            if missing.get_or_insert((holder, Instant::now())).1.elapsed() >= grace {
                self.access.services.set_published(key.0, &key.1, None).await?;
            }
        }
        Ok(())
    }
}

/// Reports the `deploy.labels` of a Swarm service that has no Weft network.
fn unattached((name, labels): (String, syntax::Labels)) -> Option<Subject> {
    let (request, mut problems) = syntax::parse(&labels, syntax::Kind::Task);
    if request.publication.is_some() {
        problems.push(Problem::of_error(
            syntax::PUBLISH,
            Cause::Placement,
            placement::no_network(),
        ));
    }
    syntax::report_unused_options(&labels, &mut problems);
    (!problems.is_empty()).then_some(Subject {
        noun: "service",
        name,
        network: None,
        labels,
        problems,
    })
}

/// Reports the labels of a container of `docker compose run`, which is no backend of its service.
fn one_off((container, _): reader::Inspected) -> Subject {
    let reason = "containers of `docker compose run` are not backends";
    let (name, labels) = (container.compose_service.unwrap_or(container.name), container.labels);
    let problems = labels.keys().map(|key| Problem::new(key, Cause::Inherited, reason)).collect();
    // Each run has a new container name, which would cause a new event.
    let name = format!("a one-off container of {name}");
    Subject { noun: "container", name, network: None, labels, problems }
}

/// Reports the `weft.*` labels of the containers' networks.
fn network_labels(containers: &[reader::Inspected]) -> Vec<Subject> {
    let networks = containers.iter().flat_map(|(container, _)| &container.network_labels);
    let subjects = networks.collect::<SortedMap<_, _>>().into_iter().map(|(name, labels)| {
        let reason = "Weft reads only the labels of containers and Swarm services";
        let problems = labels.keys().map(|key| Problem::new(key, Cause::Syntax, reason)).collect();
        let (name, labels) = (name.clone(), labels.clone());
        Subject { noun: "network", name, network: None, labels, problems }
    });
    subjects.collect()
}
