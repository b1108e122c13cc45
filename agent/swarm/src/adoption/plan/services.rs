//! Decides for each service whether it can stop and start again, and what it could lose.

use std::time::Duration;

use weft_agent_client::engine::tasks::TaskContainer;
use weft_collections::SharedSort;

use super::concern::{Concerns, Kind};
use super::start::{former_nodes, may_have_finished};
use super::{Plan, Stop, is_placeholder};
use crate::adoption::swarm::{
    Driver, Mode, MountKind, Restart, Service, ServiceRecord, ServiceSpec, Swarm, Task, Update,
    excluding,
};

/// A longer grace period causes a warning.
const SLOW_STOP: Duration = Duration::from_secs(60);
/// The age in seconds at which a task has recovered from any failure of its predecessor.
const RECOVERED_S: i64 = 120;

/// Adds the services of the old network to the plan.
pub(super) fn examine(swarm: &Swarm, plan: &mut Plan) {
    for service in &swarm.services {
        let spec = &service.spec;
        let old = plan.old.as_ref().filter(|old| spec.uses(&old.id)).map(|old| old.id.clone());
        if is_placeholder(spec) || (old.is_none() && spec.saved.is_none()) {
            continue;
        }
        let mut restarted = spec.clone();
        if spec.saved.is_none() {
            let review = Review::new(swarm, service);
            review.refuse(&mut plan.concerns);
            review.warn(&mut plan.concerns);
            if plan.target == Driver::Weft {
                super::containers::warn_of_options(&spec.driver_options, &spec.name, plan);
            }
            restarted = review.without_finished_tasks();
            // After a failed start, the record still has the tasks that ran before the first run.
            let (current, recorded) = (review.record(), plan.record.services.get(&service.id));
            if recorded.is_none_or(|recorded| recorded.running <= current.running) {
                plan.record.services.insert(service.id.clone(), current);
            }
        } else if old.is_some() && !spec.is_stopped() {
            // An earlier run has started the service, and the record has its former nodes.
            let review = Review::new(swarm, service);
            review.refuse(&mut plan.concerns);
            restarted = review.without_finished_tasks();
        } else if plan.record.is_forced && spec.has_mount(MountKind::Persistent) {
            // Without `--force`, the stopped service would wait for these nodes.
            for node_id in former_nodes(&plan.record, service) {
                add_paused(swarm, node_id, &mut plan.concerns);
            }
        }
        if may_have_finished(&plan.record, service) {
            plan.concerns.add(Kind::MayHaveFinished, &spec.name, "");
        } else if restarted.own_mode() != Mode::Replicated(0) {
            plan.restarted.push(spec.name.clone());
        }
        if let Some(old) = old {
            let stopped = restarted.stopped(&old, &plan.new.name);
            plan.stops.push(Stop {
                service_id: service.id.clone(),
                planned: spec.clone(),
                stopped,
            });
        }
    }
}

/// Adds a concern if a node runs, but accepts no tasks.
fn add_paused(swarm: &Swarm, node_id: &str, concerns: &mut Concerns) {
    if let Some(node) = swarm.node(node_id).filter(|node| node.is_ready && !node.is_active) {
        let command = format!("`docker node update --availability active {}`", node.name);
        concerns.add(Kind::PausedNode, &node.name, &command);
    }
}

/// A service that no move keeps stopped, with its tasks.
struct Review<'a> {
    swarm: &'a Swarm,
    service: &'a Service,
    tasks: Vec<&'a Task>,
    /// One task for each slot, in their order: the running one, or else the newest.
    slots: Vec<&'a Task>,
}

impl<'a> Review<'a> {
    fn new(swarm: &'a Swarm, service: &'a Service) -> Self {
        let (tasks, mut slots) = (swarm.tasks_of(service), Vec::<&Task>::new());
        let rank = |task: &Task| (task.runs(), task.is_live(), task.created, task.updated);
        for &task in &tasks {
            match slots.iter_mut().find(|other| other.shares_slot(task)) {
                Some(other) if rank(task) > rank(other) => *other = task,
                Some(_) => {}
                None => slots.push(task),
            }
        }
        slots.shared_sort_by(|one, other| one.slot.cmp(&other.slot));
        if service.spec.mode == Mode::Replicated(0) {
            slots.clear();
        }
        Self { swarm, service, tasks, slots }
    }

    fn count(&self, matches: &dyn Fn(&Task) -> bool) -> u64 {
        self.slots.iter().filter(|task| matches(task)).count() as u64
    }

    /// Whether the last task of a slot has ended, and only an update would run it again.
    fn is_finished(&self, task: &Task) -> bool {
        self.service.spec.restart.has_finished(task)
    }

    /// Returns the replicas with which nothing finished runs again. The Swarm numbers the new slots
    /// from 1, so replicas that differ by their slot must end before the first finished one.
    fn unfinished_replicas(&self) -> u64 {
        let live = self.count(&Task::is_live);
        match self.slots.iter().find(|task| self.is_finished(task)) {
            Some(first) if self.service.spec.depends_on_slot => {
                live.min(first.slot.saturating_sub(1))
            }
            Some(_) | None => live,
        }
    }

    /// Whether a task belongs to another version of the service.
    fn is_outdated(&self, task: &Task) -> bool {
        task.is_live() && task.container_spec != self.service.spec.container_spec
    }

    /// Whether the slot keeps failing. A task has recovered once it has outlived its failed
    /// predecessor twice.
    fn is_crashing(&self, task: &Task) -> bool {
        let is_failure = |it: &&&Task| {
            it.shares_slot(task) && it.has_exited() && it.container_spec == task.container_spec
        };
        let Some(failed) = self.tasks.iter().filter(is_failure).max_by_key(|it| it.updated) else {
            return false;
        };
        let lifetime = failed.updated - failed.created + 1;
        let has_recovered = self.swarm.now - task.updated > RECOVERED_S.min(2 * lifetime);
        let is_successor = task.created <= failed.updated + 1;
        !self.is_finished(task)
            && (task.has_exited() || is_successor && !(task.runs() && has_recovered))
    }

    fn has_two_versions(&self) -> bool {
        let is_updating = self.service.update != Update::Finished && !self.slots.is_empty();
        is_updating || self.count(&|task| self.is_outdated(task)) > 0
    }

    /// Returns the nodes of the live tasks, in the order of the slots.
    fn nodes(&self) -> Vec<String> {
        let placed = self.slots.iter().filter(|task| task.is_live() && task.may_have_container());
        placed.map(|task| task.node_id.clone()).collect()
    }

    fn record(&self) -> ServiceRecord {
        let must_run = |task: &Task| {
            task.runs()
                && self.swarm.accepts_tasks(&task.node_id)
                && !self.is_outdated(task)
                && !self.is_crashing(task)
        };
        ServiceRecord { running: self.count(&must_run), nodes: self.nodes() }
    }

    fn refuse(&self, concerns: &mut Concerns) {
        let ServiceSpec { name, mode, restart, .. } = &self.service.spec;
        let live = self.count(&Task::is_live);
        let mut add = |kind, command: &str| concerns.add(kind, name, &format!("`{command}`"));
        if *mode == Mode::Job {
            return add(Kind::Job, &format!("docker service rm {name}"));
        }
        if self.count(&|task| self.is_finished(task)) > 0 {
            let command = match mode {
                Mode::Replicated(_) => {
                    format!("docker service scale --detach {name}={}", self.unfinished_replicas())
                }
                Mode::Global | Mode::Job => format!("docker service rm {name}"),
            };
            add(Kind::Finished, &command);
        } else if *restart == Restart::Never && live > 0 {
            add(Kind::OneShot, &format!("docker service update --restart-condition any {name}"));
        }
        if self.has_two_versions() {
            let (kind, command) = match self.service.update {
                Update::RollingBack => (Kind::RollbackUnfinished, "update"),
                Update::Paused => (Kind::UpdatePaused, "rollback"),
                Update::Running | Update::Finished => (Kind::UpdateRunning, "rollback"),
            };
            add(kind, &format!("docker service {command} --detach {name}"));
        }
        for node_id in self.nodes() {
            add_paused(self.swarm, &node_id, concerns);
            let Some(node) = self.swarm.node(&node_id) else { continue };
            if !node.is_ready && self.service.spec.has_mount(MountKind::Persistent) {
                concerns.add(Kind::VolumeUnreachable, &format!("{name} on {}", node.name), "");
            }
        }
        self.examine_images(concerns);
    }

    fn container_of(&self, task: &Task) -> Option<&'a TaskContainer> {
        self.swarm.task_containers.iter().find(|container| container.task_id == task.id)
    }

    /// An image that has a digest is in a registry. Any other may have been built on its node.
    fn examine_images(&self, concerns: &mut Concerns) {
        let ServiceSpec { name, image, .. } = &self.service.spec;
        let has_digest = image.contains('@') || image.starts_with("sha256:");
        for task in self.slots.iter().filter(|task| task.runs() && !self.is_outdated(task)) {
            let host = self.swarm.node_name(&task.node_id);
            let subject = format!("{name} on {host}");
            let Some(TaskContainer { image_id, named_image_id, .. }) = self.container_of(task)
            else {
                if !self.is_crashing(task) {
                    concerns.add(Kind::Unexamined, &subject, "");
                }
                continue;
            };
            match named_image_id {
                Some(id) if id == image_id => {}
                Some(_) => concerns.add(Kind::ImageChanged, &subject, ""),
                None if has_digest => concerns.add(Kind::ImageNeedsPull, &subject, ""),
                None => {
                    let command = format!("`docker tag {image_id} {image}` on `{host}`");
                    concerns.add(Kind::ImageMissing, &subject, &command);
                }
            }
        }
    }

    fn warn(&self, concerns: &mut Concerns) {
        let (spec, name) = (&self.service.spec, &self.service.spec.name);
        if let Some(previous) = &self.service.previous
            && previous != spec
            && previous.saved.is_none()
        {
            let image = previous.image.split('@').next().unwrap_or_default();
            let has_other_image = previous.image != spec.image;
            let subject = if has_other_image { format!("{name} ({image})") } else { name.clone() };
            concerns.add(Kind::RollbackTarget, &subject, "");
        }
        if spec.mode != Mode::Job && self.count(&|task| self.is_crashing(task)) > 0 {
            concerns.add(Kind::Crashing, name, "");
        }
        if self.nodes().is_empty() {
            return;
        }
        if matches!(spec.restart, Restart::OnFailure | Restart::LimitedOnFailure)
            && spec.mode != Mode::Job
            && self.count(&Task::runs) > 0
        {
            concerns.add(Kind::MayExit, name, "");
        }
        if self.may_leave_volume() {
            concerns.add(Kind::VolumeMayMove, name, "");
        } else if spec.depends_on_slot && self.has_slot_gaps() {
            concerns.add(Kind::Renumbered, name, "");
        }
        if self.has_anonymous_volume() {
            concerns.add(Kind::AnonymousVolume, name, "");
        }
        if spec.has_random_host_port {
            concerns.add(Kind::RandomPort, name, "");
        }
        if spec.stop_grace > SLOW_STOP {
            concerns.add(Kind::SlowStop, &format!("{name} ({} s)", spec.stop_grace.as_secs()), "");
        }
    }

    fn has_slot_gaps(&self) -> bool {
        self.slots.last().is_some_and(|last| last.slot > self.slots.len() as u64)
    }

    /// Constraints select nodes for a whole service. They return each slot to its node only if the
    /// scheduler's choice is certain: it prefers the node with the fewest tasks of the service.
    fn may_leave_volume(&self) -> bool {
        let (spec, nodes) = (&self.service.spec, self.nodes());
        if spec.mode == Mode::Global || !spec.has_mount(MountKind::Persistent) {
            return false;
        }
        let is_spread = nodes.iter().any(|id| *id != nodes[0]);
        let shares_nodes = (1..nodes.len()).any(|index| nodes[..index].contains(&nodes[index]));
        let is_renumbered = self.slots.last().is_some_and(|it| it.slot != nodes.len() as u64);
        let is_uncertain = is_renumbered || is_spread && shares_nodes;
        spec.depends_on_slot && is_uncertain || spec.has_placement_preferences && is_spread
    }

    /// An image can declare volumes too, which only its containers reveal.
    fn has_anonymous_volume(&self) -> bool {
        let spec = &self.service.spec;
        let is_declared = |path: &String| {
            spec.mounts.iter().any(|mount| mount.target.trim_end_matches('/') == path)
        };
        let mut containers = self.slots.iter().filter_map(|task| self.container_of(task));
        spec.has_mount(MountKind::Anonymous)
            || containers.any(|container| !container.volumes.iter().all(is_declared))
    }

    /// Returns the specification under which nothing that has finished runs again.
    fn without_finished_tasks(&self) -> ServiceSpec {
        let (spec, live) = (&self.service.spec, self.count(&Task::is_live));
        let mut finished = self.slots.iter().filter(|task| self.is_finished(task)).peekable();
        match spec.mode {
            Mode::Job => spec.finished(),
            _ if finished.peek().is_none() => spec.clone(),
            Mode::Replicated(_) => spec.scaled(self.unfinished_replicas()),
            Mode::Global if live == 0 => spec.finished(),
            Mode::Global => finished
                .fold(spec.clone(), |spec, task| spec.constrained(&excluding(&task.node_id))),
        }
    }
}
