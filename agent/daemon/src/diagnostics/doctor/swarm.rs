//! Observes the engine's Swarm for `weft doctor`.

use std::path::Path;

use tokio::time::timeout;
use weft_agent_client::engine::swarm::{SwarmNetwork, SwarmNode};
use weft_agent_client::engine::{Engine, EngineError};
use weft_agent_diagnostics::doctor::swarm;
use weft_api::control::{Check, ServiceQuery};

use super::Doctor;
use super::engine::ENGINE_TIMEOUT;
use crate::control::Answer;
use crate::docker::has_unallocated;

impl Doctor {
    pub(super) async fn swarm_checks(&self) -> Answer<Vec<Check>> {
        let services = self.services.list_services(ServiceQuery { network: None }).await?;
        let mut checks = swarm::virtual_ips(&services);
        let (Some(plugin), Some(docker)) = (&self.docker, &self.settings.docker) else {
            return Ok(checks);
        };
        if plugin.engine_is_stopped() {
            return Ok(checks);
        }
        // Ignore errors here. Another check, `docker names`, reports an engine whose API cannot be
        // read.
        let objects = timeout(ENGINE_TIMEOUT, objects(&docker.engine)).await;
        let objects = objects.ok().and_then(Result::ok).flatten();
        let networks = objects.as_ref().map(|(_, networks)| networks.as_slice());
        let mut refusals = plugin.refusals();
        if objects.is_some() && !refusals.is_empty() {
            let read = async { has_unallocated(&Engine::connect(&docker.engine).await?).await };
            if matches!(timeout(ENGINE_TIMEOUT, read).await, Ok(Ok(false))) {
                refusals.clear();
            }
        }
        checks.extend(swarm::allocations(&refusals, networks));
        if let Some((nodes, networks)) = &objects {
            checks.extend(swarm::plugins(nodes, networks));
            checks.extend(swarm::subnets(networks));
        }
        Ok(checks)
    }
}

/// Reads the Swarm's nodes and networks. Returns `None` unless the engine is a Swarm manager.
async fn objects(
    socket: &Path,
) -> Result<Option<(Vec<SwarmNode>, Vec<SwarmNetwork>)>, EngineError> {
    let engine = Engine::connect(socket).await?;
    if !engine.host().await?.swarm.is_manager {
        return Ok(None);
    }
    Ok(Some((engine.swarm_nodes().await?, engine.swarm_networks().await?)))
}
