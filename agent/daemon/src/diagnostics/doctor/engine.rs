//! Observes the Docker Engine for `weft doctor`: the plugin socket, the API, and the networks that
//! the engine uses.

use std::path::Path;
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::time::timeout;
use weft_agent_diagnostics::doctor::engine::{self, EngineNetworks, SocketListener};
use weft_agent_docker::engine::{FailureKind, Part, Status};
use weft_api::NetworkId;
use weft_api::control::Check;
use weft_node::endpoints::Endpoints;

use super::Doctor;
use crate::control::Answer;

/// Timeout for the engine's API. An engine does not respond while it starts, or while it is a Swarm
/// manager without a quorum.
pub(in crate::diagnostics) const ENGINE_TIMEOUT: Duration = Duration::from_secs(3);

impl Doctor {
    pub(super) async fn engine_checks(&self) -> Answer<Vec<Check>> {
        let networks = self.engine_networks().await?;
        let plugin = match &self.settings.docker {
            Some(docker) => {
                let answers = socket_listener(&docker.socket).await;
                engine::plugin(Some((&docker.socket, docker.scope, &answers)), &networks)
            }
            None => engine::plugin(None, &networks),
        };
        let mut checks = vec![plugin];
        // Skip this check on a host without Docker. Weft's package enables the Docker plugin on
        // every host.
        let api = self.docker.as_ref().map(|plugin| &plugin.engine);
        if let Some(api) = api.filter(|api| api.socket().exists() || !networks.is_empty()) {
            let read = async {
                let ping = async { api.client().await?.ping().await };
                ping.await.map_err(|error| error.to_string())?;
                if matches!(self.engine.snapshot().status, Status::Unknown | Status::Running) {
                    return Ok(());
                }
                // The engine responds, so the agent should now be able to follow it.
                let fresh = api.refresh(&[Part::Plugins]).await;
                match (fresh.status, fresh.plugins.require()) {
                    (Status::Unreadable(failure), _) if failure.kind == FailureKind::Response => {
                        Err(failure.reason)
                    }
                    (_, Err(failure)) if failure.kind != FailureKind::Response => {
                        Err(failure.reason)
                    }
                    _ => Ok(()),
                }
            };
            let result = timeout(ENGINE_TIMEOUT, read).await;
            checks.push(match result.unwrap_or_else(|_| Err("the request timed out".to_owned())) {
                Err(_) if api.is_stopped() => engine::stopped(),
                result => engine::names(api.socket(), result),
            });
        }
        checks.extend(engine::networks(&networks));
        checks.extend(self.docker.iter().flat_map(|plugin| plugin.provisioner.checks()));
        Ok(checks)
    }

    async fn engine_networks(&self) -> Answer<EngineNetworks> {
        let (mut networks, ids) = self.core.with_endpoints(held_by_engines).await?;
        let names = self
            .core
            .with_core(move |core, _| {
                let name = |id| {
                    let definition = core.node()?.db().definition(id)?;
                    Some(definition.name.clone())
                };
                ids.into_iter().map(|(engine, id)| (engine, name(id))).collect::<Vec<_>>()
            })
            .await?;
        for (engine, name) in names {
            networks.entry(engine).or_default().name = name;
        }
        Ok(networks)
    }
}

/// Returns endpoint counts for each of the Docker Engine's networks, and the Weft network that each
/// engine network id maps to. The caller fills in the networks' names.
fn held_by_engines(all: &Endpoints) -> (EngineNetworks, Vec<(String, NetworkId)>) {
    let mut networks = EngineNetworks::new();
    let held = all.holds().map(|hold| (hold.engine_network.clone(), hold.network));
    let mut ids: Vec<_> = held.collect();
    for (engine, _) in &ids {
        networks.entry(engine.clone()).or_default();
    }
    for endpoint in all.all() {
        let Some(of) = &endpoint.engine else { continue };
        ids.push((of.engine_network.clone(), endpoint.network));
        let network = networks.entry(of.engine_network.clone()).or_default();
        match (&endpoint.sandbox, endpoint.stale) {
            (Some(_), _) => network.in_containers += 1,
            (None, true) => network.gone.push(endpoint.called()),
            (None, false) => network.apart += 1,
        }
    }
    (networks, ids)
}

/// Connects like an engine, and identifies the listener by its peer credentials.
async fn socket_listener(socket: &Path) -> SocketListener {
    let stream = match UnixStream::connect(socket).await {
        Ok(stream) => stream,
        Err(error) => return SocketListener::Nobody(error.to_string()),
    };
    let own = i32::try_from(std::process::id()).ok();
    match stream.peer_cred() {
        Ok(credentials) if credentials.pid() == own => SocketListener::Us,
        Ok(_) => SocketListener::Another,
        Err(error) => SocketListener::Nobody(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn own_socket_is_distinguished_from_one_without_listener() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("weft.sock");
        assert!(matches!(socket_listener(&path).await, SocketListener::Nobody(_)));
        let listener = tokio::net::UnixListener::bind(&path).unwrap();
        assert_eq!(socket_listener(&path).await, SocketListener::Us);
        drop(listener);
        assert!(matches!(socket_listener(&path).await, SocketListener::Nobody(_)));
    }
}
