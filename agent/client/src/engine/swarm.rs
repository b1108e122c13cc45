//! Reads Swarm information from the Docker Engine's API. On a worker node, only [`Engine::host`]
//! works; the other requests need a manager.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use serde::Deserialize;
use serde_json::Value;

use super::{Engine, EngineError};
use crate::client::segment;
use crate::docker_names::SWARM_PLUGIN;

/// The engine's host.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct EngineHost {
    /// The host name.
    pub name: String,
    /// The engine's data directory.
    pub docker_root_dir: PathBuf,
    /// The host's membership in a Swarm.
    pub swarm: Membership,
}

/// An engine's membership in a Swarm.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Membership {
    /// The Swarm's id of this node. Empty outside a Swarm.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// Whether this node is a manager.
    #[serde(rename = "ControlAvailable")]
    pub is_manager: bool,
    node_addr: String,
    local_node_state: String,
    remote_managers: Option<Vec<Manager>>,
    cluster: Value,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Manager {
    #[serde(rename = "NodeID", default)]
    node_id: String,
    addr: String,
}

impl Membership {
    /// Returns the address that this node advertises to the Swarm.
    pub fn address(&self) -> Option<IpAddr> {
        self.node_addr.parse().ok()
    }

    /// Returns whether the engine is in no Swarm. A locked manager lacks its node id too.
    pub fn is_standalone(&self) -> bool {
        self.node_id.is_empty() && matches!(self.local_node_state.as_str(), "" | "inactive")
    }

    /// Returns the Swarm's id, which only a manager knows.
    pub fn swarm_id(&self) -> Option<&str> {
        self.cluster["ID"].as_str().filter(|id| !id.is_empty())
    }

    /// Returns whether the Swarm node with this id is one of this node's managers.
    pub fn has_manager(&self, node_id: &str) -> bool {
        self.remote_managers.iter().flatten().any(|one| one.node_id == node_id)
    }

    /// Lists the addresses of the managers other than this node.
    pub fn other_managers(&self) -> Vec<IpAddr> {
        let others =
            self.remote_managers.iter().flatten().filter(|one| one.node_id != self.node_id);
        others.filter_map(|one| Some(one.addr.parse::<SocketAddr>().ok()?.ip())).collect()
    }
}

/// A node of the Swarm.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SwarmNode {
    /// The Swarm's id of the node.
    pub id: String,
    /// The host name.
    pub name: String,
    /// The address from which the node connects to the managers.
    pub address: Option<IpAddr>,
    /// Whether the node sends heartbeats.
    pub is_ready: bool,
    /// Whether the Swarm has given up on the node, and replaces its tasks. A node whose state a new
    /// leader does not know yet is neither ready nor down.
    pub is_down: bool,
    /// Whether the node accepts new tasks: it is neither paused nor drained.
    pub is_active: bool,
    /// Whether the node is a manager.
    pub is_manager: bool,
    /// Whether the node is the leader.
    pub is_leader: bool,
    /// Whether the node last reported Weft's managed plugin as enabled.
    pub has_plugin: bool,
}

impl SwarmNode {
    /// Reads an item of the engine's list of nodes.
    pub fn read(node: &Value) -> Self {
        Self {
            id: text(&node["ID"]),
            name: text(&node["Description"]["Hostname"]),
            address: text(&node["Status"]["Addr"]).parse().ok(),
            is_ready: node["Status"]["State"] == "ready",
            is_down: node["Status"]["State"] == "down",
            is_active: node["Spec"]["Availability"] == "active",
            is_manager: node["Spec"]["Role"] == "manager",
            is_leader: node["ManagerStatus"]["Leader"] == true,
            has_plugin: items(&node["Description"]["Engine"]["Plugins"])
                .any(|plugin| plugin["Name"] == SWARM_PLUGIN),
        }
    }
}

/// A network of the Swarm.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SwarmNetwork {
    /// The Swarm's id of the network.
    pub id: String,
    /// The network's name.
    pub name: String,
    /// The driver's name. Empty until the leader has allocated the network.
    pub driver: String,
    /// The network's subnets.
    pub subnets: Vec<IpNetwork>,
}

impl Engine {
    /// Describes the engine's host.
    pub async fn host(&self) -> Result<EngineHost, EngineError> {
        self.read("/info").await
    }

    /// Lists the Swarm's nodes.
    pub async fn swarm_nodes(&self) -> Result<Vec<SwarmNode>, EngineError> {
        let nodes: Vec<Value> = self.read("/nodes").await?;
        Ok(nodes.iter().map(SwarmNode::read).collect())
    }

    /// Lists the Swarm's networks.
    pub async fn swarm_networks(&self) -> Result<Vec<SwarmNetwork>, EngineError> {
        let filter = segment(r#"{"scope":["swarm"]}"#);
        let networks: Vec<Value> = self.read(&format!("/networks?filters={filter}")).await?;
        Ok(networks.iter().map(network).collect())
    }

    /// Reads one of the Swarm's networks, even if the Swarm leader has not yet allocated the
    /// network.
    pub async fn swarm_network(&self, id: &str) -> Result<SwarmNetwork, EngineError> {
        Ok(network(&self.read(&format!("/networks/{}?scope=swarm", segment(id))).await?))
    }
}

fn network(network: &Value) -> SwarmNetwork {
    let subnets = items(&network["IPAM"]["Config"]).map(|config| text(&config["Subnet"]));
    SwarmNetwork {
        id: text(&network["Id"]),
        name: text(&network["Name"]),
        driver: text(&network["Driver"]),
        subnets: subnets.filter_map(|subnet| subnet.parse().ok()).collect(),
    }
}

/// Returns a string field of a Docker Engine response. A missing field gives an empty string,
/// because the engine omits empty strings.
pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Iterates over a list field of a Docker Engine response. A missing or `null` field counts as an
/// empty list.
pub fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
