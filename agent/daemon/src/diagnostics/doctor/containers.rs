//! Observes the engine's volumes and stopped containers for `weft doctor`.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;
use weft_agent_client::engine::swarm::items;
use weft_agent_client::engine::tasks::TaskContainer;
use weft_agent_client::views::{ContainerView, Finding};
use weft_agent_diagnostics::doctor::compose::{self, Volumes};
use weft_agent_diagnostics::peer_messages::Call;
use weft_agent_docker::engine::ContainerSummary;
use weft_agent_docker::labels::is_replica;
use weft_api::control::AgentError;
use weft_collections::{SortedMap, SortedSet};

use super::Doctor;
use super::engine::TIMEOUTS;
use crate::control::Answer;
use crate::docker::recovery::Container;
use crate::peer_calls::combine;
use crate::runtime::type_erasure::join_all;

/// The limit for one request to the engine. It is below the timeout of a peer's call.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The most stopped containers that one run inspects. The engine lists the newest first.
const INSPECTED_MAX: usize = 64;

impl Doctor {
    /// Checks the names that this host's stateful containers share with other hosts' containers.
    pub(super) async fn stateful_names(&self, all: &[ContainerView]) -> Answer<Vec<Finding>> {
        let catalog = self.core.state().await?.catalog().clone();
        let mut names = compose::shared_names(all, &catalog);
        // The check `docker names` reports an unreadable engine.
        let own = if names.is_empty() { None } else { self.volumes().await.ok() };
        let own = own.unwrap_or_default();
        names.retain(|_, group| group.iter().any(|one| own.contains_key(&one.endpoint)));
        let nodes: SortedSet<_> = names.values().flatten().map(|one| one.node).collect();
        let calls = nodes.into_iter().map(|node| async move {
            Some((node, self.peers.call::<Volumes>(node, TIMEOUTS, Call::Volumes).await.ok()?))
        });
        let volumes = join_all(calls.collect::<Vec<_>>()).await.into_iter().flatten().collect();
        Ok(compose::stateful_names(&names, &volumes))
    }

    /// Lists the stateful containers, except Swarm tasks and the declared replicas.
    pub(crate) async fn volumes(&self) -> Answer<Volumes> {
        let containers = self.engine.containers();
        if containers.is_loading || containers.is_unreadable {
            return Err(AgentError::unavailable("cannot read Docker's containers"));
        }
        // NFS and CIFS volumes are shared. Without the list, every volume counts as this host's.
        let is_used = containers.running().any(|(one, _)| !one.volumes.is_empty());
        let listed: Option<Value> = if is_used { self.read_engine("/volumes").await } else { None };
        let listed = listed.unwrap_or_default();
        let is_shared = |name: &str| {
            let volume = items(&listed["Volumes"]).find(|it| it["Name"] == name);
            let device = volume.and_then(|it| it["Options"]["device"].as_str());
            device.is_some_and(|it| it.contains(":/") || it.starts_with("//"))
        };
        let mut volumes = SortedMap::<String, String>::new();
        let standalone = containers.running().filter(|(one, _)| one.swarm_service.is_none());
        for (one, places) in standalone.filter(|(one, _)| !is_replica(&one.labels)) {
            let Some(volume) = one.volumes.iter().find(|name| !is_shared(name)) else { continue };
            volumes.extend(places.iter().map(|place| (place.endpoint.clone(), volume.clone())));
        }
        let by_endpoint = self.core.read_endpoints(move |all| {
            let found = all.all().filter_map(|it| {
                Some((it.id, volumes.remove(&it.engine.as_ref()?.engine_endpoint)?))
            });
            found.collect()
        });
        by_endpoint.await
    }

    /// Reports the stopped containers that `docker network prune` has left without their network,
    /// and those that did not start because a port was in use.
    pub(super) async fn stopped_container_checks(&self) -> Vec<Finding> {
        let snapshot = self.engine.snapshot();
        let networks = snapshot.networks.get().into_iter().flat_map(|all| all.iter());
        let networks: Vec<_> = networks.filter(|it| it.other_driver().is_none()).collect();
        if networks.is_empty() {
            return Vec::new();
        }
        let all: Vec<ContainerSummary> =
            self.read_engine("/containers/json?all=1").await.unwrap_or_default();
        let provisioned = || networks.iter().filter(|it| it.is_provisioned());
        let stranded = all.iter().flat_map(|one| provisioned().filter_map(|it| one.stranded(it)));
        let mut checks: Vec<_> = stranded.map(compose::stranded).collect();

        let stopped = all.iter().filter_map(|one| one.possibly_failed_in(&networks));
        let inspections = stopped.take(INSPECTED_MAX).map(async |name| {
            let found: Container = self.read_engine(&format!("/containers/{name}/json")).await?;
            found.failed_restart()?.names_port_in_use().then(|| compose::port_in_use(name))
        });
        checks.extend(join_all(Vec::from_iter(inspections)).await.into_iter().flatten());
        checks
    }

    /// Lists the stopped standalone containers in a Docker network on all other nodes.
    pub(crate) async fn stopped_elsewhere(&self, network: String) -> Answer<Vec<(String, String)>> {
        let own = self.core.read(|state| state.member_name(state.id())).await?;
        let responses =
            self.peers.call_all::<Vec<String>>(Call::StoppedContainers(network)).await?;
        let others = responses.received.into_iter().filter(|(node, _)| *node != own);
        let found =
            others.flat_map(|(node, all)| all.into_iter().map(move |it| (it, node.clone())));
        let found = Vec::from_iter(found);
        if found.is_empty() {
            combine(&responses.errors)?;
        }
        Ok(found)
    }

    /// Lists this host's stopped standalone containers in a Docker network.
    pub(crate) async fn stopped_in(&self, network: &str) -> Answer<Vec<String>> {
        // A node outside the Swarm may have no engine, or a network of its own with that name.
        let is_outside =
            self.engine.snapshot().membership.get().is_some_and(|it| it.node_id.is_empty());
        let all = if is_outside { Vec::new() } else { self.all_containers().await? };
        Ok(all.iter().filter_map(|one| one.stopped_in(network)).map(str::to_owned).collect())
    }

    /// Lists the containers of the Swarm's running tasks on all nodes that respond.
    pub(crate) async fn all_task_containers(&self) -> Answer<Vec<TaskContainer>> {
        let responses = self.peers.call_all::<Vec<TaskContainer>>(Call::TaskContainers).await?;
        Ok(responses.received.into_iter().flat_map(|(_, all)| all).collect())
    }

    /// Lists the containers of this host's running Swarm tasks.
    pub(crate) async fn task_containers(&self) -> Answer<Vec<TaskContainer>> {
        let Some(docker) = self.docker.as_ref().filter(|it| it.engine.socket().exists()) else {
            return Ok(Vec::new());
        };
        let read = async { docker.engine.client().await?.task_containers().await };
        read.await.map_err(|error| {
            AgentError::unavailable(format!("cannot read Docker's containers: {error}"))
        })
    }

    /// Lists the engine's containers, including stopped ones. A host without an engine has none.
    pub(super) async fn all_containers(&self) -> Answer<Vec<ContainerSummary>> {
        let Some(docker) = self.docker.as_ref().filter(|it| it.engine.socket().exists()) else {
            return Ok(Vec::new());
        };
        let read = async { docker.engine.client().await?.read("/containers/json?all=1").await };
        read.await.map_err(|error| {
            AgentError::unavailable(format!("cannot read Docker's containers: {error}"))
        })
    }

    pub(super) async fn read_engine<T: DeserializeOwned>(&self, path: &str) -> Option<T> {
        let api = &self.docker.as_ref()?.engine;
        let read = async { api.client().await?.read(path).await };
        timeout(READ_TIMEOUT, read).await.ok()?.ok()
    }
}
