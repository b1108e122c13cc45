//! Owns the daemon's tasks, and stops them in order.
//!
//! A task that panics ends the process (see [`crate::panics`]), so none is restarted here.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::{BoxFuture, FutureExt};
use tokio::task::{JoinError, JoinHandle, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use weft_agent_client::Answer;
use weft_api::control::ControlError;

use crate::errors::stopping;
use crate::store::StoreError;
use crate::type_erasure::{AnyValue, Typed};

/// How long the servers, and then the data path, may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Tasks that stop together. Dropping the group aborts them.
#[derive(Debug, Default)]
pub(crate) struct TaskGroup {
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl TaskGroup {
    /// Starts a task with the token that stops it.
    pub(crate) fn spawn<F>(&mut self, task: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        // With a boxed future, all callers share one copy of tokio's task code.
        self.tasks.spawn(task(self.stop.clone()).boxed());
    }

    /// Starts a task that works on a shared component.
    pub(crate) fn spawn_on<T, F>(
        &mut self,
        component: &Arc<T>,
        task: impl FnOnce(Arc<T>, CancellationToken) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn(|stop| task(component.clone(), stop));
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
                ControlError::internal(format!("the request failed unexpectedly: {error}"))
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
    core: JoinHandle<Result<(), StoreError>>,
    core_stop: CancellationToken,
    core_result: Option<Result<Result<(), StoreError>, JoinError>>,
}

impl Supervisor {
    /// Starts the core task, without which the agent cannot run.
    pub(crate) fn start<F>(
        requests: RequestTasks,
        core: impl FnOnce(CancellationToken) -> F,
    ) -> Self
    where
        F: Future<Output = Result<(), StoreError>> + Send + 'static,
    {
        let core_stop = CancellationToken::new();
        Self {
            servers: TaskGroup::default(),
            background: TaskGroup::default(),
            data_path: TaskGroup::default(),
            journal: TaskGroup::default(),
            requests,
            core: tokio::spawn(core(core_stop.clone())),
            core_stop,
            core_result: None,
        }
    }

    /// Waits until `stop` is cancelled or the core task ends.
    pub(crate) async fn wait(&mut self, stop: &CancellationToken) {
        tokio::select! {
            () = stop.cancelled() => {}
            result = &mut self.core => self.core_result = Some(result),
        }
    }

    /// Stops all tasks. Returns the core task's error.
    pub(crate) async fn shut_down(mut self) -> anyhow::Result<()> {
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
        result.context("the core task aborted")?.context("cannot store the state")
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
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_background_task_never_sees_a_stopped_core() {
        for has_started in [true, false] {
            let (responder, response) = oneshot::channel::<()>();
            let mut tasks = Supervisor::start(RequestTasks::default(), |stop| async move {
                stop.cancelled().await;
                drop(responder);
                tokio::task::yield_now().await;
                Ok(())
            });
            let (report, reported) = oneshot::channel();
            tasks.background.spawn(|_| async move { report.send(response.await).unwrap() });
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
        let tasks = Supervisor::start(requests.clone(), |stop| async move {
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
