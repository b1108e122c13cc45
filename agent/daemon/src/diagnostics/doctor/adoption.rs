//! Observes unfinished moves of networks, and the Docker networks for whose names policies wait.

use std::collections::BTreeMap;

use serde::Deserialize;
use tokio::time::timeout;
use weft_agent_client::docker_names::{ADOPTION, ADOPTION_UNDONE};
use weft_agent_client::engine::Engine;
use weft_agent_client::engine::swarm::SwarmNode;
use weft_agent_client::views::Finding;
use weft_agent_diagnostics::doctor::adoption::{self, Replacement};
use weft_agent_docker::engine::Part;
use weft_node::policies::waiting::{self, Unbound};

use super::{Doctor, ENGINE_TIMEOUT};
use crate::control::Answer;

const STACK_LABEL: &str = "com.docker.stack.namespace";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Config {
    spec: ConfigSpec,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ConfigSpec {
    labels: Option<BTreeMap<String, String>>,
}

/// Looks for the record of a move, which only a manager can read.
pub(super) async fn unfinished_move(engine: &Engine, nodes: &[SwarmNode]) -> Option<Finding> {
    match engine.find::<Config>(&format!("/configs/{ADOPTION}")).await {
        Ok(config) => Some(adoption::unfinished(config?.spec.labels?.get(ADOPTION)?, nodes)),
        Err(error) => Some(adoption::unknown(&error.to_string())),
    }
}

impl Doctor {
    /// Reports the waiting policies whose network's name has another driver in this host's engine.
    pub(super) async fn replaced_network_checks(&self) -> Answer<Vec<Finding>> {
        let Some(plugin) = self.docker.as_ref().filter(|plugin| !plugin.engine.is_stopped()) else {
            return Ok(Vec::new());
        };
        // Another check reports the policies that no longer wait.
        let policies = self.core.with_node(|node, _| {
            let mut all = waiting::unbound(node);
            all.retain(|it| !it.is_lost && node.db().definition_by_name(&it.network).is_none());
            all
        });
        let policies = policies.await?;
        if policies.is_empty() || !plugin.engine.socket().exists() {
            return Ok(Vec::new());
        }
        // The check `docker names` reports an engine whose API cannot be read.
        let fresh = timeout(ENGINE_TIMEOUT, plugin.engine.refresh(&[Part::Networks])).await;
        let engine = fresh.unwrap_or_else(|_| self.engine.snapshot());
        let check = |policy: &Unbound| {
            let network = engine.networks.get()?.iter().find(|it| it.name() == policy.network)?;
            let replacement = Replacement {
                name: network.name(),
                driver: network.other_driver()?,
                stack: network.label(STACK_LABEL),
                is_undone: network.label(ADOPTION_UNDONE).is_some(),
            };
            Some(adoption::replaced(&policy.name, replacement))
        };
        Ok(policies.iter().filter_map(check).collect())
    }
}
