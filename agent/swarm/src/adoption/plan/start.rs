//! Starts the stopped services on their former nodes, and decides whether they stay up.

use std::time::Duration;

use weft_collections::{SortedMap, SortedSet};

use super::list;
use crate::adoption::swarm::{
    Mode, MountKind, Record, Restart, Service, ServiceSpec, Swarm, Task, TaskState, Update,
    excluding,
};

/// How long a task must run to count as up, unless its service's updates watch tasks for longer.
const UPTIME: Duration = Duration::from_secs(10);
const UPTIME_MAX: Duration = Duration::from_secs(60);
/// How long a service without volumes waits for room on its former nodes.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Tasks can take minutes to pull their images, or to pass their health checks.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The wait ends early if, for this long, each missing service has failed [`FAILURES_MAX`] times.
/// No service is then starting that the others could be waiting for.
const CRASH_TIMEOUT: Duration = Duration::from_secs(60);
const FAILURES_MAX: usize = 3;
/// How often a service is restarted after the Swarm has abandoned one of its tasks.
const RESTARTS_MAX: usize = 3;
/// The shortest time between restarts. A dependency can be up before it is ready.
const RESTART_INTERVAL: Duration = Duration::from_secs(10);
/// How long a restart waits for crashing services, which may need the abandoned one.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);
/// The constraint with which the operator stops a global service that does not stay up.
const GIVEN_UP: &str = "node.id==none";

/// The start of the services. Times count from its beginning.
#[derive(Debug, Default)]
pub(crate) struct Start {
    /// When each task, by id, was first seen running.
    running_since: SortedMap<String, Duration>,
    /// When a service was last missing that had not failed [`FAILURES_MAX`] times.
    last_slow: Duration,
    /// How often each service, by id, was restarted.
    restarts: SortedMap<String, usize>,
    last_restart: Option<Duration>,
    /// The ids of the tasks that a restart replaces.
    replaced: SortedSet<String>,
}

/// The state of the services that must run again.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Status {
    pub missing: Vec<Missing>,
    /// The names of the services whose tasks have exited with status 0, and are not restarted.
    pub finished: Vec<String>,
    /// The ids of the services that must be restarted now.
    pub to_restart: Vec<String>,
    /// Whether further waiting is useless.
    pub is_overdue: bool,
}

/// A service that is not up yet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Missing {
    pub name: String,
    pub cause: String,
    /// Whether the service lacks a task that the Swarm does not replace.
    pub is_abandoned: bool,
    /// The command after which the move no longer waits for the service.
    pub stop_command: String,
}

impl Start {
    /// Returns the next update of a service, or `None` if it must wait or needs no update.
    ///
    /// A replicated service first starts under constraints that allow only its former nodes, which
    /// have its volumes and its image. Removing those constraints restarts no task.
    pub(crate) fn next_spec(
        swarm: &Swarm,
        record: &Record,
        service: &Service,
        elapsed: Duration,
    ) -> Option<ServiceSpec> {
        let (spec, tasks) = (&service.spec, swarm.tasks_of(service));
        let own_mode = spec.saved.as_ref()?.mode;
        if may_have_finished(record, service) {
            return Some(spec.released().finished());
        }
        let has_volumes = spec.has_mount(MountKind::Persistent);
        // A new task must not share a volume with its predecessor.
        let occupies = |it: &&Task| swarm.is_occupied_by(it);
        if spec.is_stopped()
            && has_volumes
            && tasks.iter().filter(|it| !it.is_desired).any(occupies)
        {
            return None;
        }
        let (Mode::Replicated(replicas), Mode::Replicated(started)) = (own_mode, spec.mode) else {
            return Some(spec.released());
        };
        let former = former_nodes(record, service).iter();
        let usable = former.filter(|id| may_return_to(swarm, record, spec, id));
        let nodes = Vec::from_iter(usable.take(replicas as usize));
        let stays_pinned = stays_pinned(swarm, record, service);
        if lacks_nodes(spec, &tasks) {
            let gives_up = !stays_pinned && elapsed >= PLACEMENT_TIMEOUT;
            return gives_up.then(|| spec.released());
        }
        if started >= nodes.len() as u64 {
            return (!stays_pinned).then(|| spec.released());
        }
        // If the slots differ, add one at a time, together with its node.
        let count = if spec.depends_on_slot { started as usize + 1 } else { nodes.len() };
        let others = swarm.nodes.iter().filter(|node| !nodes[..count].contains(&&node.id));
        let pins = Vec::from_iter(others.map(|node| excluding(&node.id)));
        let is_unconstrained = pins.is_empty() && count == nodes.len();
        Some(if is_unconstrained { spec.released() } else { spec.pinned(count as u64, pins) })
    }

    /// Returns the update that ends the move's control of a service. Unless all services are up,
    /// those with volumes keep their constraints, or they could start elsewhere without their data.
    pub(crate) fn last_spec(
        swarm: &Swarm,
        record: &Record,
        service: &Service,
        are_all_up: bool,
    ) -> Option<ServiceSpec> {
        let spec = &service.spec;
        if spec.saved.is_none() || !are_all_up && stays_pinned(swarm, record, service) {
            return None;
        }
        let released = spec.released();
        Some(if may_have_finished(record, service) { released.finished() } else { released })
    }

    /// Records which tasks run, and returns the services that are not up or need a restart.
    pub(crate) fn observe(&mut self, swarm: &Swarm, record: &Record, elapsed: Duration) -> Status {
        let (mut status, mut allowance) = (Status::default(), Duration::ZERO);
        let mut restartable = Vec::new();
        for service in &swarm.services {
            let Some(before) = record.services.get(&service.id) else { continue };
            let (spec, mut tasks) = (&service.spec, swarm.tasks_of(service));
            tasks.retain(|task| !is_history(spec, task));
            // The operator can scale a service down, and a global service needs its nodes.
            let limit = match spec.own_mode() {
                Mode::Replicated(replicas) => replicas,
                Mode::Global if spec.constraints.iter().any(|it| it == GIVEN_UP) => 0,
                Mode::Global if before.nodes.is_empty() => before.running,
                Mode::Global => {
                    before.nodes.iter().filter(|id| swarm.accepts_tasks(id)).count() as _
                }
                Mode::Job => 0,
            };
            let (needed, uptime) =
                (before.running.min(limit), spec.monitor.clamp(UPTIME, UPTIME_MAX));
            let (mut up, mut complete) = (0, 0);
            for task in &tasks {
                if task.runs() && swarm.is_ready(&task.node_id) {
                    let since = self.running_since.entry(task.id.clone()).or_insert(elapsed);
                    up += u64::from(elapsed - *since >= uptime);
                } else if has_succeeded(spec, task) {
                    complete += 1;
                }
            }
            let is_starting = Self::next_spec(swarm, record, service, Duration::MAX).is_some()
                || lacks_nodes(spec, &tasks);
            if up + complete < needed || is_starting || spec.is_stopped() {
                let live = tasks.iter().filter(|task| task.is_live()).count() as u64;
                let is_abandoned = live + complete < needed && self.is_abandoned(service, &tasks);
                let failures = tasks.iter().filter(|task| task.has_exited()).count();
                if is_abandoned {
                    // A restart replaces all tasks, so it would repeat those that have finished.
                    let may_repeat = complete == 0 && spec.restart != Restart::Never;
                    let restarts = self.restarts.get(&service.id).copied().unwrap_or_default();
                    if may_repeat && restarts < RESTARTS_MAX {
                        restartable.push(service);
                    }
                } else if failures < FAILURES_MAX {
                    self.last_slow = elapsed;
                }
                allowance = allowance.max(spec.start_period + uptime);
                let (name, mut cause) = (spec.name.clone(), cause(swarm, &tasks, needed));
                if stays_pinned(swarm, record, service) {
                    let hosts = before.nodes.iter().map(|id| swarm.node_name(id).to_owned());
                    cause += &format!("; its volumes keep it on {}", list(hosts.collect()));
                }
                let stop_command = stop_command(spec);
                status.missing.push(Missing { name, cause, is_abandoned, stop_command });
            } else if up < needed {
                status.finished.push(spec.name.clone());
            }
        }
        let are_others_up = status.missing.iter().all(|service| service.is_abandoned);
        let is_hopeless = are_others_up && restartable.is_empty();
        if (are_others_up || elapsed >= self.last_slow + RESTART_TIMEOUT)
            && self.last_restart.is_none_or(|last| elapsed >= last + RESTART_INTERVAL)
        {
            for service in restartable {
                self.record_restart(swarm, service, elapsed);
                status.to_restart.push(service.id.clone());
            }
        }
        let is_late = elapsed >= self.timeout() + allowance;
        status.is_overdue = !status.missing.is_empty() && (is_hopeless || is_late);
        status
    }

    pub(crate) fn has_restarted(&self, service: &Service) -> bool {
        self.restarts.contains_key(&service.id)
    }

    fn record_restart(&mut self, swarm: &Swarm, service: &Service, elapsed: Duration) {
        *self.restarts.entry(service.id.clone()).or_insert(0) += 1;
        (self.last_restart, self.last_slow) = (Some(elapsed), elapsed);
        for task in swarm.tasks_of(service) {
            self.replaced.insert(task.id.clone());
        }
    }

    fn timeout(&self) -> Duration {
        let limit = START_TIMEOUT.max(self.last_restart.unwrap_or_default() + CRASH_TIMEOUT);
        limit.min(self.last_slow + CRASH_TIMEOUT)
    }

    /// Whether a slot has used up its restart attempts. If the Swarm restarts a task, it creates
    /// the successor at once.
    fn is_abandoned(&self, service: &Service, tasks: &[&Task]) -> bool {
        let spec = &service.spec;
        let needs_no_restart = |it: &Task| it.is_desired || has_succeeded(spec, it);
        let is_last_attempt = |task: &&Task| {
            task.has_exited()
                && spec.restart.has_finished(task)
                && !self.replaced.contains(&task.id)
                && !tasks.iter().any(|other| other.shares_slot(task) && needs_no_restart(other))
        };
        !spec.is_stopped() && service.update != Update::Running && tasks.iter().any(is_last_attempt)
    }
}

/// Whether release 0.5.0 has stopped a service that had no running task, and that need not restart.
pub(super) fn may_have_finished(record: &Record, service: &Service) -> bool {
    let spec = &service.spec;
    spec.saved.as_ref().is_some_and(|it| it.is_unexamined && it.mode != Mode::Replicated(0))
        && spec.restart != Restart::Always
        && record.services.get(&service.id).is_some_and(|before| before.running == 0)
}

pub(super) fn former_nodes<'a>(record: &'a Record, service: &Service) -> &'a [String] {
    record.services.get(&service.id).map(|it| &it.nodes[..]).unwrap_or_default()
}

/// Whether a service must keep to its former nodes until it is up, because they have its volumes.
fn stays_pinned(swarm: &Swarm, record: &Record, service: &Service) -> bool {
    let (spec, former) = (&service.spec, former_nodes(record, service));
    spec.saved.as_ref().is_some_and(|saved| matches!(saved.mode, Mode::Replicated(1..)))
        && spec.has_mount(MountKind::Persistent)
        && !former.is_empty()
        && former.iter().all(|id| may_return_to(swarm, record, spec, id))
}

/// Whether a service starts on a former node. If that node has the service's volumes and is paused
/// or drained, the tasks wait for it. Only `--force` starts them elsewhere.
fn may_return_to(swarm: &Swarm, record: &Record, spec: &ServiceSpec, node_id: &str) -> bool {
    let waits = spec.has_mount(MountKind::Persistent) && !record.is_forced;
    swarm.accepts_tasks(node_id) || (waits && !swarm.is_lost(node_id))
}

/// Whether a task has exited in a network that the service has left. A global service keeps those.
fn is_history(spec: &ServiceSpec, task: &Task) -> bool {
    task.has_exited() && !spec.networks.iter().all(|id| task.uses(id))
}

/// Whether a task has exited with status 0 since the move, and the Swarm does not replace it.
fn has_succeeded(spec: &ServiceSpec, task: &Task) -> bool {
    task.state == TaskState::Complete && spec.restart.accepts_success() && !is_history(spec, task)
}

/// Whether a pinned service has tasks without a node. The Swarm would replace those if the
/// constraints changed.
fn lacks_nodes(spec: &ServiceSpec, tasks: &[&Task]) -> bool {
    let is_placed = |it: &Task| it.is_live() && it.may_have_container() || has_succeeded(spec, it);
    let placed = tasks.iter().filter(|task| is_placed(task)).count() as u64;
    spec.saved.is_some() && matches!(spec.mode, Mode::Replicated(started) if placed < started)
}

fn stop_command(spec: &ServiceSpec) -> String {
    match spec.mode {
        Mode::Replicated(_) => format!("docker service scale --detach {}=0", spec.name),
        Mode::Global | Mode::Job => {
            format!("docker service update --detach --constraint-add {GIVEN_UP} {}", spec.name)
        }
    }
}

fn cause(swarm: &Swarm, tasks: &[&Task], needed: u64) -> String {
    let explains = |task: &&&Task| task.has_exited() || !task.error.is_empty();
    match tasks.iter().filter(explains).max_by_key(|task| task.updated) {
        Some(task) if task.error.is_empty() => "its tasks exit".to_owned(),
        Some(task) if task.node_id.is_empty() => task.error.clone(),
        Some(task) => format!("on {}: {}", swarm.node_name(&task.node_id), task.error),
        None if tasks.iter().any(|task| task.is_live() && task.state == TaskState::New) => {
            "the Swarm assigns no addresses to its tasks".to_owned()
        }
        None => format!("{} of {needed} tasks run", tasks.iter().filter(|it| it.runs()).count()),
    }
}
