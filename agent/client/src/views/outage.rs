//! The services that Docker still has, and those that are down (ADR 90).

use serde::{Deserialize, Serialize};

/// The response of `GET /cluster/expected-services`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedServices {
    /// One item for each network of a stopped standalone container, and of a Swarm service that is
    /// global or has replicas. The service may also have running containers.
    pub items: Vec<ExpectedService>,
    /// The names of the live nodes that did not report their stopped containers.
    pub missing: Vec<String>,
    /// The services that are down.
    pub outages: Vec<ServiceOutage>,
}

/// A service that nobody has removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedService {
    /// The network's name.
    pub network: String,
    /// The name of the Swarm, Compose or Weft service, or else of the container.
    pub name: String,
    /// The Compose project or the stack.
    pub project: Option<String>,
    /// The stopped container's node. `None` for a Swarm service.
    pub host: Option<String>,
    /// The Compose services that run on that host, and name this one in `depends_on`.
    pub dependents: Vec<String>,
    /// The stopped container's name. `None` for a Swarm service.
    pub container: Option<String>,
    /// The Weft service that the container's labels declare.
    pub declared: Option<String>,
    /// The stopped container's names in all of its networks, in lower case. Empty outside Compose.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// Why the container or the service's tasks do not run.
    #[serde(default)]
    pub exit: Exit,
}

/// Why a container does not run, or why a Swarm service has no running task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exit {
    /// It has not started yet, or has stopped so recently that it may be restarting.
    Pending,
    /// It is a job: another service waits for its completion, or the Swarm does not restart it.
    Job,
    /// It exited with status 0, the agent saw no stop signal, and no service needs its health.
    Succeeded,
    /// It was stopped, or has failed.
    Stopped,
    /// It received its stop signal, and its engine no longer runs.
    EngineStopped,
    /// The sender runs a later release, or no manager has examined the Swarm service's tasks.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A service that is down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceOutage {
    /// The network's name.
    pub network: String,
    /// The name of the Weft, Swarm or Compose service.
    pub name: String,
    /// Why the service is down.
    pub cause: OutageCause,
    /// The node and the name of each container that has exited.
    pub exited: Vec<(String, String)>,
    /// The outage would go on after the removal of the containers, until `weft service rm`.
    #[serde(skip)]
    pub outlasts_containers: bool,
}

/// Why a service is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutageCause {
    /// It has backends, but none of them works.
    Backends,
    /// A command created it, and it has no container.
    Empty,
    /// Its containers have exited, but were not removed.
    Exited,
    /// Its containers have stopped, and so has their engine.
    EngineStopped,
    /// The Swarm runs none of its tasks.
    NoTask,
}
