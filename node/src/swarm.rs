//! Networks that belong to a Docker Swarm.
//!
//! If the Swarm uses its own IPAM driver, its leader allocates without Weft's knowledge. Weft then
//! allocates nothing in that network, because two independent allocators could assign the same
//! address (ADR 39).

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use weft_api::control::AgentError;
use weft_api::{Definition, EndpointId, Stamp};
use weft_networkdb::SWARM_NETWORK_OPTION;
use weft_planner::{PEER_TABLE, PeerRecord};

use crate::endpoints::{Endpoint, Refusal};
use crate::node::Node;

/// The network option that marks a network whose addresses the Swarm allocates.
pub const SWARM_IPAM_OPTION: &str = "weft.swarm.ipam";

/// The endpoint option that stores the result of [`replaced_stamp`].
const REPLACES_OPTION: &str = "weft.endpoint.replaces";

/// Returns the stamp of the failed node's endpoint whose address the Swarm gave to `endpoint`.
pub fn replaced_stamp(endpoint: &Endpoint) -> Option<Stamp> {
    serde_json::from_str(endpoint.options.get(REPLACES_OPTION)?).ok()
}

/// Returns the Swarm's id of a network that was created for a Swarm.
pub fn swarm_network_id(definition: &Definition) -> Option<&str> {
    definition.options.get(SWARM_NETWORK_OPTION).map(String::as_str)
}

/// Returns whether the Swarm allocates a network's addresses without Weft's IPAM driver.
pub fn has_swarm_ipam(definition: &Definition) -> bool {
    definition.options.contains_key(SWARM_IPAM_OPTION)
}

/// Checks that Weft may allocate addresses in a network.
///
/// # Errors
/// The Swarm allocates them.
pub fn check_allocator(definition: &Definition) -> Result<(), AgentError> {
    if has_swarm_ipam(definition) { Err(allocator_error(definition)) } else { Ok(()) }
}

fn allocator_error(definition: &Definition) -> AgentError {
    AgentError::forbidden(format!(
        "the Swarm allocates the addresses of network `{}`, so only the Swarm's containers can \
         use the network",
        definition.name
    ))
    .with_hint(
        "to share a Swarm network with other containers, create it with `--ipam-driver \
         weft:latest`",
    )
}

impl Node {
    /// Stamps a new endpoint. If the Swarm gave it the address of an endpoint on a failed node, the
    /// new endpoint replaces that one, which would otherwise keep getting the traffic (ADR 6).
    pub(crate) fn stamp_endpoint(&mut self, id: EndpointId) {
        let Some(life) = self.endpoints.life_mut(id) else { return };
        let endpoint = &mut life.endpoint;
        let engine = endpoint.engine.as_ref().filter(|engine| !engine.borrowed.is_empty());
        let replaced = engine.and_then(|engine| {
            let entries = self.db.walk_counting(endpoint.network, PEER_TABLE).into_iter();
            let records = entries.filter_map(|entry| PeerRecord::decode(&entry.value).ok());
            let holders = records.filter(|record| {
                record.v4.iter().chain(&record.v6).any(|one| engine.borrowed.contains(&one.ip()))
            });
            holders.map(|record| record.stamp).max()
        });
        let earliest = replaced.map_or(0, |old| old.lamport.saturating_add(1));
        endpoint.stamp = Stamp { lamport: self.db.lamport().max(earliest), node: self.id };
        endpoint.options.remove(REPLACES_OPTION);
        if let Some(text) = replaced.and_then(|old| serde_json::to_string(&old).ok()) {
            endpoint.options.insert(REPLACES_OPTION.to_owned(), text);
        }
    }

    /// Validates an address that the Swarm allocated for an endpoint in a Swarm network, and checks
    /// that no local endpoint uses it. A later step checks the endpoints on other nodes
    /// (`steps/conflict.rs`).
    pub(crate) fn swarm_address(
        &self,
        id: EndpointId,
        definition: &Definition,
        pool: IpNetwork,
        address: Option<IpAddr>,
    ) -> Result<IpNetwork, Refusal> {
        let engine = self.endpoints.life(id).and_then(|life| life.endpoint.engine.as_ref());
        let is_swarms = engine
            .is_some_and(|engine| swarm_network_id(definition) == Some(&engine.engine_network));
        let Some(address) = address.filter(|_| is_swarms) else {
            return Err(Refusal::Driver(allocator_error(definition)));
        };
        let network = definition.id;
        if self.endpoints.has_address(network, address) {
            return Err(Refusal::Borrowed { network, address, holder: "this node".to_owned() });
        }
        IpNetwork::new(address, pool.prefix()).map_err(|_| Refusal::NoSubnet(network, pool))
    }
}
