//! The networks of `weft network create --docker`, which agents create in their engines (ADR 61).

use std::collections::BTreeMap;

use hyper::Method;
use serde::{Deserialize, Serialize};
use weft_api::NetworkId;
use weft_api::control::NetworkResource;

use crate::client::{Called, Client, Target};

/// The network option that `--docker` sets, and the label of the engines' networks.
pub const DOCKER_OPTION: &str = "weft.docker";
/// The network option with the id of the Swarm that the network was created for. Several Swarms can
/// share a cluster, and each knows only its own networks.
pub const SWARM_OPTION: &str = "weft.swarm.id";
/// The driver option with the Weft network's id. The driver returns the option to the Swarm leader,
/// which passes it to all nodes.
pub const CLUSTER_NETWORK_OPTION: &str = "weft.network.id";
/// Driver option that selects the egress gateway: `engine` (the default) or `weft`.
pub const GATEWAY_OPTION: &str = "gateway";

/// Returns whether agents create a network with these options in their engines.
pub fn is_provisioned(options: &BTreeMap<String, String>) -> bool {
    options.get(DOCKER_OPTION).is_some_and(|value| value == "true")
}

/// The body of `POST /cluster/docker-networks`. It describes a network that may be deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerNetwork {
    /// The cluster's id of the network.
    pub id: NetworkId,
    /// The name, in the cluster and in the engines.
    pub name: String,
    /// A Swarm has the network, instead of each engine.
    pub is_swarms: bool,
}

/// How far an engine has followed a network's creation or deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "state", content = "reason")]
pub enum EngineState {
    /// The engine has the network, or no longer has the deleted network.
    Ready,
    /// The change is in progress.
    Pending(String),
    /// The node has no running engine that could have the network, or is unreachable.
    Unavailable(String),
    /// Another network is in the way, or the engine has refused the change.
    Failed(String),
}

/// The state of one node's engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEngine {
    /// The node's name.
    pub node: String,
    /// The state.
    #[serde(flatten)]
    pub state: EngineState,
}

impl DockerNetwork {
    /// Returns `None` for a network without `--docker`.
    pub fn of(network: &NetworkResource) -> Option<Self> {
        is_provisioned(&network.options).then(|| Self {
            id: network.id,
            name: network.name.clone(),
            is_swarms: network.options.contains_key(SWARM_OPTION),
        })
    }

    /// Waits until all reachable engines have created the network, or removed the deleted network.
    pub async fn await_engines(&self, client: &Client) -> Called<Vec<NodeEngine>> {
        client.send(Method::POST, Target::new("/cluster/docker-networks"), self).await
    }
}

/// Returns whether the agent serves a Docker Engine. An unreachable agent serves none.
pub async fn serves_docker(client: &Client) -> bool {
    client.get(Target::new("/status/docker")).await.unwrap_or(false)
}
