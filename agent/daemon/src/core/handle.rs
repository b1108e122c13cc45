//! The handle through which other components read the core's snapshots, and call the core.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot, watch};
use weft_api::control::Answer;
use weft_api::{NodeId, Write};
use weft_networkdb::RecordError;
use weft_node::endpoints::Endpoints;
use weft_node::records::Writes;
use weft_node::{AGENTS_CHANNEL, Node, Observation, State};

use super::{Core, Job, Revision, Snapshot};
use crate::runtime::errors::{Names, no_cluster, stopping};
use crate::runtime::type_erasure::{AnyValue, Typed};

/// A closure for the core task. It returns `None` if it needs a cluster and the node has none.
type Request = Box<dyn FnOnce(&mut Core, Instant) -> Option<AnyValue> + Send>;

/// The core task has ended, because the agent is stopping.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the agent is stopping")]
pub struct Stopped;

/// A handle to the core task; cheap to clone.
#[derive(Debug, Clone)]
pub struct CoreHandle {
    calls: mpsc::Sender<Job>,
    snapshots: watch::Receiver<Option<Snapshot>>,
}

impl CoreHandle {
    pub(super) const fn new(
        calls: mpsc::Sender<Job>,
        snapshots: watch::Receiver<Option<Snapshot>>,
    ) -> Self {
        Self { calls, snapshots }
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

    /// Like [`CoreHandle::call`], but returns a failure as an `AgentError`.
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

    /// Passes an observation to the node, and returns once its effects are on disk.
    pub(crate) fn observe(&self, observation: Observation) -> Typed<'_, ()> {
        self.with_node(|node, now| node.observe(observation, now))
    }

    /// Like [`Self::observe`], for an observation that does not matter outside a cluster.
    pub(crate) async fn notify(&self, observation: Observation) {
        let (Ok(()) | Err(_)) = self.observe(observation).await;
    }

    /// Stores the writes that a feature derives from the current state, and returns once they are
    /// on disk.
    pub(crate) fn write(
        &self,
        feature: impl FnOnce(&State) -> Writes + Send + 'static,
    ) -> Typed<'_, Result<(), RecordError>> {
        self.write_with(|state| ((), feature(state)))
    }

    /// Like [`Self::write`], for a feature that also has a result.
    pub(crate) fn write_with<T: Send + 'static>(
        &self,
        feature: impl FnOnce(&State) -> (T, Writes) + Send + 'static,
    ) -> Typed<'_, Result<T, RecordError>> {
        self.with_node(|node, now| {
            let (result, writes) = feature(node);
            node.write(writes, now).map(|()| result)
        })
    }

    /// Sends a message to a peer agent. Delivery is not guaranteed.
    pub(crate) async fn send_to_peer(&self, to: NodeId, bytes: Vec<u8>) {
        self.notify_node(move |node, now| {
            node.with_db(now, |db| db.send(to, AGENTS_CHANNEL, bytes, now));
        })
        .await;
    }

    /// Returns the latest snapshot. It has the effects of all calls that have returned, and of all
    /// events that the core has sent.
    pub(crate) async fn snapshot(&self) -> Answer<Snapshot> {
        let mut snapshots = self.snapshots.clone();
        let latest = snapshots.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        latest.filter(|_| !self.has_ended()).ok_or_else(stopping)
    }

    /// Returns the state in the latest snapshot. Fails if this node is not in a cluster.
    pub(crate) async fn state(&self) -> Answer<Arc<State>> {
        self.snapshot().await?.state.ok_or_else(no_cluster)
    }

    /// Derives a value from [`Self::snapshot`], in the calling task.
    pub(crate) async fn read_snapshot<T>(&self, read: impl FnOnce(&Snapshot) -> T) -> Answer<T> {
        Ok(read(&self.snapshot().await?))
    }

    /// Derives a value from [`Self::state`], in the calling task.
    pub(crate) async fn read<T>(&self, read: impl FnOnce(&State) -> T) -> Answer<T> {
        Ok(read(&*self.state().await?))
    }

    /// Like [`Self::read`], for the local endpoints. Outside a cluster there are none.
    pub(crate) async fn read_endpoints<T>(&self, read: impl FnOnce(&Endpoints) -> T) -> Answer<T> {
        Ok(match self.snapshot().await?.state() {
            Some(state) => read(state.endpoints()),
            None => read(&Endpoints::default()),
        })
    }

    /// Waits for a snapshot in which a condition holds. Returns `false` if `timeout` passes first.
    ///
    /// The condition is checked at the start, after changes, and at the timeout. A state that lasts
    /// only for one commit can be missed.
    pub(crate) fn wait_for_snapshot<'a>(
        &'a self,
        timeout: Duration,
        mut holds: impl FnMut(&Snapshot) -> bool + Send + 'a,
    ) -> BoxFuture<'a, Answer<bool>> {
        Box::pin(async move {
            let mut snapshots = self.snapshots.clone();
            snapshots.mark_unchanged();
            if holds(&self.snapshot().await?) {
                return Ok(true);
            }
            // The condition runs outside the channel's lock, which the core needs.
            let wait = async {
                loop {
                    snapshots.changed().await.map_err(|_| stopping())?;
                    if holds(&self.snapshot().await?) {
                        return Ok(true);
                    }
                }
            };
            match tokio::time::timeout(timeout, wait).await {
                Ok(result) => result,
                Err(_) => Ok(holds(&self.snapshot().await?)),
            }
        })
    }

    /// Like [`Self::wait_for_snapshot`]. Fails if this node is not in a cluster, or leaves it.
    pub(crate) async fn wait_until(
        &self,
        timeout: Duration,
        mut holds: impl FnMut(&State) -> bool + Send,
    ) -> Answer<bool> {
        let mut is_member = true;
        let has_ended = self.wait_for_snapshot(timeout, |snapshot| {
            is_member = snapshot.state().is_some();
            snapshot.state().is_none_or(&mut holds)
        });
        let has_ended = has_ended.await?;
        if is_member { Ok(has_ended) } else { Err(no_cluster()) }
    }

    /// Waits until [`Core::revision`] differs from `seen`.
    pub(crate) async fn changed_since(&self, seen: Option<Revision>) -> Answer<()> {
        self.wait_for_snapshot(Duration::MAX, move |it| it.revision() != seen).await.map(drop)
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
        Ok(self.state().await?.id())
    }

    /// Returns whether this node is in a cluster.
    pub(crate) async fn is_member(&self) -> bool {
        self.state().await.is_ok()
    }

    /// Returns the names of all known members.
    pub(crate) async fn node_names(&self) -> Names {
        self.read(|state| state.members().map(|m| (m.id, m.name.clone())).collect())
            .await
            .unwrap_or_default()
    }

    /// Writes another component's records, such as the Docker plugin's, to the state file. Returns
    /// once they are on disk.
    pub(crate) async fn persist(&self, writes: impl IntoIterator<Item = Write>) -> Answer<()> {
        let writes: Vec<Write> = writes.into_iter().collect();
        self.with_core(move |core, _| core.writes.extend(writes)).await
    }
}
