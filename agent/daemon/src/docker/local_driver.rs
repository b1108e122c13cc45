//! Keeps the driver `weft` usable beside the managed plugin `weft:latest`.
//!
//! An engine normally loads a plugin from its socket when the plugin's name is first used. But if
//! the managed plugin is installed, the engine expands `weft` to `weft:latest`, and so never loads
//! the socket of `weft`. The agent therefore lists the engine's volumes, which makes the engine
//! load every plugin socket. The engine serves that request only after it has tried to restart its
//! containers (ADR 37).

use std::sync::atomic::Ordering;

use serde_json::Value;
use weft_agent_client::docker_names::SWARM_PLUGIN;
use weft_agent_client::engine::{Engine, EngineError};
use weft_api::control::ControlError;
use weft_api::driver::Scope;

use super::Plugin;
use crate::control::Answer;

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
        self.start_missed_containers(engine).await;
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
        Ok(())
    }
}
