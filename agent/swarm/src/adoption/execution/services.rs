//! Stops the services of a network, detaches them, and starts them again.

use std::time::Duration;

use tokio::time::sleep;
use weft_agent_client::failure::Failure;

use super::wait::Wait;
use crate::Outcome;
use crate::adoption::engine::{self, Method, Pending};
use crate::adoption::plan::{Missing, Plan, Start, Status, list};
use crate::adoption::swarm::{Service, ServiceSpec, Swarm};
use crate::node::{LocalNode, POLL_INTERVAL};

/// Attempts to update a service. The Swarm updates it too, for example to allocate a virtual IP.
const ATTEMPTS: u32 = 8;
/// How long tasks may take to stop after their grace period. A node without its agent needs 60 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn stop(node: &mut LocalNode, plan: &Plan) -> Outcome {
    for stop in plan.stops.iter().filter(|stop| stop.stopped != stop.planned) {
        let change = |it: &Service| (it.spec == stop.planned).then(|| stop.stopped.clone());
        let Some(service) = engine::service(node, &stop.service_id).await? else { continue };
        update(node, "stopping", &service, &change).await?;
        // The plan has not examined another specification, whose update may be running.
        if engine::service(node, &stop.service_id).await?.is_some_and(|it| !it.spec.is_stopped()) {
            return Err(changed(&stop.planned));
        }
    }
    Ok(())
}

fn changed(spec: &ServiceSpec) -> Failure {
    Failure::failed(format!("the service `{}` was deployed during the move", spec.name))
        .with_hint("wait until the deployment has ended")
}

/// Waits until the old network has no task, except on failed nodes.
pub(super) async fn await_stopped(node: &mut LocalNode, plan: &Plan) -> Outcome {
    let Some(old) = &plan.old else { return Ok(()) };
    let grace = plan.stops.iter().map(|stop| stop.planned.stop_grace).max().unwrap_or_default();
    let mut wait = Wait::new();
    loop {
        let swarm = engine::workload(node).await?;
        let mut specs = swarm.services.iter().map(|service| &service.spec);
        if let Some(spec) = specs.find(|spec| spec.uses(&old.id) && !spec.is_stopped()) {
            return Err(changed(spec));
        }
        let (mut names, mut hosts) = (Vec::new(), Vec::new());
        for task in swarm.tasks.iter().filter(|task| task.uses(&old.id)) {
            if swarm.is_occupied_by(task) || task.is_live() {
                let service = swarm.services.iter().find(|it| it.id == task.service_id);
                names.push(service.map_or("containers", |it| &it.spec.name).to_owned());
                hosts.push(format!("`{}`", swarm.node_name(&task.node_id)));
            }
        }
        if names.is_empty() {
            return Ok(());
        }
        if wait.elapsed() >= grace + STOP_TIMEOUT {
            let (names, hosts, seconds) = (list(names), list(hosts), wait.elapsed().as_secs());
            let error = format!("{names} did not stop on {hosts} within {seconds} s");
            return Err(Failure::failed(error).with_hint(format!("restart Docker on {hosts}")));
        }
        wait.pause(node, format!("{} to stop", list(names))).await;
    }
}

pub(super) async fn detach(node: &mut LocalNode, plan: &Plan) -> Outcome {
    let Some(old) = &plan.old else { return Ok(()) };
    let change = |Service { spec, .. }: &Service| {
        (spec.is_stopped() && spec.uses(&old.id)).then(|| spec.detached(&old.id))
    };
    for service in &engine::workload(node).await?.services {
        update(node, "detaching", service, &change).await?;
    }
    Ok(())
}

pub(super) async fn start(node: &mut LocalNode, plan: &Plan) -> Outcome {
    let swarm = engine::workload(node).await?;
    advance(node, plan, &swarm, Duration::ZERO).await
}

/// Makes the next update of each service that the move still controls.
async fn advance(node: &mut LocalNode, plan: &Plan, swarm: &Swarm, elapsed: Duration) -> Outcome {
    let mut outcome = Ok(());
    for service in &swarm.services {
        let Some(next) = Start::next_spec(swarm, &plan.record, service, elapsed) else { continue };
        let is_released = next.saved.is_none();
        let verb = if is_released && !service.spec.is_stopped() { "releasing" } else { "starting" };
        let change = |it: &Service| (it.spec == service.spec).then(|| next.clone());
        outcome = outcome.and(update(node, verb, service, &change).await);
        if is_released {
            outcome = outcome.and(reset_rollback(node, &service.id).await);
        }
    }
    outcome
}

/// Waits until each service that ran before runs again and stays up.
pub(super) async fn await_up(node: &mut LocalNode, plan: &Plan) -> Outcome {
    let mut start = Start::default();
    let mut outcome = watch(node, plan, &mut start).await;
    // A restart can leave a paused update, for which the next move would be refused. Repeating the
    // specification clears that state.
    for service in &engine::workload(node).await?.services {
        if start.has_restarted(service) {
            let change = |it: &Service| Some(it.spec.clone());
            outcome = outcome.and(update(node, "ending the restart of", service, &change).await);
        }
    }
    outcome
}

async fn watch(node: &mut LocalNode, plan: &Plan, start: &mut Start) -> Outcome {
    let (mut wait, mut updates) = (Wait::new(), Ok(()));
    loop {
        let swarm = engine::workload(node).await?;
        let Status { missing, finished, to_restart, is_overdue } =
            start.observe(&swarm, &plan.record, wait.elapsed());
        if missing.is_empty() {
            for name in finished {
                let command = restart_command(&name);
                node.show_progress(&format!(
                    "warning: tasks have exited with status 0, and do not restart: {name}; if the \
                     service must keep running, run {command}"
                ));
            }
            return Ok(());
        }
        if is_overdue {
            return updates.and(Err(not_up(missing)));
        }
        for service in swarm.services.iter().filter(|it| to_restart.contains(&it.id)) {
            let change = |it: &Service| Some(it.spec.forced());
            updates = updates.and(update(node, "restarting", service, &change).await);
        }
        // A rejected update was attempted several times. The last step attempts it again.
        if updates.is_ok() {
            updates = advance(node, plan, &swarm, wait.elapsed()).await;
        }
        let names = list(missing.into_iter().map(|service| service.name).collect());
        wait.pause(node, format!("{names} to start and stay up")).await;
    }
}

fn restart_command(name: &str) -> String {
    format!("`docker service update --force {name}`")
}

fn not_up(missing: Vec<Missing>) -> Failure {
    let (mut names, mut causes, mut commands) = (Vec::new(), Vec::new(), Vec::new());
    let mut restarts = Vec::new();
    for Missing { name, cause, is_abandoned, stop_command } in missing {
        if is_abandoned {
            restarts.push(restart_command(&name));
        }
        causes.push(format!("{name} ({cause})"));
        commands.push(format!("`{stop_command}`"));
        names.push(name);
    }
    let (names, commands) = (names.join(" "), list(commands));
    let error = format!("services that ran before do not stay up: {}", list(causes));
    let mut hint = format!("see `docker service ps --no-trunc {names}`");
    if !restarts.is_empty() {
        hint += &format!("; remove the cause, and run {}", list(restarts));
    }
    Failure::failed(error).with_hint(format!("{hint}; if they cannot be repaired, run {commands}"))
}

/// Restores the specification of each service that the move need not control any longer.
pub(super) async fn release(node: &mut LocalNode, plan: &Plan, are_all_up: bool) -> Outcome {
    let (swarm, mut outcome) = (engine::workload(node).await?, Ok(()));
    let change = |it: &Service| Start::last_spec(&swarm, &plan.record, it, are_all_up);
    for service in &swarm.services {
        if service.spec.saved.is_some() || has_temporary_rollback(service) {
            outcome = outcome.and(update(node, "releasing", service, &change).await);
            outcome = outcome.and(reset_rollback(node, &service.id).await);
        }
    }
    outcome
}

fn has_temporary_rollback(service: &Service) -> bool {
    service.spec.saved.is_none() && service.previous.as_ref().is_some_and(|it| it.saved.is_some())
}

/// Repeats the last update, because a rollback would otherwise stop or constrain the service.
async fn reset_rollback(node: &mut LocalNode, id: &str) -> Outcome {
    let Some(service) = engine::service(node, id).await? else { return Ok(()) };
    let change = |it: &Service| has_temporary_rollback(it).then(|| it.spec.clone());
    update(node, "resetting the rollback of", &service, &change).await
}

/// Returns a service's new specification, or `None` to leave the service alone.
type Change<'a> = &'a dyn Fn(&Service) -> Option<ServiceSpec>;

pub(super) fn update<'a>(
    node: &'a mut LocalNode,
    verb: &'a str,
    service: &'a Service,
    change: Change<'a>,
) -> Pending<'a> {
    Box::pin(async move {
        let (name, mut current, mut attempt) = (&service.spec.name, service.clone(), 0);
        while let Some(spec) = change(&current) {
            if attempt == 0 {
                node.step(format!("{verb} the service `{name}`"));
            }
            let path = format!("/services/{}/update?version={}", current.id, current.version);
            // The engine also responds with 404 if one of the service's networks is missing.
            let Err(error) = engine::require(node, Method::Post(Some(spec.json())), &path).await
            else {
                break;
            };
            if attempt == ATTEMPTS {
                return Err(Failure::failed(format!(
                    "cannot update the service `{name}`: {error}"
                )));
            }
            sleep(POLL_INTERVAL * attempt).await;
            attempt += 1;
            let Some(read) = engine::service(node, &current.id).await? else { break };
            current = read;
        }
        Ok(())
    })
}
