//! `weft swarm adopt`: replaces a Swarm network with one of the same name and another driver
//! (ADR 82, ADR 96).
//!
//! `engine` reads the typed values of `swarm`, and `plan` turns them into steps, warnings or a
//! refusal. `checks` examines Weft's agents, and `execution` takes the steps.

mod checks;
mod engine;
mod execution;
mod plan;
mod swarm;

use std::fs::{File, TryLockError};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};
use weft_agent_client::failure::Failure;

pub use self::plan::Request;
use self::plan::{Kind, Plan};
pub use self::swarm::Driver;
use self::swarm::Swarm;
use crate::Outcome;
use crate::node::{LocalNode, POLL_INTERVAL};

/// How long the command waits for a running update before it refuses. By default, the Swarm watches
/// an update's last task for 5 s.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(15);

/// A move that has passed all checks.
#[derive(Debug)]
pub struct Adoption {
    request: Request,
    summary: String,
    warnings: Vec<String>,
}

impl Adoption {
    /// Plans and checks a move, and changes nothing. Returns `None` if the move is complete.
    pub async fn check(node: &LocalNode, request: Request) -> Outcome<Option<Self>> {
        node.require_manager()?;
        // From here on, a lost terminal does not end the process.
        signal(SignalKind::hangup())
            .map_err(|error| Failure::failed(format!("cannot handle SIGHUP: {error}")))
            .map(drop)?;
        let _lock = lock(node)?;
        let Some((swarm, plan)) = plan(node, &request).await? else { return Ok(None) };
        let mut warnings = plan.concerns.warnings();
        let checked = checks::agents(node, &plan, &swarm.nodes).await;
        warnings.extend(checked.map_err(|failure| with_way_back(failure, &plan))?);
        Ok(Some(Self { request, summary: plan.summary(), warnings }))
    }

    /// Describes the move.
    pub fn summary(&self) -> &str {
        &self.summary
    }

    /// Lists what the operator could lose.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Moves the network, and waits until the services run again. Returns the change that a stack's
    /// file needs.
    pub async fn run(&self, node: &mut LocalNode) -> Outcome<Option<String>> {
        let _lock = lock(node)?;
        // Services and containers may have changed since the checks.
        let Some((swarm, plan)) = plan(node, &self.request).await? else { return Ok(None) };
        if plan.needs_leader() {
            let checked = checks::leader(node, &swarm.nodes).await;
            checked.map_err(|failure| with_way_back(failure, &plan))?;
        }
        for warning in plan.concerns.warnings().iter().filter(|it| !self.warnings.contains(it)) {
            node.show_progress(&format!("warning: {warning}"));
        }
        Box::pin(execution::run(node, &plan)).await?;
        Ok(plan.stack_file_advice())
    }
}

/// Reads the Swarm and plans the move. Fails if the plan has refusals.
async fn plan(node: &LocalNode, request: &Request) -> Outcome<Option<(Swarm, Plan)>> {
    let (start, mut is_shown) = (Instant::now(), false);
    // This can take seconds, so it precedes the reading on which the steps rely.
    let task_containers = Box::pin(engine::task_containers(node)).await;
    loop {
        let mut swarm = engine::swarm(node, &request.network, request.target).await?;
        swarm.task_containers.clone_from(&task_containers);
        let Some(plan) = Plan::new(&swarm, request)? else { return Ok(None) };
        let Some(refusal) = plan.refusal() else {
            return Ok(Some((swarm, plan)));
        };
        if !plan.concerns.refuses(Kind::UpdateRunning) || start.elapsed() >= UPDATE_TIMEOUT {
            return Err(with_way_back(refusal, &plan));
        }
        if !is_shown {
            node.show_progress("waiting for the running updates");
            is_shown = true;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Adds to the refusal of an unfinished move that the other direction starts the services again.
fn with_way_back(refusal: Failure, plan: &Plan) -> Failure {
    if !plan.is_resumed() {
        return refusal;
    }
    let flag = if plan.target == Driver::Weft { " --undo" } else { "" };
    let (hint, name) = (refusal.hint().unwrap_or("remove the cause").to_owned(), &plan.new.name);
    refusal.with_hint(format!("{hint}; or end the move with `weft swarm adopt {name}{flag}`"))
}

/// Keeps a second command on this host from working on the same move. The record keeps other hosts
/// out. Takes no lock if the engine's data directory is out of reach, as in a container.
fn lock(node: &LocalNode) -> Outcome<Option<File>> {
    let Ok(directory) = File::open(&node.host.docker_root_dir) else { return Ok(None) };
    match directory.try_lock() {
        Ok(()) => Ok(Some(directory)),
        Err(TryLockError::Error(_)) => Ok(None),
        Err(TryLockError::WouldBlock) => {
            Err(Failure::failed("another `weft swarm adopt` is running on this host")
                .with_hint("wait until it has ended"))
        }
    }
}
