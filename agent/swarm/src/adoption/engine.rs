//! Sends a move's requests to the Docker Engine, each with a deadline, and reads the Swarm.

use std::fs;
use std::pin::Pin;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};
use weft_agent_client::client::segment;
use weft_agent_client::docker_names::ADOPTION;
use weft_agent_client::engine::swarm::SwarmNode;
use weft_agent_client::engine::tasks::TaskContainer;
use weft_agent_client::engine::{Engine, EngineError};
use weft_agent_client::failure::Failure;

use super::swarm::{
    Attachment, Container, ContainerState, Document, Driver, Listed, Network, Record, Service,
    Swarm, Task, balancer_address,
};
use crate::Outcome;
use crate::node::{LocalNode, POLL_INTERVAL};

/// A request can wait for a minute while the relay plugin waits for its agent.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// An agent can wait for 14 s for its peers. A hanging agent must not block `--undo` for longer.
pub(super) const AGENT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a failed read is repeated. Managers reject requests while they elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// A boxed future, which keeps the callers' futures small.
pub(super) type Pending<'a, T = ()> = Pin<Box<dyn Future<Output = Outcome<T>> + 'a>>;

#[derive(Debug, Clone, Copy)]
pub(super) enum Method<'a> {
    Get,
    Post(Option<&'a Value>),
    Delete,
}

/// Sends a request. Returns `None` if the object does not exist.
pub(super) fn request<'a>(
    node: &'a LocalNode,
    method: Method<'a>,
    path: &'a str,
) -> Pending<'a, Option<Document>> {
    let has_specs = path.starts_with("/services") || path.starts_with("/tasks");
    let engine = if has_specs { &node.newest_api } else { &node.engine };
    Box::pin(async move {
        let start = Instant::now();
        loop {
            match timeout(REQUEST_TIMEOUT, exchange(engine, method, path)).await {
                Ok(Ok(response)) => return Ok(Some(Document(response))),
                Ok(Err(EngineError::Absent { .. })) => return Ok(None),
                Ok(Err(EngineError::Answer { .. }))
                    if matches!(method, Method::Get) && start.elapsed() < ELECTION_TIMEOUT => {}
                Ok(Err(error)) => return Err(error.into()),
                Err(_) => {
                    let seconds = REQUEST_TIMEOUT.as_secs();
                    let error = format!("Docker has not responded to `{path}` within {seconds} s");
                    return Err(Failure::failed(error).with_hint("restart Docker on this host"));
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    })
}

async fn exchange(engine: &Engine, method: Method<'_>, path: &str) -> Result<Value, EngineError> {
    match method {
        Method::Get => engine.read(path).await,
        Method::Post(Some(body)) => engine.send(path, body).await,
        Method::Post(None) => engine.post(path).await.map(|()| Value::Null),
        Method::Delete => engine.delete(path).await.map(|()| Value::Null),
    }
}

/// Sends a request that must not fail for a missing object.
pub(super) async fn require(node: &LocalNode, method: Method<'_>, path: &str) -> Outcome<Document> {
    let missing = || Failure::failed(format!("Docker did not find an object for `{path}`"));
    request(node, method, path).await?.ok_or_else(missing)
}

async fn list(node: &LocalNode, path: &str) -> Outcome<Vec<Document>> {
    Ok(require(node, Method::Get, path).await?.items(""))
}

pub(super) async fn network(node: &LocalNode, name: &str) -> Outcome<Option<Network>> {
    let all = list(node, "/networks").await?;
    let found = all.iter().find(|one| one.text("Name") == name && one.text("Scope") == "swarm");
    Ok(found.map(Network::read))
}

pub(super) async fn service(node: &LocalNode, id: &str) -> Outcome<Option<Service>> {
    Ok(request(node, Method::Get, &format!("/services/{id}")).await?.as_ref().map(Service::read))
}

pub(super) async fn container(
    node: &LocalNode,
    id: &str,
    network: &str,
) -> Outcome<Option<ContainerState>> {
    let found = request(node, Method::Get, &format!("/containers/{id}/json")).await?;
    Ok(found.map(|container| ContainerState::read(&container, network)))
}

/// Reads only the nodes, the services and the tasks.
pub(super) fn workload(node: &LocalNode) -> Pending<'_, Swarm> {
    Box::pin(async {
        let nodes = list(node, "/nodes").await?;
        let services = list(node, "/services").await?;
        // By default, the engine omits the tasks that attach standalone containers.
        let filter = segment(r#"{"runtime":["container","attachment"]}"#);
        let tasks = list(node, &format!("/tasks?filters={filter}")).await?;
        Ok(Swarm {
            node_id: node.host.swarm.node_id.clone(),
            host: node.host.name.clone(),
            now: Timestamp::now().as_second(),
            nodes: nodes.iter().map(|one| SwarmNode::read(&one.0)).collect(),
            services: services.iter().map(Service::read).collect(),
            tasks: tasks.iter().map(Task::read).collect(),
            ..Swarm::default()
        })
    })
}

/// Reads everything that the plan of a move depends on.
pub(super) fn swarm<'a>(node: &'a LocalNode, name: &'a str, target: Driver) -> Pending<'a, Swarm> {
    Box::pin(async move {
        let mut swarm = workload(node).await?;
        swarm.network = network(node, name).await?;
        if let Some(config) = request(node, Method::Get, &format!("/configs/{ADOPTION}")).await? {
            swarm.record = Some(Record::read(&config).ok_or_else(|| {
                Failure::failed(format!("the config `{ADOPTION}` has no record of a move"))
                    .with_hint(format!("run `docker config rm {ADOPTION}`"))
            })?);
        }
        if let Some(network) = swarm.network.as_ref().filter(|_| swarm.record.is_some()) {
            let local = request(node, Method::Get, &format!("/networks/{}", network.id)).await?;
            swarm.balancer = local.as_ref().and_then(balancer_address);
        }
        read_containers(node, name, &mut swarm).await?;
        // A return to an existing Weft network must work without the agent.
        let is_weft = swarm.network.as_ref().is_some_and(|it| it.driver() == Driver::Weft);
        if target == Driver::Weft && !is_weft {
            let status = node.agent.encryption_status().await?;
            swarm.encrypts_by_default =
                status.by_default || status.encrypted_names.iter().any(|it| it == name);
        }
        Ok(swarm)
    })
}

/// Reads the containers of the running tasks, which only the examination of a service needs. The
/// plan warns of a task that is missing here.
pub(super) async fn task_containers(node: &LocalNode) -> Vec<TaskContainer> {
    let mut all = Vec::new();
    if let Ok(Ok(local)) = timeout(AGENT_TIMEOUT, node.engine.task_containers()).await {
        all.extend(local);
    }
    if let Ok(Ok(reported)) = timeout(AGENT_TIMEOUT, node.agent.task_containers()).await {
        all.extend(reported);
    }
    all
}

async fn read_containers(node: &LocalNode, network: &str, swarm: &mut Swarm) -> Outcome {
    for container in list(node, "/containers/json?all=1").await? {
        let Listed { id, key, depends_on_id, is_dead, is_task } =
            Listed::read(&container, swarm.network.as_ref());
        let is_recorded = swarm.record.as_ref().is_some_and(|it| it.containers.contains_key(&id));
        if is_dead || is_task || (key.is_none() && !is_recorded) {
            continue;
        }
        if let Some(state) = self::container(node, &id, network).await? {
            let attachment = key.map(|key| stored_attachment(node, &id, &key)).transpose()?;
            swarm.containers.push(Container { id, depends_on_id, state, attachment });
        }
    }
    Ok(())
}

fn stored_attachment(node: &LocalNode, id: &str, key: &str) -> Outcome<Attachment> {
    let path = node.host.docker_root_dir.join(format!("containers/{id}/config.v2.json"));
    let read = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    let stored = read.map_err(|error| {
        Failure::failed(format!("cannot read `{}`: {error}", path.display()))
            .with_hint("run this command as root, with access to Docker's data directory")
    })?;
    Ok(Attachment::read_stored(&Document(stored), key))
}
