//! Observes the Docker Engine for `weft doctor`: the plugin socket, the API, the Swarm, Compose
//! projects, and the networks that the engine uses.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tokio::net::UnixStream;
use tokio::time::timeout;
use weft_agent_client::docker_names::{SWARM_PLUGIN, is_engine_local};
use weft_agent_client::engine::EngineError;
use weft_agent_client::engine::swarm::SwarmNode;
use weft_agent_client::views::Finding;
use weft_agent_diagnostics::doctor::compose::{self, NetworksByName};
use weft_agent_diagnostics::doctor::engine::{self, EngineNetworks, SocketListener};
use weft_agent_diagnostics::doctor::{singles, swarm};
use weft_agent_diagnostics::peer_messages::Call;
use weft_agent_docker::engine::{Failure, FailureKind, Part, Status};
use weft_agent_docker::identity;
use weft_agent_docker::swarm::{abandoned_networks, tasks_without_network};
use weft_api::NetworkId;
use weft_api::control::{
    ContainerQuery, MemberResource, MemberState, NetworkResource, ServiceQuery,
};
use weft_node::State;
use weft_node::endpoints::Endpoints;

use super::Doctor;
use super::adoption::unfinished_move;
use crate::control::Answer;
use crate::core::containers::list_containers;
use crate::engine::describe;
use crate::engine::has_unallocated;
use crate::peer_calls::Timeouts;
use crate::runtime::type_erasure::join_all;

pub(super) const TIMEOUTS: Timeouts = Timeouts::from_millis(1000, 1500);

/// Timeout for the engine's API. An engine does not respond while it starts, or while it is a Swarm
/// manager without a quorum.
pub(in crate::diagnostics) const ENGINE_TIMEOUT: Duration = Duration::from_secs(3);

impl Doctor {
    pub(super) async fn engine_checks(&self) -> Answer<Vec<Finding>> {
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
                ping.await
                    .map_err(|error| Failure { reason: error.to_string(), ..describe(error) })?;
                let known = self.engine.snapshot();
                if let Some((id, reason)) = known.containers.failures.iter().next() {
                    let reason = format!("the inspection of container `{id:.12}` failed: {reason}");
                    return Err(Failure { kind: FailureKind::Response, reason });
                }
                if matches!(known.status, Status::Unknown | Status::Running) {
                    return Ok(());
                }
                // The engine responds, so the agent should now be able to follow it.
                let fresh = api.refresh(&[Part::Plugins]).await;
                match (fresh.status, fresh.plugins.require()) {
                    (Status::Unreadable(failure), _) if failure.kind == FailureKind::Response => {
                        Err(failure)
                    }
                    (_, Err(failure)) if failure.kind != FailureKind::Response => Err(failure),
                    _ => Ok(()),
                }
            };
            let result = timeout(ENGINE_TIMEOUT, read).await;
            if matches!(result, Ok(Ok(()))) {
                checks.extend(self.stopped_container_checks().await);
            }
            let result = result.unwrap_or_else(|_| {
                Err(Failure {
                    kind: FailureKind::Response,
                    reason: "the request timed out".to_owned(),
                })
            });
            checks.push(match result {
                Err(_) if api.is_stopped() => engine::stopped(),
                Err(Failure { kind: FailureKind::Stopped, reason }) => engine::stopping(&reason),
                result => engine::names(api.socket(), result.map_err(|failure| failure.reason)),
            });
        }
        checks.extend(engine::networks(&networks));
        checks.extend(self.docker.iter().flat_map(|plugin| plugin.provisioner.checks()));
        checks.extend(self.image_labels().await);
        Ok(checks)
    }

    async fn image_labels(&self) -> Vec<Finding> {
        let (containers, networks) = (self.engine.containers(), self.surveys.enforcer.networks());
        let checks = self.core.read(move |state| {
            let policies = networks
                .iter()
                .flat_map(|(id, network)| network.policies().map(|policy| (*id, policy)));
            let relying =
                identity::affected_by_distrust(state, &containers, &Vec::from_iter(policies));
            engine::image_labels(&identity::unreadable_images(state, &containers), &relying)
        });
        // A node outside a cluster has no containers.
        checks.await.unwrap_or_default()
    }

    async fn engine_networks(&self) -> Answer<EngineNetworks> {
        let (mut networks, ids) = self.core.read_endpoints(held_by_engines).await?;
        let named = self.core.read_snapshot(move |snapshot| {
            for (engine, id) in ids {
                let definition = snapshot.state().and_then(|state| state.definition(id));
                networks.entry(engine).or_default().name = definition.map(|it| it.name.clone());
            }
            networks
        });
        named.await
    }

    pub(super) async fn swarm_checks(&self) -> Answer<Vec<Finding>> {
        let services = self.services.list_services(ServiceQuery { network: None }).await?;
        let mut checks = swarm::virtual_ips(&services);
        checks.extend(self.mesh_worker_checks().await?);
        let engine = self.engine.snapshot();
        let abandoned = self.core.read(move |state| abandoned_networks(state, &engine));
        checks.extend(abandoned.await?.iter().map(swarm::abandoned_network));
        let Some(plugin) = self.docker.as_ref().filter(|plugin| !plugin.engine.is_stopped()) else {
            return Ok(checks);
        };
        let (before, mut refusals) = (self.engine.snapshot(), plugin.refusals());
        let read = async {
            let engine = plugin.engine.client().await?;
            if !engine.host().await?.swarm.is_manager {
                return Ok(None);
            }
            let objects = (engine.swarm_nodes().await?, engine.swarm_networks().await?);
            checks.extend(unfinished_move(&engine, &objects.0).await);
            if !refusals.is_empty() && matches!(has_unallocated(&engine).await, Ok(false)) {
                refusals.clear();
            }
            Ok::<_, EngineError>(Some(objects))
        };
        // Another check, `docker names`, reports an engine whose API cannot be read.
        let objects = timeout(ENGINE_TIMEOUT, read).await.ok().and_then(Result::ok).flatten();
        let networks = objects.as_ref().map(|(_, networks)| networks.as_slice());
        checks.extend(swarm::allocations(&refusals, networks));
        if let Some((nodes, networks)) = &objects {
            checks.extend(swarm::plugins(&self.without_plugin(nodes).await?, networks));
            checks.extend(swarm::subnets(networks));
        }
        if before.is_manager() && before.services.get().is_none() {
            let fresh = timeout(ENGINE_TIMEOUT, plugin.engine.refresh(&[Part::Services])).await;
            let failure = fresh.unwrap_or_else(|_| before.clone()).services.require().err();
            checks.extend(failure.map(|failure| swarm::unreadable_services(&failure.reason)));
        }
        // A task that exits leaves its networks first, so it must appear in two snapshots.
        let after = self.engine.snapshot();
        let tasks = self.core.read(move |state| {
            let (earlier, mut tasks) =
                (tasks_without_network(state, &before), tasks_without_network(state, &after));
            tasks.retain(|task| earlier.contains(task));
            tasks
        });
        checks.extend(tasks.await?.iter().map(swarm::task_without_network));
        Ok(checks)
    }

    /// Returns the nodes that lack the plugin. A Swarm notices a new plugin up to 20 s late, so the
    /// node's own agent is asked too.
    async fn without_plugin(&self, nodes: &[SwarmNode]) -> Answer<Vec<SwarmNode>> {
        let members = self.core.read(|state| crate::core::quorum::status(state).nodes).await?;
        let mut calls = Vec::new();
        for node in nodes.iter().filter(|node| node.is_ready && !node.has_plugin) {
            let member = members.iter().find(|it| it.swarm_node.as_ref() == Some(&node.id));
            let member = member.map(|it| it.id);
            calls.push(async move {
                let Some(id) = member else { return Some(node.clone()) };
                let response = self.peers.call::<bool>(id, TIMEOUTS, Call::HasSwarmPlugin).await;
                (!response.unwrap_or(false)).then(|| node.clone())
            });
        }
        Ok(join_all(calls).await.into_iter().flatten().collect())
    }

    pub(crate) async fn has_swarm_plugin(&self) -> bool {
        let path = format!("/plugins/{SWARM_PLUGIN}/json");
        self.read_engine::<Value>(&path).await.is_some_and(|plugin| plugin["Enabled"] == true)
    }

    pub(super) async fn compose_checks(
        &self,
        members: &[MemberResource],
        networks: &[NetworkResource],
    ) -> Answer<Vec<Finding>> {
        let alive = || members.iter().filter(|member| member.state == MemberState::Alive);
        let mut containers =
            list_containers(&self.core, &self.definitions, ContainerQuery::default()).await?;
        containers.retain(|container| alive().any(|member| member.id == container.node));
        let read = |state: &State| (state.catalog().clone(), singles::checks(state));
        let (catalog, mut checks) = self.core.read(read).await?;
        containers.retain(|it| {
            catalog.container(it.network_id, it.endpoint).is_none_or(|it| !it.is_standby())
        });
        checks.extend(compose::repeated(&containers));
        checks.extend(self.core.read(super::projects::name_checks).await?);
        checks.extend(self.stateful_names(&containers).await?);
        // Compare across hosts only the networks that Weft named after Docker's network id. If the
        // user selected a Weft network with the option `network`, any difference between hosts is
        // intentional.
        let mut own = self.networks_by_name().await?;
        own.retain(|_, id| networks.iter().any(|one| one.id == *id && is_engine_local(&one.name)));
        if !own.is_empty() {
            let peers = alive().filter(|member| !member.this).map(|member| async move {
                let theirs = self.peers.call(member.id, TIMEOUTS, Call::EngineNetworks).await;
                (member.name.clone(), theirs.unwrap_or_default())
            });
            let peers: Vec<_> = peers.collect();
            checks.extend(compose::unconnected(&own, &join_all(peers).await));
        }
        Ok(checks)
    }

    /// Lists the Weft networks in which this host's engine runs containers.
    pub(crate) async fn networks_by_name(&self) -> Answer<NetworksByName> {
        let names: BTreeMap<String, String> = {
            let containers = self.engine.containers();
            containers.all().map(|one| (one.network.clone(), one.network_name.clone())).collect()
        };
        let networks = self.core.read_endpoints(move |all| {
            let named = names.into_iter().map(|(id, name)| Some((name, all.hold(&id)?.network)));
            named.flatten().collect()
        });
        networks.await
    }
}

/// Returns endpoint counts for each of the Docker Engine's networks, and the Weft network that each
/// engine network id maps to. The caller fills in the networks' names.
fn held_by_engines(all: &Endpoints) -> (EngineNetworks, Vec<(String, NetworkId)>) {
    let mut networks = EngineNetworks::new();
    let held = all.holds().map(|hold| (hold.engine_network.clone(), hold.network));
    let mut ids: Vec<_> = held.collect();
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
