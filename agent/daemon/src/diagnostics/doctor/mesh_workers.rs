//! Observes the Swarm networks that do not work on this mesh node.

use std::time::Instant;

use weft_agent_client::views::Finding;
use weft_agent_diagnostics::doctor::mesh_workers;
use weft_collections::SortedSet;

use super::{Doctor, ENGINE_TIMEOUT};
use crate::control::Answer;
use crate::core::mesh::recently_refused;
use crate::docker::swarm_gossip::is_behind_nat;

impl Doctor {
    pub(super) async fn mesh_worker_checks(&self) -> Answer<Vec<Finding>> {
        let refused = recently_refused(&self.core.snapshot().await?, Instant::now());
        let mut checks = Vec::from_iter(refused.iter().map(|it| mesh_workers::refused_tasks(it)));
        let Some(plugin) = &self.docker else { return Ok(checks) };
        if !is_behind_nat(&self.core).await? {
            return Ok(checks);
        }
        // The check `docker names` reports an engine whose API cannot be read.
        let networks = plugin.engine.current_networks(ENGINE_TIMEOUT).await;
        let containers = self.engine.containers();
        for network in networks.iter().filter(|it| it.other_driver() == Some("overlay")) {
            let attached = containers.all().filter(|it| it.network_name == network.name());
            let names = attached.filter_map(|it| it.service.as_ref().or(it.names.first()));
            let names = SortedSet::from_iter(names.map(|name| format!("`{name}`")));
            let names = Vec::from_iter(names);
            if !names.is_empty() {
                checks.push(mesh_workers::in_overlay(network.name(), network.is_ingress(), &names));
            }
        }
        Ok(checks)
    }
}
