//! Simulates a cluster of several hosts on one machine, using network namespaces.
//!
//! Each host is a namespace with a real agent process. A bridge in a separate namespace connects
//! them. `run` creates a test cluster, tests Weft's guarantees and removes the test cluster. `up`
//! leaves a test cluster running for exploration, and `down` removes it.
//!
//! One directory holds the test cluster's pinned namespaces, sockets, data and logs. The same
//! teardown removes everything from there after an error, a panic or Ctrl-C.

mod build;
mod checks;
mod endpoint;
mod host;
mod measure;
mod plan;
mod progress;
mod report;
mod state;
mod teardown;
mod topology;

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use tokio::signal::unix::{SignalKind, signal};

pub use plan::{
    DEFAULT_ENDPOINTS, DEFAULT_NAME, DEFAULT_NETWORKS, DEFAULT_NODES, Inside, Name, Size, Underlay,
};
pub use progress::Progress;
pub use report::{FAILURES_MAX, Quantiles, Report, milliseconds};
pub use state::{LabEndpoint, LabHost, RunningLab};

use build::Lab;
use plan::Plan;
use weft_agent_client::failure::Failure;

/// The options for creating a test cluster.
#[derive(Debug, Clone)]
pub struct Options {
    /// The test cluster's size.
    pub size: Size,
    /// Whether the networks are encrypted. `None` selects the default of `weft init`.
    pub encrypted: Option<bool>,
    /// The program that is started as `weft agent`.
    pub weft: PathBuf,
    /// How progress is shown.
    pub progress: Progress,
}

/// Creates a test cluster, measures it and removes it.
///
/// # Errors
/// The test cluster could not be created, or the run was interrupted. Failed checks are in the
/// report.
pub async fn run(name: &Name, options: Options) -> Result<Report, Failure> {
    let plan = begin(name, &options.size)?;
    let directory = plan.directory.clone();
    let progress = options.progress;
    let work = tokio::spawn(async move { checks::run(plan, options).await });
    let outcome = until_interrupted(work).await;
    let step = progress.step("Remove the lab");
    let cleared = remove(&directory).await;
    if cleared.is_ok() {
        step.done("nothing left");
    }
    // If both the run and the teardown failed, return the run's error and only print the teardown's
    // error.
    if let (Err(_), Err(more)) = (&outcome, &cleared) {
        progress.note(&more.report());
    }
    outcome.and_then(|report| cleared.map(|()| report))
}

/// Creates a test cluster and leaves it running.
///
/// # Errors
/// The test cluster could not be created, or the call was interrupted. The test cluster is then
/// removed.
pub async fn up(name: &Name, options: Options) -> Result<RunningLab, Failure> {
    let plan = begin(name, &options.size)?;
    let directory = plan.directory.clone();
    let (progress, text) = (options.progress, name.as_str().to_owned());
    let work = tokio::spawn(async move {
        let lab = Lab::build(plan, options).await?;
        let standing = RunningLab::of(&text, &lab);
        standing.save(&lab.plan.directory)?;
        Ok(standing)
    });
    let outcome = until_interrupted(work).await;
    if outcome.is_err()
        && let Err(more) = remove(&directory).await
    {
        progress.note(&more.report());
    }
    outcome
}

/// Removes a running test cluster, or what is left of a test cluster after its `weft lab` process
/// was killed.
///
/// # Errors
/// No test cluster has this name, or a part of it could not be removed.
pub async fn down(name: &Name) -> Result<(), Failure> {
    expect_root()?;
    let directory = name.directory();
    if !plan::is_lab(&directory) {
        return Err(Failure::failed(format!("no lab named `{}` exists", name.as_str())).with_hint(
            match plan::labs().as_slice() {
                [] => "there are no labs; create one with `weft lab up`".to_owned(),
                names => format!("existing labs: {}; select one with --name", names.join(", ")),
            },
        ));
    }
    remove(&directory).await
}

/// Validates the preconditions, and creates the test cluster's directory.
fn begin(name: &Name, size: &Size) -> Result<Plan, Failure> {
    size.check()?;
    expect_root()?;
    let directory = name.directory();
    DirBuilder::new().mode(0o700).create(&directory).map_err(|error| {
        let (name, path) = (name.as_str(), directory.display());
        if error.kind() != io::ErrorKind::AlreadyExists {
            Failure::failed(format!("cannot create `{path}`: {error}"))
                .with_hint("set TMPDIR to create the lab in another directory")
        } else if plan::is_lab(&directory) {
            Failure::failed(format!("lab `{name}` already exists")).with_hint(format!(
                "remove it with `weft lab down --name {name}`, or use another --name"
            ))
        } else {
            Failure::failed(format!("`{path}` exists and is not a lab"))
                .with_hint("use another --name, or remove it if it is not needed")
        }
    })?;
    // Use the canonical path, because teardown compares it with the mount table, which lists
    // canonical paths.
    let directory = directory.canonicalize().unwrap_or(directory);
    plan::mark(&directory)?;
    Ok(Plan::new(&directory, size))
}

fn expect_root() -> Result<(), Failure> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    Err(Failure::failed("a lab needs root: it creates network namespaces")
        .with_hint("run it with sudo; it touches nothing outside of its own namespaces"))
}

/// Waits for the task, or aborts it on a termination signal. The task has finished on return.
async fn until_interrupted<T: Send + 'static>(
    mut work: tokio::task::JoinHandle<Result<T, Failure>>,
) -> Result<T, Failure> {
    let ended = tokio::select! {
        ended = &mut work => ended,
        name = interrupted() => {
            work.abort();
            let _ = work.await;
            return Err(Failure::failed(format!("stopped by {name}")));
        }
    };
    ended.unwrap_or_else(|error| {
        Err(Failure::failed(format!("the lab crashed: {error}"))
            .with_hint("this is a bug in Weft; please report it with the lines above"))
    })
}

/// Waits for a termination signal, and returns its name.
pub async fn interrupted() -> &'static str {
    let next = |kind| async move {
        match signal(kind) {
            Ok(mut signal) => drop(signal.recv().await),
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        () = next(SignalKind::interrupt()) => "Ctrl-C",
        () = next(SignalKind::terminate()) => "SIGTERM",
        () = next(SignalKind::hangup()) => "SIGHUP",
    }
}

async fn remove(directory: &Path) -> Result<(), Failure> {
    let directory = directory.to_owned();
    let cleared = tokio::task::spawn_blocking(move || teardown::clear(&directory)).await;
    let errors = cleared.unwrap_or_else(|error| vec![error.to_string()]);
    if errors.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!("cannot remove the lab completely: {}", errors.join("; ")))
        .with_hint("retry with `weft lab down` and the lab's --name"))
}

#[cfg(test)]
mod tests;
