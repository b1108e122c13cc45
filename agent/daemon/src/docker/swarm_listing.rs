//! The networks in a Swarm's store, as a manager's engine lists them.

use serde::Deserialize;
use serde_json::Value;
use weft_agent_client::client::segment;
use weft_agent_client::docker_networks::SWARM_OPTION;
use weft_agent_client::engine::swarm::text;
use weft_agent_client::engine::{Engine, EngineError};
use weft_api::{Definition, NetworkId};
use weft_collections::SortedMap;
use weft_node::swarm::swarm_network_id;

use super::settings::CLUSTER_NETWORK;

/// A Swarm's networks.
#[derive(Debug)]
pub(super) struct SwarmListing {
    swarm: String,
    /// The cluster network, if any, for each of the Swarm's network ids.
    networks: SortedMap<String, Option<NetworkId>>,
}

impl SwarmListing {
    /// Fails on a worker, and while the Swarm has no leader.
    pub(super) async fn read(engine: &Engine) -> Result<Self, EngineError> {
        let path = format!("/networks?filters={}", segment(r#"{"scope":["swarm"]}"#));
        let mut listing = Self { swarm: swarm_id(engine).await?, networks: SortedMap::new() };
        // If the engine cannot reach the leader, it omits the Swarm's networks without an error.
        // So merge two lists, each read between two requests that do report that error.
        for _ in 0..2 {
            let listed: Vec<Value> = engine.read(&path).await?;
            for network in listed.iter().filter(|network| !is_local_copy(network, &listed)) {
                let cluster_network = text(&network["Options"][CLUSTER_NETWORK]).parse().ok();
                listing.networks.insert(text(&network["Id"]), cluster_network);
            }
            if swarm_id(engine).await? != listing.swarm {
                return Err(engine.bad_response("the engine has joined another Swarm"));
            }
        }
        Ok(listing)
    }

    /// Returns whether a network was created for this Swarm.
    pub(super) fn owns(&self, definition: &Definition) -> bool {
        definition.options.get(SWARM_OPTION) == Some(&self.swarm)
    }

    /// Returns whether a network was created for a Swarm network that is not listed.
    pub(super) fn lacks(&self, definition: &Definition) -> bool {
        swarm_network_id(definition).is_some_and(|id| !self.networks.contains_key(id))
    }

    /// Returns whether the Swarm uses another of `all` networks instead of `definition`. A leader
    /// that fails during an allocation leaves such a duplicate.
    pub(super) fn has_replaced(&self, definition: &Definition, all: &[Definition]) -> bool {
        let used = swarm_network_id(definition).and_then(|id| *self.networks.get(id)?);
        all.iter().any(|other| other.id != definition.id && Some(other.id) == used)
    }
}

/// Returns whether an item of the list is only the engine's copy of a removed network.
///
/// Before Engine 29, only such copies list containers. A Swarm's names are unique, so a network
/// with the name of an unallocated one is a copy too.
fn is_local_copy(network: &Value, listed: &[Value]) -> bool {
    let is_successor = |other: &Value| {
        other["Driver"] == "" && other["Name"] == network["Name"] && other["Id"] != network["Id"]
    };
    !network["Containers"].is_null() || listed.iter().any(is_successor)
}

/// Reads the id of a manager's Swarm.
pub(super) async fn swarm_id(engine: &Engine) -> Result<String, EngineError> {
    #[derive(Deserialize)]
    struct Swarm {
        #[serde(rename = "ID")]
        id: String,
    }
    Ok(engine.read::<Swarm>("/swarm").await?.id)
}
