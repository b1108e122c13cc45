//! Decides how to keep the networks of `weft network create --docker` in an engine (ADR 61).

mod plan;
mod views;

use weft_agent_client::docker_networks::{DOCKER_OPTION, is_provisioned};
use weft_api::Definition;
use weft_node::{State, access};

pub use plan::{Step, stale_holds, steps};
pub use views::{ClusterView, Drivers, EngineNetwork, EngineView, SwarmRole};

/// The value of the network option `MADE_BY_OPTION` in networks that were created for an engine.
pub const DOCKER: &str = "docker";

/// Returns whether a network was created for an engine.
pub fn is_created_by_docker(definition: &Definition) -> bool {
    definition.options.get(weft_networkdb::MADE_BY_OPTION).is_some_and(|by| by == DOCKER)
}

/// Returns whether a network was created with `--docker`, or has gained the flag since.
pub fn has_docker_flag(state: &State, network: &Definition) -> bool {
    is_provisioned(&network.options) || access::has_added_docker(state, network.id)
}

/// Copies a definition, with the option of `--docker` if the network has gained the flag.
pub fn with_docker_flag(state: &State, network: &Definition) -> Definition {
    let mut network = network.clone();
    if has_docker_flag(state, &network) {
        network.options.insert(DOCKER_OPTION.to_owned(), "true".to_owned());
    }
    network
}
