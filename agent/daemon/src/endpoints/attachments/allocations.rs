//! Restores or deletes the attachments of Nomad allocations that lost their namespace (ADR 98).
//!
//! With the Docker driver, an allocation's namespace belongs to a pause container. Docker starts
//! that container again with an empty namespace after a reboot or an engine restart, and Nomad
//! sends no new ADD. It also sends no DEL for an allocation that ended while its client was down.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Deserialize;
use tokio::sync::watch;
use weft_agent_client::backoff::Backoff;
use weft_agent_client::engine::EngineError;
use weft_agent_client::runtimes::{is_allocation, pause_container};
use weft_api::control::{AgentError, AttachmentKey, EndpointJoin};
use weft_node::endpoints::Endpoint;

use super::Attachments;
use crate::control::Answer;
use crate::engine::EngineApi;

/// The option that is `true` if Nomad itself has created the namespace, as for the `exec` driver,
/// and `false` if Docker has. Endpoints of release 0.5.0 and of third-party drivers lack it.
const OWN_NAMESPACE: &str = "weft.endpoint.nomad_namespace";
/// The delays while the engine or a pause container is not running.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
const ENGINE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long after the agent's start a missing socket may belong to an engine that has yet to start.
const ENGINE_START_MAX: Duration = Duration::from_secs(300);

/// The engine's description of a pause container.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Pause {
    state: State,
    network_settings: NetworkSettings,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    running: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    /// The path of the network namespace.
    sandbox_key: String,
}

/// Whether a namespace is a Docker container's: `EXEC_ROOT/netns/` and 12 hexadecimal digits.
fn is_dockers(netns: &str) -> bool {
    let name = netns.rsplit_once("/netns/").map_or("", |(_, name)| name);
    name.len() == 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the option that records who has created the namespace of a new allocation.
pub(super) fn origin(key: &AttachmentKey, netns: &str) -> Option<(String, String)> {
    is_allocation(&key.container_id)
        .then(|| (OWN_NAMESPACE.to_owned(), (!is_dockers(netns)).to_string()))
}

fn has_own_namespace(endpoint: &Endpoint) -> Option<bool> {
    endpoint.options.get(OWN_NAMESPACE)?.parse().ok()
}

/// Returns the allocation's ID, if the endpoint's namespace may belong to a pause container.
pub(crate) fn in_docker(endpoint: &Endpoint) -> Option<&str> {
    let id = &endpoint.container.as_ref()?.key.container_id;
    let is_own = has_own_namespace(endpoint) == Some(true)
        || endpoint.sandbox.as_ref().is_some_and(|sandbox| !is_dockers(&sandbox.key));
    (is_allocation(id) && !is_own).then_some(id)
}

/// Like [`in_docker`], but on a host without Docker, an unknown namespace was not Docker's.
fn awaits_engine(endpoint: &Endpoint, host_lacks_docker: bool) -> Option<&str> {
    in_docker(endpoint).filter(|_| !host_lacks_docker || has_own_namespace(endpoint).is_some())
}

/// Whether no engine has appeared since the agent started.
fn lacks_docker(engine: &EngineApi, started: Instant) -> bool {
    started.elapsed() >= ENGINE_START_MAX
        && engine.subscribe().borrow().session == 0
        && engine.socket().try_exists().is_ok_and(|exists| !exists)
}

/// Returns the attachment's key, if the endpoint is an allocation's and has lost its namespace.
fn lost(endpoint: &Endpoint) -> Option<&AttachmentKey> {
    let key = &endpoint.container.as_ref()?.key;
    (endpoint.stale && endpoint.sandbox.is_none() && is_allocation(&key.container_id))
        .then_some(key)
}

impl Attachments {
    /// Runs until the agent stops. `changes` signals each change of an endpoint.
    pub(crate) async fn follow_allocations(
        self: Arc<Self>,
        engine: Option<Arc<EngineApi>>,
        mut changes: watch::Receiver<()>,
    ) {
        let (mut backoff, mut last_error) = (BACKOFF, None);
        let started = Instant::now();
        loop {
            changes.mark_unchanged();
            let all = self.core.read_endpoints(|all| {
                Vec::from_iter(all.all().filter(|it| lost(it).is_some()).cloned())
            });
            // A node outside a cluster has no endpoints.
            let all = all.await.unwrap_or_default();
            for endpoint in &all {
                if let Err(error) = self.recover(endpoint, engine.as_deref(), started).await
                    && last_error.replace(error.clone()).as_ref() != Some(&error)
                {
                    tracing::warn!(%error, "cannot restore an allocation's network; will retry");
                }
            }
            if !all.is_empty() {
                backoff.wait().await;
            } else if changes.changed().await.is_ok() {
                (backoff, last_error) = (BACKOFF, None);
            } else {
                return;
            }
        }
    }

    /// Joins the endpoint to its pause container's new namespace, or deletes it if there is no such
    /// container. Does nothing while the engine or the container is not running.
    async fn recover(
        &self,
        endpoint: &Endpoint,
        engine: Option<&EngineApi>,
        started: Instant,
    ) -> Answer<()> {
        let Some(key) = lost(endpoint) else { return Ok(()) };
        let host_lacks_docker = engine.is_some_and(|engine| lacks_docker(engine, started));
        let pause = match awaits_engine(endpoint, host_lacks_docker).zip(engine) {
            None => None,
            Some((id, engine)) => {
                match tokio::time::timeout(ENGINE_TIMEOUT, find(engine, id)).await {
                    Ok(Ok(pause)) => pause,
                    Err(_) | Ok(Err(EngineError::Socket { .. })) => return Ok(()),
                    Ok(Err(error @ (EngineError::Absent { .. } | EngineError::Answer { .. }))) => {
                        return Err(AgentError::unavailable(error.to_string()));
                    }
                }
            }
        };
        let (id, _lock) = (endpoint.id, self.lock(key).await);
        // Nomad may have sent ADD or DEL meanwhile.
        let current = self.core.read_endpoints(move |all| all.get(id).cloned()).await?;
        let Some(current) = current.filter(|it| lost(it).is_some()) else { return Ok(()) };
        match pause {
            None => {
                tracing::info!(allocation = key.container_id, "deleting an ended allocation");
                self.delete_endpoint(id).await
            }
            Some(Pause { state: State { running: false }, .. }) => Ok(()),
            Some(Pause { network_settings: NetworkSettings { sandbox_key: netns }, .. }) => {
                let join = EndpointJoin { netns, ifname: Some(key.ifname.clone()) };
                self.endpoints.join(current, join).await.map(drop)
            }
        }
    }
}

async fn find(engine: &EngineApi, allocation: &str) -> Result<Option<Pause>, EngineError> {
    let path = format!("/containers/{}/json", pause_container(allocation));
    engine.client().await?.find(&path).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::attachments::tests::joined;

    #[test]
    fn without_docker_only_a_known_docker_allocation_waits_for_the_engine() {
        for (netns, expected) in [
            (Some("/var/run/docker/netns/0123456789ab"), [true, true]),
            (Some("/var/run/netns/6b235529-8111-4bbe-520b-d639b1d2a94e"), [false, false]),
            (None, [true, false]),
        ] {
            let mut endpoint = Endpoint { sandbox: None, stale: true, ..joined().0 };
            let key = &mut endpoint.container.as_mut().unwrap().key;
            key.container_id = "6b235529-8111-4bbe-520b-d639b1d2a94e".to_owned();
            let option = netns.and_then(|netns| origin(key, netns));
            endpoint.options.extend(option);
            let waits = [false, true].map(|lacks| awaits_engine(&endpoint, lacks).is_some());
            assert_eq!(waits, expected, "{netns:?}");
        }
    }
}
