//! Observes unfinished moves of networks, and the Docker networks that have replaced Weft's.

use std::collections::BTreeMap;

use serde::Deserialize;
use weft_agent_client::docker_names::{ADOPTION, ADOPTION_UNDONE};
use weft_agent_client::engine::Engine;
use weft_agent_client::engine::swarm::SwarmNode;
use weft_agent_client::views::Finding;
use weft_agent_diagnostics::doctor::adoption::{self, Replacement};
use weft_agent_docker::engine::Network;
use weft_node::encryption;
use weft_node::policies::waiting;

use super::{Doctor, ENGINE_TIMEOUT};
use crate::control::Answer;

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
    /// Reports the policies and the encryption of names that have another driver in this host's
    /// engine.
    pub(super) async fn replaced_network_checks(&self) -> Answer<Vec<Finding>> {
        let Some(plugin) = &self.docker else { return Ok(Vec::new()) };
        let waiting = self.core.read(|state| {
            let is_missing = |name: &str| state.definition_by_name(name).is_none();
            // Another check reports the policies that no longer wait.
            let mut policies = waiting::unbound(state);
            policies.retain(|it| !it.is_lost && is_missing(&it.network));
            let encrypted = encryption::required_names(state).filter(|name| is_missing(name));
            (policies, Vec::from_iter(encrypted.map(str::to_owned)))
        });
        let (policies, encrypted) = waiting.await?;
        if policies.is_empty() && encrypted.is_empty() {
            return Ok(Vec::new());
        }
        // The check `docker names` reports an engine whose API cannot be read.
        let networks = plugin.engine.current_networks(ENGINE_TIMEOUT).await;
        let named = |name: &str| networks.iter().find(|it| it.name() == name);
        let policies = policies.iter().filter_map(|policy| {
            Some(adoption::replaced(&policy.name, replacement(named(&policy.network)?)?))
        });
        let encrypted = encrypted.iter().filter_map(|name| {
            let overlay = named(name).filter(|it| it.is_unencrypted_overlay())?;
            adoption::unencrypted(replacement(overlay)?)
        });
        Ok(policies.chain(encrypted).collect())
    }
}

fn replacement(network: &Network) -> Option<Replacement<'_>> {
    Some(Replacement {
        name: network.name(),
        driver: network.other_driver()?,
        stack: network.stack(),
        is_undone: network.label(ADOPTION_UNDONE).is_some(),
    })
}
