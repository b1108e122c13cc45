//! The handle through which other components call the core.

use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use weft_api::control::{AgentError, Answer};
use weft_api::{NodeId, Space, Write};
use weft_node::Node;
use weft_node::endpoints::Endpoints;

use super::{Core, Job, Revision};
use crate::runtime::errors::{Names, no_cluster, stopping};
use crate::runtime::type_erasure::{AnyValue, Typed};

/// A closure for the core task. It returns `None` if it needs a cluster and the node has none.
type Request = Box<dyn FnOnce(&mut Core, Instant) -> Option<AnyValue> + Send>;

/// A condition for the core task. It returns `None` until the wait is over.
type Condition = Box<dyn FnMut(&Core, Instant) -> Option<Answer<()>> + Send>;

/// The core task has ended, because the agent is stopping.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the agent is stopping")]
pub struct Stopped;

/// A handle to the core task; cheap to clone.
#[derive(Debug, Clone)]
pub struct CoreHandle {
    calls: mpsc::Sender<Job>,
}

impl CoreHandle {
    pub(super) const fn new(calls: mpsc::Sender<Job>) -> Self {
        Self { calls }
    }

    /// Returns whether the core task has ended.
    pub fn has_ended(&self) -> bool {
        self.calls.is_closed()
    }

    /// Runs `work` on the core's state and returns its result once everything it wrote is on disk.
    ///
    /// # Errors
    /// [`Stopped`]. The closure may or may not have run.
    pub async fn call<T, F>(&self, work: F) -> Result<T, Stopped>
    where
        T: Send + 'static,
        F: FnOnce(&mut Core, Instant) -> T + Send + 'static,
    {
        self.with_core(work).await.map_err(|_| Stopped)
    }

    /// Like [`CoreHandle::call`], for a result that is sent later through a channel.
    ///
    /// # Errors
    /// [`Stopped`]; also when the core dropped the answer because the node left its cluster.
    pub async fn call_later<T, F>(&self, work: F) -> Result<T, Stopped>
    where
        T: Send + 'static,
        F: FnOnce(&mut Core, oneshot::Sender<T>, Instant) + Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        let call: Job = Box::new(move |core, now| work(core, sender, now));
        self.calls.send(call).await.map_err(|_| Stopped)?;
        receiver.await.map_err(|_| Stopped)
    }

    /// Like [`CoreHandle::call`], but returns a failure as a `AgentError`.
    pub(crate) fn with_core<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Core, Instant) -> T + Send + 'static,
    ) -> Typed<'_, T> {
        Typed::new(self.submit(Box::new(|core, now| Some(Box::new(work(core, now))))))
    }

    /// Runs `work` on this node's state machine, the `Node`. Fails if this node is not in a
    /// cluster.
    pub(crate) fn with_node<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Node, Instant) -> T + Send + 'static,
    ) -> Typed<'_, T> {
        Typed::new(self.submit(Box::new(|core, now| Some(Box::new(work(core.node_mut()?, now))))))
    }

    /// Runs `work` on the `Node`, if this node is in a cluster. `work` must handle its own errors.
    pub(crate) async fn notify_node(&self, work: impl FnOnce(&mut Node, Instant) + Send + 'static) {
        let (Ok(()) | Err(_)) = self.with_node(work).await;
    }

    /// Reads the local endpoints. Outside a cluster there are none.
    pub(crate) fn with_endpoints<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Endpoints) -> T + Send + 'static,
    ) -> Typed<'_, T> {
        self.with_core(|core, _| match core.node() {
            Some(node) => read(node.endpoints()),
            None => read(&Endpoints::default()),
        })
    }

    /// Waits until a condition of the `Node` holds. Returns `false` if `timeout` passes first.
    /// Fails if this node is not in a cluster, or leaves it.
    ///
    /// The core checks the condition at least once, and then after each batch of inputs is
    /// committed. The condition must therefore be cheap.
    pub(crate) fn wait_until(
        &self,
        timeout: Duration,
        mut holds: impl FnMut(&Node, Instant) -> bool + Send + 'static,
    ) -> BoxFuture<'_, Answer<bool>> {
        let condition = move |core: &Core, now| match core.node() {
            Some(node) => holds(node, now).then_some(Ok(())),
            None => Some(Err(no_cluster())),
        };
        self.wait(timeout, Box::new(condition))
    }

    /// Like [`Self::wait_until`], for a condition that can also hold outside a cluster.
    pub(crate) fn wait_until_core(
        &self,
        timeout: Duration,
        mut holds: impl FnMut(&Core) -> bool + Send + 'static,
    ) -> BoxFuture<'_, Answer<bool>> {
        self.wait(timeout, Box::new(move |core, _| holds(core).then_some(Ok(()))))
    }

    /// Waits until [`Core::revision`] differs from `seen`.
    pub(crate) async fn changed_since(&self, seen: Option<Revision>) -> Answer<()> {
        self.wait_until_core(Duration::MAX, move |core| core.revision() != seen).await.map(drop)
    }

    fn wait(&self, timeout: Duration, mut condition: Condition) -> BoxFuture<'_, Answer<bool>> {
        Box::pin(async move {
            let (sender, mut receiver) = mpsc::channel(1);
            let waiter = move |core: &Core, now| {
                sender.is_closed() || condition(core, now).map(|it| sender.try_send(it)).is_some()
            };
            let start = tokio::time::Instant::now();
            self.with_core(|core, _| core.waiters.push(Box::new(waiter))).await?;
            match tokio::time::timeout(timeout.saturating_sub(start.elapsed()), receiver.recv())
                .await
            {
                Ok(result) => result.ok_or_else(stopping)?.map(|()| true),
                // The first check may still be pending. It precedes the response to a further call.
                Err(_) => {
                    self.with_core(|_, _| ()).await?;
                    receiver.try_recv().map_or(Ok(false), |result| result.map(|()| true))
                }
            }
        })
    }

    fn submit(&self, request: Request) -> BoxFuture<'_, Answer<AnyValue>> {
        Box::pin(async move {
            let (sender, receiver) = oneshot::channel();
            let call: Job = Box::new(move |core, now| {
                let result = request(core, now);
                // If the caller has stopped waiting, the send fails and the result is discarded.
                core.deferred.push(Box::new(move || drop(sender.send(result))));
            });
            self.calls.send(call).await.map_err(|_| stopping())?;
            receiver.await.map_err(|_| stopping())?.ok_or_else(no_cluster)
        })
    }

    /// Returns the id of this node, which must be in a cluster.
    pub(crate) async fn node_id(&self) -> Answer<NodeId> {
        self.with_node(|node, _| node.id()).await
    }

    /// Returns whether this node is in a cluster.
    pub(crate) async fn is_member(&self) -> bool {
        self.with_core(|core, _| core.identity().is_some()).await.unwrap_or(false)
    }

    /// Returns the names of all known members.
    pub(crate) async fn node_names(&self) -> Names {
        self.with_node(|node, _| node.db().members().map(|m| (m.id, m.name.clone())).collect())
            .await
            .unwrap_or_default()
    }

    /// Writes another component's records, such as the Docker plugin's, to the state file. Returns
    /// once they are on disk.
    pub(crate) async fn persist(&self, writes: impl IntoIterator<Item = Write>) -> Answer<()> {
        let writes: Vec<Write> = writes.into_iter().collect();
        self.with_core(move |core, _| core.persist(writes)).await
    }

    /// Reads the records whose keys start with `prefix`.
    pub(crate) async fn records(&self, prefix: &'static [u8]) -> Answer<Vec<(Vec<u8>, Vec<u8>)>> {
        let records = self
            .with_core(|core, _| core.load(Space::Controller))
            .await?
            .map_err(|error| AgentError::internal(error.to_string()))?;
        Ok(records.into_iter().filter(|(key, _)| key.starts_with(prefix)).collect())
    }
}
