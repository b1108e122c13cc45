//! Applies the names in each snapshot of the engine, and then publishes the snapshot.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::sync::watch;
use tokio::time::timeout;
use weft_agent_docker::engine::{Containers, Snapshot};
use weft_agent_docker::labels::{declare_new_singles, new_services};
use weft_agent_docker::names::{Rename, renames};

use crate::core::CoreHandle;
use crate::endpoints::dns_state::DnsState;
use crate::endpoints::docker::EngineEndpoints;
use crate::engine::EngineState;
use crate::runtime::supervisor::RequestTasks;
use crate::services::discovery::Services;

const CONCURRENT_MAX: usize = 16;
/// How long an endpoint that is busy with a driver operation can delay a snapshot.
const RENAME_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the creation of virtual IPs can delay a snapshot.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct NamePublisher {
    pub(super) core: CoreHandle,
    pub(super) tasks: RequestTasks,
    pub(super) engine_endpoints: Arc<EngineEndpoints>,
    pub(super) engine_state: EngineState,
    pub(super) services: Arc<Services>,
    pub(super) dns: Arc<DnsState>,
    pub(super) access_changes: watch::Sender<()>,
}

impl NamePublisher {
    pub(super) async fn run(&self, mut snapshots: watch::Receiver<Snapshot>) {
        snapshots.mark_changed();
        while snapshots.changed().await.is_ok() {
            let (new, old) = (snapshots.borrow_and_update().clone(), self.engine_state.snapshot());
            let has_containers = !Arc::ptr_eq(&new.containers, &old.containers);
            if has_containers {
                self.create_services(new.containers.clone()).await;
                self.rename(new.containers.clone(), old.containers.clone()).await;
            }
            self.engine_state.0.send_replace(new.clone());
            if has_containers {
                self.dns.changed.notify_one();
            }
            let services = [&new, &old].map(|it| it.services.get().map(Arc::as_ptr));
            if has_containers || services[0] != services[1] {
                self.access_changes.send_replace(());
            }
        }
    }

    /// Without its service, a name would resolve to the container, and clients would keep that
    /// address. The rounds of `follow_labels` repeat a failed creation, and report it.
    async fn create_services(&self, containers: Arc<Containers>) {
        let read = self.core.with_node(move |node, now| {
            if let Err(error) = declare_new_singles(node, &containers, now) {
                tracing::warn!(%error, "cannot store the owner of a single service; will retry");
            }
            new_services(node, &containers, now)
        });
        let Some(missing) = read.await.ok().filter(|all| !all.is_empty()) else { return };
        let services = self.services.clone();
        let created = self.tasks.run(async move {
            for (network, scope, it) in missing {
                let service = (it.service.as_str(), &scope);
                drop(services.apply_labels(&network, service, it.port, &it.addresses).await);
            }
        });
        drop(timeout(SERVICE_TIMEOUT, created).await);
    }

    async fn rename(&self, new: Arc<Containers>, old: Arc<Containers>) {
        // Outside a cluster, there are no endpoints.
        let Ok(all) = self.core.read(move |state| renames(state, &new, &old)).await else {
            return;
        };
        let apply = |Rename { endpoint, names, labels }| async move {
            let (endpoints, id) = (self.engine_endpoints.clone(), endpoint.clone());
            // The task continues after the timeout.
            let renamed = self.tasks.run(async move { endpoints.rename(&id, names, labels).await });
            if let Ok(Ok(Err(error))) = timeout(RENAME_TIMEOUT, renamed).await {
                tracing::warn!(endpoint, %error, "cannot apply container names");
            }
        };
        stream::iter(all).for_each_concurrent(CONCURRENT_MAX, apply).await;
    }
}
