//! Owns the daemon's tasks, restarts those that end early, and stops them in order.
//!
//! A task that panics ends the process (see [`crate::runtime::panics`]).

use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Context;
use futures_util::future::{BoxFuture, FutureExt};
use tokio::sync::watch;
use tokio::task::{JoinError, JoinHandle, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use weft_agent_client::backoff::Backoff;
use weft_agent_diagnostics::doctor::tasks::Restarts;
use weft_api::control::{AgentError, Answer, StatusResource};
use weft_collections::SortedMap;

use crate::runtime::errors::stopping;
use crate::runtime::locks::locked;
use crate::runtime::type_erasure::{AnyValue, Typed};

/// How long the servers, and then the data path, may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const RESTART_DELAY_MIN: Duration = Duration::from_millis(100);
/// A task that has run for this long is restarted after the minimum delay again.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(30);

/// The result of a task that should have run until the agent stops.
pub(crate) trait Exit {
    fn cause(self) -> String;
}

impl Exit for () {
    fn cause(self) -> String {
        "it returned unexpectedly".to_owned()
    }
}

impl<T, E: Display> Exit for Result<T, E> {
    fn cause(self) -> String {
        self.map_or_else(|error| format!("{error:#}"), |_| ().cause())
    }
}

/// Records the tasks that have ended early.
#[derive(Debug, Default)]
pub(crate) struct TaskFailures {
    restarts: Mutex<SortedMap<&'static str, Restarts>>,
    /// The error with which an essential task ends the agent.
    fatal: watch::Sender<Option<String>>,
}

impl TaskFailures {
    pub(crate) fn restarts(&self) -> Vec<Restarts> {
        locked(&self.restarts).values().cloned().collect()
    }

    pub(crate) fn add_counter(&self, status: &mut StatusResource) {
        let count = self.restarts().iter().map(|one| one.count).sum();
        status.counters.insert("task_restarts".to_owned(), count);
    }

    fn record(&self, task: &'static str, cause: String) {
        tracing::warn!(task, cause, "restarting a background task");
        let mut all = locked(&self.restarts);
        let count = all.get(task).map_or(1, |before| before.count + 1);
        all.insert(task, Restarts { task, count, cause, last: Instant::now() });
    }
}

/// Named tasks that stop together. Each receives the token that stops it. Dropping the group aborts
/// them.
#[derive(Debug)]
pub(crate) struct TaskGroup {
    stop: CancellationToken,
    tasks: JoinSet<()>,
    failures: Arc<TaskFailures>,
}

/// Starts a task, which returns the cause of its exit.
type Start = Box<dyn Fn(CancellationToken) -> BoxFuture<'static, String> + Send>;

impl TaskGroup {
    /// Runs a task on a clone of `component`, and restarts it whenever it ends before the stop.
    pub(crate) fn supervise<C: Clone + Send + 'static, F>(
        &mut self,
        name: &'static str,
        component: &C,
        task: impl Fn(C, CancellationToken) -> F + Send + 'static,
    ) where
        F: Future<Output: Exit> + Send + 'static,
    {
        let component = component.clone();
        let start = move |stop| task(component.clone(), stop).map(Exit::cause).boxed();
        self.supervise_boxed(name, Box::new(start));
    }

    fn supervise_boxed(&mut self, name: &'static str, start: Start) {
        let failures = self.failures.clone();
        self.once(name, move |stop| async move {
            let mut backoff = Backoff::new(RESTART_DELAY_MIN, RESTART_DELAY_MAX);
            while !stop.is_cancelled() {
                let (started, cause) = (Instant::now(), start(stop.clone()).await);
                if stop.is_cancelled() {
                    return;
                }
                failures.record(name, cause);
                if started.elapsed() > RESTART_DELAY_MAX {
                    backoff.reset();
                }
                stop.run_until_cancelled(backoff.wait()).await;
            }
        });
    }

    /// Runs a task that cannot be restarted, because it owns a channel or a socket. If it ends
    /// before the stop, the agent exits with an error, so that its service manager restarts it.
    pub(crate) fn essential<F>(
        &mut self,
        name: &'static str,
        task: impl FnOnce(CancellationToken) -> F,
    ) where
        F: Future<Output: Exit> + Send + 'static,
    {
        self.essential_boxed(name, task(self.stop.clone()).map(Exit::cause).boxed());
    }

    fn essential_boxed(&mut self, name: &'static str, task: BoxFuture<'static, String>) {
        let failures = self.failures.clone();
        self.once(name, move |stop| async move {
            let cause = task.await;
            if !stop.is_cancelled() {
                failures.fatal.send_replace(Some(format!("task `{name}` failed: {cause}")));
            }
        });
    }

    /// Runs a task that returns when its work is done.
    pub(crate) fn once<F>(&mut self, name: &'static str, task: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        tracing::trace!(task = name, "starting a task");
        // With a boxed future, all callers share one copy of tokio's task code.
        self.tasks.spawn(task(self.stop.clone()).boxed());
    }

    async fn stop_and_wait(&mut self) {
        self.stop.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}

/// Tasks that components start on demand: requests that must finish even if their client
/// disconnects, watches, and plugin notifications. They are aborted after the core has stopped.
#[derive(Debug, Clone, Default)]
pub(crate) struct RequestTasks {
    stop: CancellationToken,
    tracker: TaskTracker,
}

impl RequestTasks {
    /// Starts a task that runs until it ends or the agent stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(task.boxed());
    }

    /// Runs a request on a task of its own, and waits for its result.
    pub(crate) fn run<F>(&self, request: F) -> Typed<'_, F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        Typed::new(self.run_boxed(request.map(|value| Box::new(value) as AnyValue).boxed()))
    }

    fn run_boxed(&self, request: BoxFuture<'static, AnyValue>) -> BoxFuture<'_, Answer<AnyValue>> {
        Box::pin(async move {
            let result = self.spawn_boxed(request).await.map_err(|error| {
                AgentError::internal(format!("the request failed unexpectedly: {error}"))
                    .with_hint("the agent's log has details; please report this bug")
            });
            result?.ok_or_else(stopping)
        })
    }

    /// The task's result is `None` if the agent's shutdown aborts the task.
    fn spawn_boxed<T: Send + 'static>(&self, task: BoxFuture<'static, T>) -> JoinHandle<Option<T>> {
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(task))
    }

    async fn abort_and_wait(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

/// The task groups of a running agent.
#[derive(Debug)]
pub(crate) struct Supervisor {
    /// The tasks that accept requests. They stop first.
    pub(crate) servers: TaskGroup,
    /// The tasks that may be aborted at any point.
    pub(crate) background: TaskGroup,
    /// The data path's tasks. They must finish their kernel operations before the agent exits,
    /// because the next agent may be another release, which may not handle a partial change.
    pub(crate) data_path: TaskGroup,
    /// The task that writes the event journal. It stops last, so that it can record the events of
    /// all other tasks.
    pub(crate) journal: TaskGroup,
    requests: RequestTasks,
    failures: Arc<TaskFailures>,
    core: JoinHandle<anyhow::Result<()>>,
    core_stop: CancellationToken,
    core_result: Option<Result<anyhow::Result<()>, JoinError>>,
}

impl Supervisor {
    /// Starts the core task, without which the agent cannot run.
    pub(crate) fn start<F>(
        requests: RequestTasks,
        failures: Arc<TaskFailures>,
        core: impl FnOnce(CancellationToken) -> F,
    ) -> Self
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let core_stop = CancellationToken::new();
        let group = || TaskGroup {
            stop: CancellationToken::new(),
            tasks: JoinSet::new(),
            failures: failures.clone(),
        };
        Self {
            servers: group(),
            background: group(),
            data_path: group(),
            journal: group(),
            requests,
            failures,
            core: tokio::spawn(core(core_stop.clone())),
            core_stop,
            core_result: None,
        }
    }

    /// Waits until `stop` is cancelled, or the core or another essential task ends.
    pub(crate) async fn wait(&mut self, stop: &CancellationToken) {
        let mut fatal = self.failures.fatal.subscribe();
        tokio::select! {
            () = stop.cancelled() => {}
            _ = fatal.wait_for(Option::is_some) => {}
            result = &mut self.core => self.core_result = Some(result),
        }
    }

    /// Stops all tasks. Returns the core task's error, or else that of an essential task.
    pub(crate) async fn shut_down(mut self) -> anyhow::Result<()> {
        let fatal = self.failures.fatal.borrow().clone();
        drop(timeout(STOP_TIMEOUT, self.servers.stop_and_wait()).await);
        // A background task that outlived the core or the data path would report false failures.
        self.background.stop.cancel();
        self.background.tasks.shutdown().await;
        self.data_path.stop.cancel();
        self.core_stop.cancel();
        let result = match self.core_result {
            Some(result) => result,
            None => self.core.await,
        };
        if timeout(STOP_TIMEOUT, self.data_path.stop_and_wait()).await.is_err() {
            tracing::warn!("kernel operations timed out; leaving the data path unchanged");
        }
        self.requests.abort_and_wait().await;
        self.journal.stop_and_wait().await;
        result.context("the core task aborted")?.context("cannot store the state")?;
        fatal.map_or(Ok(()), |error| Err(anyhow::Error::msg(error)))
    }

    /// Stops the tasks after the agent's start-up has failed. The kernel's state stays as it is, as
    /// after a crash.
    pub(crate) async fn abort(mut self) {
        self.background.tasks.shutdown().await;
        self.core_stop.cancel();
        drop(self.core.await);
        // Wait for the servers to end, because the agent's exit reason is stored only after the
        // control socket is closed.
        self.servers.tasks.shutdown().await;
        self.requests.abort_and_wait().await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;

    fn started() -> Supervisor {
        Supervisor::start(RequestTasks::default(), Arc::default(), |stop| async move {
            stop.cancelled().await;
            Ok(())
        })
    }

    #[tokio::test]
    async fn a_failed_task_is_restarted_and_counted() {
        let (mut tasks, (sender, mut starts)) = (started(), mpsc::channel(8));
        tasks.background.supervise("test", &sender, |sender, _| async move {
            sender.try_send(()).unwrap();
            Err::<(), _>("no route")
        });
        for _ in 0..3 {
            starts.recv().await.unwrap();
        }
        let all = tasks.failures.restarts();
        assert_eq!((all[0].task, all[0].count, &*all[0].cause), ("test", 3, "no route"));
        tasks.shut_down().await.unwrap();
    }

    #[tokio::test]
    async fn an_essential_task_that_returns_ends_the_agent_with_an_error() {
        let mut tasks = started();
        tasks.background.essential("test", |_| async {});
        tasks.wait(&CancellationToken::new()).await;
        let error = tasks.shut_down().await.unwrap_err();
        assert_eq!(error.to_string(), "task `test` failed: it returned unexpectedly");
    }

    #[tokio::test]
    async fn stopped_and_one_shot_tasks_are_not_failures() {
        let mut tasks = started();
        let failures = tasks.failures.clone();
        tasks.servers.supervise("supervised", &(), |(), stop| stop.cancelled_owned());
        tasks.servers.essential("essential", CancellationToken::cancelled_owned);
        tasks.servers.once("once", |_| async {});
        tokio::task::yield_now().await;
        tasks.shut_down().await.unwrap();
        assert!(failures.restarts().is_empty() && failures.fatal.borrow().is_none());
    }

    #[tokio::test]
    async fn a_background_task_never_sees_a_stopped_core() {
        for has_started in [true, false] {
            let (responder, response) = oneshot::channel::<()>();
            let mut tasks =
                Supervisor::start(RequestTasks::default(), Arc::default(), |stop| async move {
                    stop.cancelled().await;
                    drop(responder);
                    tokio::task::yield_now().await;
                    Ok(())
                });
            let (report, reported) = oneshot::channel();
            tasks.background.once("test", |_| async move { report.send(response.await).unwrap() });
            if has_started {
                tasks.shut_down().await.unwrap();
            } else {
                tasks.abort().await;
            }
            assert_eq!(reported.await.ok(), None);
        }
    }

    #[tokio::test]
    async fn a_request_outlives_its_client_but_not_the_agent() {
        let requests = RequestTasks::default();
        let tasks = Supervisor::start(requests.clone(), Arc::default(), |stop| async move {
            stop.cancelled().await;
            Ok(())
        });
        let (finish, finished) = oneshot::channel();
        requests.spawn(async move { finish.send(()).unwrap() });
        finished.await.unwrap();
        let (held, released) = oneshot::channel::<()>();
        let endless = requests.spawn_boxed(Box::pin(async move {
            let _held = held;
            std::future::pending::<()>().await;
        }));
        tasks.shut_down().await.unwrap();
        assert!(endless.is_finished() && released.await.is_err());
        assert_eq!(requests.run(async {}).await, Err(stopping()));
    }
}
