//! Recovers from an engine that started before the agent.
//!
//! If the managed plugin is installed, the engine expands `weft` to `weft:latest`, and so never
//! loads the socket of `weft`. The agent therefore lists the engine's volumes, which makes the
//! engine load every plugin socket. The engine serves that request only after it has tried to
//! restart its containers (ADR 37).
//!
//! Docker applies a restart policy to a container that exits. It never repeats a start that fails,
//! so the agent starts the containers that lacked Weft's driver (ADR 67).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;
use weft_agent_client::backoff::Backoff;
use weft_agent_client::client::segment;
use weft_agent_client::docker_names::SWARM_PLUGIN;
use weft_agent_client::engine::start_error::StartError;
use weft_agent_client::engine::{Engine, EngineError};
use weft_agent_client::views::{Severity, Topic};
use weft_agent_docker::orphans::Orphans;
use weft_collections::SortedMap;
use weft_node::endpoints::Endpoint;

use super::State;
use super::endpoints::EndpointDriver;
use crate::core::CoreHandle;
use crate::engine::EngineApi;
use crate::runtime::journal::Journal;

/// A label that only a Swarm's tasks have. The Swarm replaces its failed tasks itself.
const TASK_LABEL: &str = "com.docker.swarm.task.id";
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(8));
/// A socket proxy may refuse the requests for ever.
const ATTEMPTS_MAX: usize = 3;
/// How long the containers wait for the sync that the deletion of an endpoint needs.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Summary {
    id: String,
    labels: Option<SortedMap<String, String>>,
}

/// The result of a container's inspection.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Container {
    id: String,
    name: String,
    state: ContainerState,
    host_config: HostConfig,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerState {
    /// Why the last start failed. A successful start clears it.
    error: StartError,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HostConfig {
    restart_policy: RestartPolicy,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RestartPolicy {
    name: String,
}

impl Container {
    fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    /// Returns why the last start failed, if the container has a restart policy.
    pub(crate) fn failed_restart(&self) -> Option<&StartError> {
        let has_policy = !["", "no"].contains(&self.host_config.restart_policy.name.as_str());
        Some(&self.state.error).filter(|error| has_policy && error.is_set())
    }
}

#[derive(Debug)]
pub(super) struct Recovery {
    pub(super) core: CoreHandle,
    pub(super) endpoints: Arc<EndpointDriver>,
    pub(super) engine: Arc<EngineApi>,
    pub(super) journal: Journal,
    pub(super) state: Arc<State>,
    /// The plugin's name in the engine.
    pub(super) name: String,
}

impl Recovery {
    pub(super) async fn run(&self) {
        let mut backoff = RETRY;
        for _ in 0..ATTEMPTS_MAX {
            let attempt = async {
                let engine = self.engine.client().await?;
                self.load_local_driver(&engine).await;
                self.start_in_order(&engine, failed_restarts(&engine).await?).await;
                Ok::<_, EngineError>(())
            };
            let Err(error) = attempt.await else { return };
            tracing::warn!(%error, "cannot list the engine's exited containers");
            backoff.wait().await;
        }
    }

    pub(super) async fn load_local_driver(&self, engine: &Engine) {
        let load = async {
            let path = format!("/plugins/{SWARM_PLUGIN}/json");
            if engine.find::<IgnoredAny>(&path).await?.is_some() {
                self.state.has_relay.store(true, Ordering::Relaxed);
                engine.read::<IgnoredAny>("/volumes").await?;
            }
            Ok::<_, EngineError>(())
        };
        if !self.state.is_global
            && SWARM_PLUGIN.strip_suffix(":latest") == Some(&self.name)
            && let Err(error) = load.await
        {
            tracing::debug!(%error, "cannot make the engine load the local driver");
        }
    }

    async fn start_in_order(&self, engine: &Engine, mut failed: Vec<Container>) {
        let mut due: Vec<_> =
            failed.extract_if(.., |one| one.state.error.names_driver(&self.name)).collect();
        if due.is_empty() {
            return;
        }
        let mut stale = self.stale_endpoints().await;
        while let Some(container) = due.pop() {
            // The other containers' addresses stay reserved, so that this one cannot get them.
            let is_own = |endpoint: &mut Endpoint| endpoint.called() == container.name();
            self.delete(stale.extract_if(.., is_own).collect()).await;
            let path = format!("/containers/{}/start", segment(&container.id));
            let (severity, text) = match engine.post(&path).await {
                Ok(()) => {
                    due.extend(failed.extract_if(.., |one| {
                        one.state.error.names_container(&container.id, container.name())
                    }));
                    (Severity::Info, "started, because Docker could not without Weft".to_owned())
                }
                Err(error) => (Severity::Warning, format!("cannot be started: {error}")),
            };
            let subject = format!("container {}", container.name());
            tracing::info!("{subject} {text}");
            self.journal.record((severity, Topic::Endpoint), None, &subject, &text);
        }
        self.delete(stale).await;
    }

    /// Lists the endpoints that an engine without Weft's driver could not delete at its start. The
    /// list is empty if the tables are not synced in time, and the endpoints then expire later.
    async fn stale_endpoints(&self) -> Vec<Endpoint> {
        if self.core.wait_until(SYNC_TIMEOUT, |state| state.is_ready()).await != Ok(true) {
            return Vec::new();
        }
        let stale = self.core.read_endpoints(|all| {
            Vec::from_iter(all.all().filter(|it| it.stale && it.engine.is_some()).cloned())
        });
        stale.await.unwrap_or_default()
    }

    async fn delete(&self, endpoints: Vec<Endpoint>) {
        for endpoint in endpoints {
            let deleted = self.endpoints.delete_unjoined(&endpoint, Orphans::is_past_joining).await;
            if let Err(error) = deleted {
                tracing::warn!(%error, "cannot delete a stale endpoint; will retry");
            }
        }
    }
}

/// Lists the exited containers that have a restart policy and whose last start failed.
async fn failed_restarts(engine: &Engine) -> Result<Vec<Container>, EngineError> {
    let filter = segment(r#"{"status":["exited"]}"#);
    let exited: Vec<Summary> = engine.read(&format!("/containers/json?filters={filter}")).await?;
    let mut failed = Vec::new();
    for Summary { id, labels } in exited {
        if !labels.is_some_and(|labels| labels.contains_key(TASK_LABEL)) {
            let found = engine.find(&format!("/containers/{}/json", segment(&id))).await?;
            failed.extend(found.filter(|one: &Container| one.failed_restart().is_some()));
        }
    }
    Ok(failed)
}
