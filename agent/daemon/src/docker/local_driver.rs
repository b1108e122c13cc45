//! Keeps the driver `weft` usable beside the managed plugin `weft:latest`.
//!
//! An engine normally loads a plugin from its socket when the plugin's name is first used. But if
//! the managed plugin is installed, the engine expands `weft` to `weft:latest`, and so never loads
//! the socket of `weft`. The agent therefore lists the engine's volumes, which makes the engine
//! load every plugin socket. The engine serves that request only after it has tried to restart its
//! containers (ADR 37).

use std::sync::atomic::Ordering;

use serde_json::Value;
use weft_agent_client::client::segment;
use weft_agent_client::docker_names::SWARM_PLUGIN;
use weft_agent_client::engine::swarm::text;
use weft_agent_client::engine::{Engine, EngineError};
use weft_api::control::ControlError;
use weft_api::driver::Scope;

use super::Plugin;
use crate::control::Answer;

/// A label that only a Swarm's tasks have.
const TASK_LABEL: &str = "com.docker.swarm.task.id";

impl Plugin {
    /// Makes the Docker Engine load the host-local driver `weft`, and starts the containers that
    /// failed to start because the driver was unavailable.
    pub(super) async fn activate_local_driver(&self, engine: &Engine) {
        if self.scope == Scope::Local
            && SWARM_PLUGIN.strip_suffix(":latest") == Some(&self.name)
            && let Err(error) = self.activate(engine).await
        {
            tracing::debug!(%error, "cannot make the engine load the local driver");
        }
    }

    /// Records that the engine has the managed plugin `weft:latest`, if this call came through that
    /// plugin.
    pub(super) fn note_call(&self) {
        if self.scope != Scope::Local {
            self.state.has_relay.store(true, Ordering::Relaxed);
        }
    }

    /// Refuses a Swarm leader's request to the host-local driver `weft` if the Swarm plugin
    /// `weft:latest` is also installed. The leader can call any driver that its engine has loaded,
    /// but the other nodes would not accept addresses from the host-local driver.
    pub(super) fn check_serves_swarm(&self) -> Answer<()> {
        if self.scope == Scope::Local && self.state.has_relay.load(Ordering::Relaxed) {
            let error = format!("IPAM driver `{}` serves only local networks", self.name);
            let hint = format!("omit --ipam-driver, or use `--ipam-driver {SWARM_PLUGIN}`");
            return Err(ControlError::invalid(error).with_hint(hint));
        }
        Ok(())
    }

    async fn activate(&self, engine: &Engine) -> Result<(), EngineError> {
        if engine.find::<Value>(&format!("/plugins/{SWARM_PLUGIN}/json")).await?.is_none() {
            return Ok(());
        }
        self.state.has_relay.store(true, Ordering::Relaxed);
        engine.get("/volumes").await?;
        let filter = segment(r#"{"status":["exited"]}"#);
        let exited: Vec<Value> = engine.read(&format!("/containers/json?filters={filter}")).await?;
        // Skip Swarm tasks, because the Swarm replaces its failed tasks itself.
        for container in exited.iter().filter(|one| one["Labels"][TASK_LABEL].is_null()) {
            let path = format!("/containers/{}", segment(&text(&container["Id"])));
            let Some(container) = engine.find(&format!("{path}/json")).await? else { continue };
            if missed_restart(&container, &self.name) {
                let name = text(&container["Name"]);
                match engine.post(&format!("{path}/start")).await {
                    Ok(()) => tracing::info!(
                        name,
                        "started a container that Docker could not start before Weft's driver was \
                         available"
                    ),
                    Err(error) => tracing::warn!(name, %error, "cannot start the container"),
                }
            }
        }
        Ok(())
    }
}

/// Returns whether the engine tried to restart a container, and failed to load the driver.
fn missed_restart(container: &Value, driver: &str) -> bool {
    let policy = text(&container["HostConfig"]["RestartPolicy"]["Name"]);
    let error = text(&container["State"]["Error"]);
    !["", "no"].contains(&policy.as_str()) && error.contains(driver) && error.contains("driver")
}
