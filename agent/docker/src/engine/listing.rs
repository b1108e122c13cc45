//! The networks in a Swarm's store, as a manager's engine lists them.

use weft_agent_client::docker_networks::SWARM_OPTION;
use weft_api::{Definition, NetworkId};
use weft_collections::SortedMap;
use weft_node::swarm::swarm_network_id;

use super::Network;

/// A Swarm's networks.
#[derive(Debug, Clone)]
pub struct SwarmListing {
    swarm: String,
    /// The cluster network, if any, for each of the Swarm's network ids.
    networks: SortedMap<String, Option<NetworkId>>,
}

impl SwarmListing {
    /// Merges lists of the networks of the Swarm with this id.
    pub fn new(swarm: String, lists: &[Vec<Network>]) -> Self {
        let networks = lists.iter().flat_map(|listed| {
            let stored = listed.iter().filter(|network| !is_local_copy(network, listed));
            stored.map(|network| (network.id.clone(), network.target()))
        });
        Self { swarm, networks: networks.collect() }
    }

    /// Returns whether a network was created for this Swarm.
    pub fn owns(&self, definition: &Definition) -> bool {
        definition.options.get(SWARM_OPTION) == Some(&self.swarm)
    }

    /// Returns whether a network was created for a Swarm network that is not listed.
    pub fn lacks(&self, definition: &Definition) -> bool {
        swarm_network_id(definition).is_some_and(|id| !self.networks.contains_key(id))
    }

    /// Returns whether the Swarm uses another of `all` networks instead of `definition`. A leader
    /// that fails during an allocation leaves such a duplicate.
    pub fn has_replaced(&self, definition: &Definition, all: &[Definition]) -> bool {
        let used = swarm_network_id(definition).and_then(|id| *self.networks.get(id)?);
        all.iter().any(|other| other.id != definition.id && Some(other.id) == used)
    }
}

/// Returns whether an item of the list is only the engine's copy of a removed network.
///
/// Before Engine 29, only such copies list containers. A Swarm's names are unique, so a network
/// with the name of an unallocated one is a copy too.
fn is_local_copy(network: &Network, listed: &[Network]) -> bool {
    let is_successor = |other: &Network| {
        other.driver.is_empty() && other.name == network.name && other.id != network.id
    };
    network.containers.is_some() || listed.iter().any(is_successor)
}
