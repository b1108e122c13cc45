//! Observes the engine's Swarm for `weft doctor`.

use tokio::time::timeout;
use weft_agent_client::engine::EngineError;
use weft_agent_diagnostics::doctor::swarm;
use weft_agent_docker::engine::Part;
use weft_agent_docker::swarm::tasks_without_network;
use weft_api::control::{Check, ServiceQuery};

use super::Doctor;
use super::engine::ENGINE_TIMEOUT;
use crate::control::Answer;
use crate::engine::has_unallocated;

impl Doctor {
    pub(super) async fn swarm_checks(&self) -> Answer<Vec<Check>> {
        let services = self.services.list_services(ServiceQuery { network: None }).await?;
        let mut checks = swarm::virtual_ips(&services);
        let Some(plugin) = self.docker.as_ref().filter(|plugin| !plugin.engine.is_stopped()) else {
            return Ok(checks);
        };
        let (before, mut refusals) = (self.engine.snapshot(), plugin.refusals());
        let read = async {
            let engine = plugin.engine.client().await?;
            if !engine.host().await?.swarm.is_manager {
                return Ok(None);
            }
            let objects = (engine.swarm_nodes().await?, engine.swarm_networks().await?);
            if !refusals.is_empty() && matches!(has_unallocated(&engine).await, Ok(false)) {
                refusals.clear();
            }
            Ok::<_, EngineError>(Some(objects))
        };
        // Another check, `docker names`, reports an engine whose API cannot be read.
        let objects = timeout(ENGINE_TIMEOUT, read).await.ok().and_then(Result::ok).flatten();
        let networks = objects.as_ref().map(|(_, networks)| networks.as_slice());
        checks.extend(swarm::allocations(&refusals, networks));
        if let Some((nodes, networks)) = &objects {
            checks.extend(swarm::plugins(nodes, networks));
            checks.extend(swarm::subnets(networks));
        }
        if before.is_manager() && before.services.get().is_none() {
            let fresh = timeout(ENGINE_TIMEOUT, plugin.engine.refresh(&[Part::Services])).await;
            let failure = fresh.unwrap_or_else(|_| before.clone()).services.require().err();
            checks.extend(failure.map(|failure| swarm::unreadable_services(&failure.reason)));
        }
        // A task that exits leaves its networks first, so it must appear in two snapshots.
        let after = self.engine.snapshot();
        let tasks = self.core.with_node(move |node, _| {
            let (earlier, mut tasks) =
                (tasks_without_network(node, &before), tasks_without_network(node, &after));
            tasks.retain(|task| earlier.contains(task));
            tasks
        });
        checks.extend(tasks.await?.iter().map(swarm::task_without_network));
        Ok(checks)
    }
}
