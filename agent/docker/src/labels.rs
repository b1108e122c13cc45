//! Makes services and published ports follow the `weft.*` labels of Docker containers (ADR 51).
//!
//! Each round replicates the local containers' labels as declarations (`reader`), compares all
//! nodes' declarations with the services (`plan`), applies the differences for which this node is
//! responsible, and reports the labels that have no effect (`reports`).

mod new_services;
mod placement;
mod plan;
mod reader;
mod records;
mod reports;
mod syntax;

use std::time::{Duration, Instant};

use weft_api::EndpointId;
use weft_api::control::AgentError;
use weft_collections::SortedMap;
use weft_names::Project;
use weft_networkdb::RecordError;
use weft_node::Node;

pub use self::new_services::new_services;
pub use self::placement::{check_gateway, check_service_support, check_single_support};
pub use self::plan::{Goal, Setting};
use self::plan::{LabelPorts, Plan, ServiceKey};
use self::reader::{Declared, Reader};
pub use self::reports::Report;
use self::reports::{Cause, Noun, Problem, Reports, Subject};
pub use self::syntax::is_replica;
use crate::engine::{Containers, Snapshot};
use crate::swarm::unattached_labels;

/// The minimum interval between rounds.
pub const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often nodes may refuse a deployment's ports before it stops trying. The container that it
/// replaces may still hold a port through Docker.
const REFUSALS_MAX: u8 = 3;
/// The delay before a setting that another node has changed is restored. That node's declaration
/// can arrive meanwhile.
const RESTORE_DELAY: Duration = Duration::from_millis(1500);
/// How long ports stay open after the last container that requested them.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Replaces `GRACE_PERIOD` if this node has never seen the container that published the ports.
const UNCERTAIN_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The progress towards a [`Goal`].
#[derive(Debug)]
struct Attempt {
    goal: Goal,
    /// `None` while the goal is met.
    due: Option<Instant>,
    error: Option<AgentError>,
    /// How often a node has refused the ports of the goal's deployment.
    refusals: u8,
}

/// Tracks the containers that request a service's published ports.
#[derive(Debug, Default)]
struct Demand {
    was_requested: bool,
    /// The container that the record names, and since when no container has requested the ports.
    missing: Option<(EndpointId, Instant)>,
    /// The project of the container that the record names, which outlasts that container.
    project: Option<(EndpointId, Project)>,
}

/// The work of a round, in order.
#[derive(Debug)]
pub struct Steps {
    /// The services whose published ports must be withdrawn.
    pub withdrawals: Vec<ServiceKey>,
    /// The settings to apply. Pass each result to [`Labels::handle_result`].
    pub goals: Vec<Goal>,
}

/// The memory of the rounds. Run a round after each change of the `Node` or the engine, and at the
/// report's deadline: call [`Self::decide`], execute the steps, and call [`Self::report`].
#[derive(Debug, Default)]
pub struct Labels {
    reader: Reader,
    attempts: SortedMap<ServiceKey, Vec<Attempt>>,
    demands: SortedMap<ServiceKey, Demand>,
    /// The current round's plan, and its subjects that are no container's reading.
    round: (Plan, Vec<Subject>),
    /// The problems of the last complete plan.
    conflicts: Vec<(EndpointId, Problem)>,
    reports: Reports,
}

impl Labels {
    /// Writes the local containers' declarations, and returns the remaining work.
    pub fn decide(&mut self, node: &mut Node, engine: &Snapshot, now: Instant) -> Steps {
        let mut containers = engine.containers.labelled();
        let mut subjects = network_labels(&containers);
        subjects.extend(containers.iter().filter_map(image_labels));
        subjects.extend(containers.extract_if(.., |(one, _)| one.is_one_off).map(one_off));
        for declared in self.reader.read(node, containers, now) {
            let problems = store(node, &declared, now);
            if let Some(reading) = self.reader.readings.get_mut(&declared.container.name) {
                reading.subject.problems.extend(problems);
            }
        }
        self.record_refusals(node, now);
        let read = self.reader.readings.values().flat_map(|one| &one.endpoints).copied().collect();
        let mut plan = Plan::new(node, &read, now);
        let unlabelled = engine.containers.endpoints_without([syntax::SERVICE, syntax::PUBLISH]);
        plan.remove_health_checks(node, &unlabelled, now);
        subjects.extend(reader::unread_services(node));
        subjects.extend(unattached_labels(node, engine).into_iter().filter_map(unattached));
        // No event announces that a network's declarations are complete.
        if !plan.syncing.is_empty() {
            plan.deadlines.push(now);
        }
        plan.deadlines.extend(self.reader.settled_at().filter(|at| *at > now));
        let withdrawals = self.unrequested(&mut plan, now);
        for (key, demand) in self.demands.iter().filter(|(_, it)| it.was_requested) {
            plan.pass_to_renamed(key, demand.project.as_ref().map(|(_, project)| project));
        }
        let goals = self.due_goals(&mut plan, now);
        self.round = (plan, subjects);
        Steps { withdrawals, goals }
    }

    /// Handles the result of applying a goal.
    pub fn handle_result(&mut self, goal: &Goal, result: Result<(), AgentError>, now: Instant) {
        if let Some(attempt) = self.attempt(goal) {
            (attempt.error, attempt.due) = (result.err(), Some(now + RETRY_DELAY));
        }
    }

    /// Handles a goal that failed because a program on some node uses one of its ports.
    pub fn handle_refusal(&mut self, goal: &Goal, error: AgentError, now: Instant) {
        self.handle_result(goal, Err(error), now);
        if let Some(attempt) = self.attempt(goal).filter(|_| goal.refusal.is_none()) {
            attempt.refusals = attempt.refusals.saturating_add(1);
        }
    }

    fn attempt(&mut self, goal: &Goal) -> Option<&mut Attempt> {
        self.attempts.get_mut(&goal.service)?.iter_mut().find(|one| one.goal.is_same(goal))
    }

    fn record_refusals(&mut self, node: &mut Node, now: Instant) {
        for attempt in self.attempts.values_mut().flatten().filter(|it| it.refusals >= REFUSALS_MAX)
        {
            let Attempt { goal, error: Some(error), refusals, .. } = attempt else { continue };
            let advice = error.hint.as_deref().unwrap_or("use another port");
            let error = AgentError::conflict(format!(
                "a node refused the ports at the last deployment: {}",
                error.message
            ))
            .with_hint(format!("{advice}; to try again, restart or redeploy the container"));
            if goal
                .deployment
                .as_ref()
                .is_none_or(|it| node.write(it.refuse(node, error), now).is_ok())
            {
                *refusals = 0;
            }
        }
    }

    /// Ends the round.
    pub fn report(&mut self, now: Instant) -> Report {
        let (plan, mut subjects) = std::mem::take(&mut self.round);
        if plan.syncing.is_empty() {
            self.conflicts = plan.problems;
            for Attempt { goal, error, .. } in self.attempts.values().flatten() {
                let problem = |error| Problem::of_error(goal.label, Cause::Conflict, error);
                self.conflicts.extend(error.clone().map(|error| (goal.endpoint, problem(error))));
            }
        }
        for reading in self.reader.readings.values().filter(|one| !one.subject.labels.is_empty()) {
            let mut subject = reading.subject.clone();
            if reading.leaving_since.is_none() {
                let own = self.conflicts.iter().filter(|(id, _)| reading.endpoints.contains(id));
                subject.problems.extend(own.map(|(_, problem)| problem.clone()));
            }
            subjects.push(subject);
        }
        self.reports.update(&subjects, plan.deadlines, now)
    }

    fn due_goals(&mut self, plan: &mut Plan, now: Instant) -> Vec<Goal> {
        let mut before: SortedMap<_, _> =
            self.attempts.extract_if(.., |key, _| !plan.syncing.contains(&key.0)).collect();
        let mut goals = Vec::new();
        for goal in std::mem::take(&mut plan.goals) {
            let all = before.get_mut(&goal.service);
            let known = all.and_then(|all| all.extract_if(.., |it| it.goal.is_same(&goal)).next());
            let same = known.as_ref().filter(|it| it.goal.deployment == goal.deployment);
            let refusals = same.map_or(0, |it| it.refusals);
            let known = known.map(|it| (it.due.unwrap_or(now + RESTORE_DELAY), it.error));
            let (due, error) = known.unwrap_or((now, None));
            let due = (!goal.is_met).then_some(if goal.replaces.is_empty() { due } else { now });
            goals.extend(due.filter(|due| *due <= now).map(|_| goal.clone()));
            plan.deadlines.extend(due);
            let attempt = Attempt { error: error.filter(|_| !goal.is_met), due, refusals, goal };
            self.attempts.entry(attempt.goal.service.clone()).or_default().push(attempt);
        }
        goals
    }

    fn unrequested(&mut self, plan: &mut Plan, now: Instant) -> Vec<ServiceKey> {
        self.demands
            .retain(|key, _| plan.published.contains_key(key) || plan.syncing.contains(&key.0));
        let mut keys = Vec::new();
        for (key, ports @ &LabelPorts { holder, is_requested, .. }) in &plan.published {
            let Demand { was_requested, missing, project } =
                self.demands.entry(key.clone()).or_default();
            project.take_if(|(earlier, _)| *earlier != holder);
            *project = ports.project.clone().map(|it| (holder, it)).or(project.take());
            *was_requested |= is_requested || self.attempts.contains_key(key);
            missing.take_if(|(earlier, _)| is_requested || *earlier != holder);
            // After a reboot, this node does not know the containers of unreachable peers.
            if is_requested || (!*was_requested && plan.uncertain.contains(key)) {
                continue;
            }
            let grace = if *was_requested { GRACE_PERIOD } else { UNCERTAIN_GRACE_PERIOD };
            let due = missing.get_or_insert((holder, now)).1 + grace;
            plan.deadlines.push(due);
            if due <= now {
                keys.push(key.clone());
            }
        }
        keys
    }
}

/// Stores a container's declarations, each after the owner of its single service.
fn store(node: &mut Node, declared: &Declared, now: Instant) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (id, declaration) in &declared.endpoints {
        if let Some(single) = declaration.as_ref().filter(|it| it.is_single) {
            let written = node.write(declared.declare_single(node, *id, &single.service), now);
            problems.extend(match written {
                Ok(()) => declared.blocked_single(node, *id, &single.service),
                Err(error) => {
                    Some(Problem::new(syntax::SINGLE, Cause::Conflict, error.to_string()))
                }
            });
        }
        if let Err(error) = node.set_declaration(*id, declaration.clone(), now) {
            let problem = |key| Problem::new(key, Cause::Conflict, error.to_string());
            problems.extend([syntax::SERVICE, syntax::PUBLISH].map(problem));
        }
    }
    problems
}

/// Stores the owners of the single services that new containers declare.
///
/// # Errors
/// The replicated database refused a record.
pub fn declare_new_singles(
    node: &mut Node,
    containers: &Containers,
    now: Instant,
) -> Result<(), RecordError> {
    // Each declaration must see the earlier ones, because containers can share a service.
    let all = new_services::new_declarations(node, containers);
    all.iter().try_for_each(|it| node.write(it.declare_single(node), now))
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
        noun: Noun::Service,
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
    Subject { noun: Noun::Container, name, network: None, labels, problems }
}

/// Reports the `weft.*` labels that a container has from its image.
fn image_labels((container, _): &reader::Inspected) -> Option<Subject> {
    let labels = Some(container.image_labels.clone()).filter(|labels| !labels.is_empty())?;
    let problems = labels.keys().map(|key| {
        let effect = if key == crate::engine::RESTRICTION {
            "applies although"
        } else {
            "is ignored because"
        };
        let error = format!("the label {effect} the image has it too, or cannot be read");
        let hint = format!(
            "set the label on the container and not in its image, or set \
             `trust_image_labels = true`; `docker commit` copies labels into the image, unless you \
             clear each with `--change 'LABEL {key}='`"
        );
        Problem::of_error(key, Cause::Syntax, AgentError::invalid(error).with_hint(hint))
    });
    let (name, problems) = (container.name.clone(), problems.collect());
    Some(Subject { noun: Noun::Container, name, network: None, labels, problems })
}

/// Reports the `weft.*` labels of the containers' networks.
fn network_labels(containers: &[reader::Inspected]) -> Vec<Subject> {
    let networks = containers.iter().flat_map(|(container, _)| &container.network_labels);
    let subjects = networks.collect::<SortedMap<_, _>>().into_iter().map(|(name, labels)| {
        let reason = "Weft reads only the labels of containers and Swarm services";
        let problems = labels.keys().map(|key| Problem::new(key, Cause::Syntax, reason)).collect();
        let (name, labels) = (name.clone(), labels.clone());
        Subject { noun: Noun::Network, name, network: None, labels, problems }
    });
    subjects.collect()
}
