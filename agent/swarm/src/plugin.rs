//! Inspects and changes an engine's managed plugins.

use serde_json::Value;
use weft_agent_client::client::segment;
use weft_agent_client::engine::swarm::{items, text};
use weft_agent_client::engine::{Engine, EngineError};

/// An installed managed plugin.
#[derive(Debug, Clone)]
pub(crate) struct Plugin {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) is_enabled: bool,
    /// The path of its executable.
    pub(crate) program: String,
    /// The plugin's propagated mount: the directory in which the plugin keeps its state, if any.
    pub(crate) propagated_mount: String,
    /// Its environment, as `NAME=VALUE`.
    pub(crate) environment: Vec<String>,
}

impl Plugin {
    pub(crate) async fn all(engine: &Engine) -> Result<Vec<Self>, EngineError> {
        let listed: Value = engine.read("/plugins").await?;
        let plugins = items(&listed).map(|plugin| Self {
            id: text(&plugin["Id"]),
            name: text(&plugin["Name"]),
            is_enabled: plugin["Enabled"] == true,
            program: text(&plugin["Config"]["Entrypoint"][0]),
            propagated_mount: text(&plugin["Config"]["PropagatedMount"]),
            environment: items(&plugin["Settings"]["Env"]).map(text).collect(),
        });
        Ok(plugins.collect())
    }

    pub(crate) async fn find(engine: &Engine, name: &str) -> Result<Option<Self>, EngineError> {
        Ok(Self::all(engine).await?.into_iter().find(|plugin| plugin.name == name))
    }

    /// Creates a disabled plugin.
    pub(crate) async fn create(
        engine: &Engine,
        name: &str,
        archive: Vec<u8>,
    ) -> Result<Self, EngineError> {
        engine.upload(&format!("/plugins/create?name={}", segment(name)), archive).await?;
        let created = Self::find(engine, name).await?;
        created.ok_or_else(|| engine.bad_response(format!("plugin `{name}` was not created")))
    }

    /// Enables the plugin without a timeout for its calls, as the engine does after a restart.
    pub(crate) async fn enable(&self, engine: &Engine) -> Result<(), EngineError> {
        engine.post(&format!("/plugins/{}/enable?timeout=0", self.id)).await
    }

    /// Disables the plugin, even if networks use it.
    pub(crate) async fn disable(&self, engine: &Engine) -> Result<(), EngineError> {
        engine.post(&format!("/plugins/{}/disable?force=1", self.id)).await
    }

    /// Removes the plugin and its state, even if it is enabled and networks use it.
    pub(crate) async fn remove(&self, engine: &Engine) -> Result<(), EngineError> {
        engine.delete(&format!("/plugins/{}?force=1", self.id)).await
    }
}
