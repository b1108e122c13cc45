//! Attaches a pod to all of its networks, or to none.

use std::sync::Arc;

use tokio::runtime::Handle;

use super::arguments::runtime_conf;
use super::block_on::block_on;
use super::engine::{Engine, PodPermit};
use super::pod::{NetResult, PodNetwork};
use super::sandbox;
use crate::error::Error;
use crate::libcni::{Cni, NetworkConfigList, RuntimeConf};

/// An attachment whose ADD has started.
struct StartedAttachment {
    list: Arc<NetworkConfigList>,
    rt: RuntimeConf,
}

/// A partially attached pod. Dropping it before setup completes rolls it back, so cancellation is
/// handled like a failure.
struct RollbackGuard {
    engine: Arc<Engine>,
    started: Vec<StartedAttachment>,
    /// The tokio runtime on which the setup started. The rollback is spawned on this runtime,
    /// because the setup future may be dropped outside any runtime.
    runtime: Option<Handle>,
    /// Held until the rollback finishes, so that no other operation runs on the pod meanwhile.
    permit: Option<PodPermit>,
}

impl RollbackGuard {
    /// Detaches the started attachments and returns the errors.
    async fn undo(&mut self) -> Vec<Error> {
        undo(&self.engine, &mut self.started).await
    }

    fn commit(mut self) {
        self.started.clear();
    }
}

impl Drop for RollbackGuard {
    fn drop(&mut self) {
        if self.started.is_empty() {
            return;
        }
        let (engine, permit) = (self.engine.clone(), self.permit.take());
        let mut started = std::mem::take(&mut self.started);
        // If the tokio runtime shuts down, this rollback task is dropped unfinished. A later
        // teardown of the pod then removes the attachments that are still in the cache.
        let undoing = async move {
            for error in undo(&engine, &mut started).await {
                tracing::error!(%error, "cannot roll back cancelled pod setup");
            }
            drop(permit);
        };
        match &self.runtime {
            Some(runtime) => drop(runtime.spawn(undoing)),
            None => drop(std::thread::spawn(|| block_on(undoing))),
        }
    }
}

/// Detaches the `started` attachments in reverse order. Each stays in the list until it is
/// detached, so that the rollback can resume if this future is dropped partway.
async fn undo(engine: &Engine, started: &mut Vec<StartedAttachment>) -> Vec<Error> {
    let mut failed = Vec::new();
    while let Some(StartedAttachment { list, rt }) = started.last() {
        failed.extend(engine.plugins.of(list).del_network_list(list, rt).await.err());
        started.pop();
    }
    failed
}

impl Engine {
    pub(super) async fn set_up(
        self: &Arc<Self>,
        pod: &PodNetwork,
    ) -> Result<Vec<NetResult>, Error> {
        let permit = self.lock_pod(pod).await?;
        // Validate everything before making any change.
        let wanted = self.wanted(pod).await?;
        let mut planned = Vec::new();
        for attachment in wanted {
            let list = self.network(&attachment.name).await?;
            let rt = runtime_conf(pod, &attachment, &self.more_args)?;
            planned.push((attachment, StartedAttachment { list, rt }));
        }
        let present = sandbox::raise_loopback(&pod.netns).await?;
        for (attachment, _) in &planned {
            // Fail if the pod already has an interface of this name. Otherwise a rollback would
            // delete an interface that this call did not create.
            if present.iter().any(|seen| seen.name == attachment.if_name) {
                let if_name = attachment.if_name.clone();
                return Err(Error::InterfaceExists { if_name, netns: pod.netns.clone() });
            }
        }
        let mut guard = RollbackGuard {
            engine: self.clone(),
            started: Vec::new(),
            runtime: Handle::try_current().ok(),
            permit: Some(permit),
        };
        let mut results = Vec::new();
        for (attachment, StartedAttachment { list, rt }) in planned {
            guard.started.push(StartedAttachment { list: list.clone(), rt: rt.clone() });
            match self.plugins.of(&list).add_network_list(&list, &rt).await {
                Ok(result) => results.push(NetResult { attachment, result }),
                Err(cause) => {
                    if cause.failed_before_plugins() {
                        guard.started.pop();
                    }
                    let undo = guard.undo().await;
                    let (network, cause) = (list.name.clone(), Box::new(cause));
                    return Err(Error::SetUpPod { network, cause, undo });
                }
            }
        }
        guard.commit();
        Ok(results)
    }
}
