//! Finds the services that must exist before a new container's names are published (ADR 80).

use std::time::Instant;

use weft_api::Definition;
use weft_collections::SharedSort;
use weft_node::Node;
use weft_node::access::declarations::{Declaration, are_current};
use weft_node::endpoints::Endpoint;

use super::placement::place;
use super::syntax::{self, Kind};
use crate::engine::Containers;

/// Lists the missing services that the labels of containers without DNS names declare.
pub fn new_services(
    node: &Node,
    containers: &Containers,
    now: Instant,
) -> Vec<(Definition, Declaration)> {
    let mut missing = Vec::new();
    let labelled = containers.running().filter(|(it, _)| !it.labels.is_empty() && !it.is_one_off);
    for (container, networks) in labelled.filter(|(it, _)| it.swarm_service.is_none()) {
        let (mut named, mut is_new) = (Vec::new(), false);
        for network in networks {
            let Some(endpoint) = node.endpoints().of_engine(&network.endpoint) else { continue };
            is_new |= endpoint.hostnames.is_empty();
            let endpoint = Endpoint { hostnames: network.names.clone(), ..endpoint.clone() };
            named.extend(node.db().definition(endpoint.network).map(|it| (endpoint, it)));
        }
        if !is_new {
            continue;
        }
        named.shared_sort_by(|one, other| one.1.name.cmp(&other.1.name));
        let places: Vec<_> = named.iter().map(|(endpoint, network)| (endpoint, *network)).collect();
        let (request, mut problems) = syntax::parse(&container.labels, Kind::Container);
        let mut declared = place(container, &request, &places, &mut problems);
        for (endpoint, network) in places {
            let known = node.catalog().network(network.id);
            // A fixed address is taken from a service that seems to have no containers.
            let declaration = declared.remove(&endpoint.id).filter(|it| {
                known.services().iter().all(|service| service.name.name != it.service)
                    && (it.addresses.is_empty() || are_current(node, network.id, now))
            });
            missing.extend(declaration.map(|it| (network.clone(), it)));
        }
    }
    missing
}
