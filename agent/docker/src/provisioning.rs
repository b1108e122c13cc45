//! Decides how to keep the networks of `weft network create --docker` in an engine (ADR 61).

mod plan;
mod views;

pub use plan::{Step, stale_holds, steps};
pub use views::{ClusterView, Drivers, EngineNetwork, EngineView, SwarmRole};

/// The value of the network option `MADE_BY_OPTION` in networks that were created for an engine.
pub const DOCKER: &str = "docker";

/// Returns whether a network was created for an engine.
pub fn is_created_by_docker(definition: &weft_api::Definition) -> bool {
    definition.options.get(weft_networkdb::MADE_BY_OPTION).is_some_and(|by| by == DOCKER)
}
