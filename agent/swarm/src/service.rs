//! Reads and updates the Swarm service that installs Weft.

use serde_json::Value;
use weft_agent_client::engine::swarm::{SwarmNode, items, text};
use weft_agent_client::engine::{Engine, EngineError};
use weft_agent_client::failure::Failure;

pub(crate) const NAME: &str = "weft";
/// The label that marks the installer's Swarm service and its secrets as Weft's.
pub(crate) const LABEL: &str = "weft.installer";

/// The installer's Swarm service, as it was when it was read from the engine.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) id: String,
    pub(crate) spec: Value,
    /// Whether Swarm has paused the service's last update because a task failed.
    pub(crate) is_paused: bool,
    /// The service's version number. The engine refuses an update that names an outdated version.
    version: u64,
}

impl Service {
    /// Reads the installer's Swarm service, if it exists. Fails if a service named `weft` exists
    /// but does not belong to Weft.
    pub(crate) async fn find(engine: &Engine) -> Result<Option<Self>, Failure> {
        let services: Value = engine.read("/services").await?;
        let Some(found) = items(&services).find(|one| one["Spec"]["Name"] == NAME) else {
            return Ok(None);
        };
        if found["Spec"]["Labels"][LABEL].is_null() {
            return Err(Failure::failed(format!("the service `{NAME}` does not belong to Weft"))
                .with_hint(
                    "recreate that service under another name, because Weft needs this name",
                ));
        }
        Ok(Some(Self {
            id: text(&found["ID"]),
            spec: found["Spec"].clone(),
            is_paused: found["UpdateStatus"]["State"] == "paused",
            version: found["Version"]["Index"].as_u64().unwrap_or_default(),
        }))
    }

    pub(crate) fn container(&mut self) -> &mut Value {
        &mut self.spec["TaskTemplate"]["ContainerSpec"]
    }

    pub(crate) fn fingerprint(&self) -> Vec<Value> {
        fingerprint(&self.spec["TaskTemplate"])
    }

    /// Stores the changed `spec`.
    pub(crate) async fn update(&self, engine: &Engine) -> Result<(), EngineError> {
        let path = format!("/services/{}/update?version={}", self.id, self.version);
        engine.send(&path, &self.spec).await.map(drop)
    }
}

/// Returns the parts of a task's specification that determine whether and what it installs.
pub(crate) fn fingerprint(task: &Value) -> Vec<Value> {
    let container = &task["ContainerSpec"];
    let lists = ["Args", "Env", "Secrets"].into_iter().flat_map(|key| items(&container[key]));
    let mounts = items(&container["Mounts"]).map(|mount| &mount["BindOptions"]["Propagation"]);
    lists.chain(mounts).chain([&container["Image"]]).cloned().collect()
}

/// Returns the manager whose installer task creates the cluster and publishes the join token. This
/// is the Swarm leader if it can run tasks, and otherwise the available manager with the lowest id.
pub(crate) fn coordinator(nodes: &[SwarmNode]) -> Option<&SwarmNode> {
    let able = nodes.iter().filter(|node| node.is_manager && node.is_ready && node.is_active);
    able.min_by_key(|node| (!node.is_leader, &node.id))
}
