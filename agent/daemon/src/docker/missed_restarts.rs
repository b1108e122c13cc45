//! Starts the containers whose restart failed because Weft's driver was unavailable (ADR 67).
//!
//! Docker applies a restart policy to a container that exits. It never repeats a start that fails.

use std::time::Duration;

use serde::Deserialize;
use weft_agent_client::client::segment;
use weft_agent_client::docker_networks::is_provisioned;
use weft_agent_client::engine::{Engine, EngineError};
use weft_agent_client::views::{Severity, Topic};
use weft_collections::SortedMap;

use super::Plugin;

/// A label that only a Swarm's tasks have. The Swarm replaces its failed tasks itself.
const TASK_LABEL: &str = "com.docker.swarm.task.id";
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A socket proxy may refuse the requests for ever.
const ATTEMPTS_MAX: usize = 3;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Summary {
    id: String,
    labels: Option<SortedMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Container {
    id: String,
    name: String,
    state: State,
    host_config: HostConfig,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct State {
    /// Why the last start failed. A successful start clears it.
    error: String,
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

    fn lacked_driver(&self, driver: &str) -> bool {
        let error = &self.state.error;
        error.contains(driver) && (error.contains("driver") || error.contains("plugin"))
    }

    /// Returns whether the start failed for lack of `other`, as with `--network container:OTHER`.
    fn lacked(&self, other: &Self) -> bool {
        let mut words = self.state.error.split_whitespace();
        words.any(|word| word == other.id || word.trim_start_matches('/') == other.name())
    }
}

impl Plugin {
    /// Returns whether the engine has Weft networks. An engine that started before the agent makes
    /// no further plugin call for their containers, so the agent must connect by itself.
    pub(crate) async fn may_have_missed_restarts(&self) -> bool {
        let has_networks = self.core.with_node(|node, _| {
            let mut networks = node.db().definitions();
            networks.any(|one| node.endpoints().is_held(one.id) || is_provisioned(&one.options))
        });
        // A node outside a cluster has no networks.
        has_networks.await.unwrap_or(false)
    }

    pub(super) async fn start_missed_containers(&self, engine: &Engine) {
        for _ in 0..ATTEMPTS_MAX {
            match failed_restarts(engine).await {
                Ok(failed) => return self.start_in_order(engine, failed).await,
                Err(error) => tracing::warn!(%error, "cannot list the engine's exited containers"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn start_in_order(&self, engine: &Engine, mut failed: Vec<Container>) {
        let mut due: Vec<_> = failed.extract_if(.., |one| one.lacked_driver(&self.name)).collect();
        while let Some(container) = due.pop() {
            let path = format!("/containers/{}/start", segment(&container.id));
            let (severity, text) = match engine.post(&path).await {
                Ok(()) => {
                    due.extend(failed.extract_if(.., |one| one.lacked(&container)));
                    (Severity::Info, "started, because Docker could not without Weft".to_owned())
                }
                Err(error) => (Severity::Warning, format!("cannot be started: {error}")),
            };
            let subject = format!("container {}", container.name());
            tracing::info!("{subject} {text}");
            self.journal.record((severity, Topic::Endpoint), None, &subject, &text);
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
            failed.extend(found.filter(|one: &Container| {
                let policy = one.host_config.restart_policy.name.as_str();
                !["", "no"].contains(&policy) && !one.state.error.is_empty()
            }));
        }
    }
    Ok(failed)
}
