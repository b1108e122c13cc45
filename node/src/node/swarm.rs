//! The addresses that a Swarm allocates.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use weft_api::{Definition, EndpointId, Stamp};
use weft_planner::{PEER_TABLE, PeerRecord};

use super::Node;
use crate::endpoints::Refusal;
use crate::swarm::{REPLACES_OPTION, allocator_error, swarm_network_id};

impl Node {
    /// Stamps a new endpoint. If the Swarm gave it the address of an endpoint on a failed node, the
    /// new endpoint replaces that one, which would otherwise keep getting the traffic (ADR 6).
    pub(crate) fn stamp_endpoint(&mut self, id: EndpointId) {
        let Some(life) = self.state.endpoints.life_mut(id) else { return };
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
        let engine = self.state.endpoints.life(id).and_then(|life| life.endpoint.engine.as_ref());
        let is_swarms = engine
            .is_some_and(|engine| swarm_network_id(definition) == Some(&engine.engine_network));
        let Some(address) = address.filter(|_| is_swarms) else {
            return Err(Refusal::Driver(allocator_error(definition)));
        };
        let network = definition.id;
        if self.state.endpoints.has_address(network, address) {
            return Err(Refusal::Borrowed { network, address, holder: "this node".to_owned() });
        }
        IpNetwork::new(address, pool.prefix()).map_err(|_| Refusal::NoSubnet(network, pool))
    }
}
