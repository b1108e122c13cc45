//! Finds the services that must exist before a new container's names are published (ADR 80).

use std::time::Instant;

use weft_api::Definition;
use weft_collections::SharedSort;
use weft_node::Node;
use weft_node::access::declarations::{Declaration, are_current};
use weft_node::endpoints::Endpoint;
use weft_node::services::scoped::Scope;

use super::placement::place;
use super::syntax::{self, Kind};
use crate::engine::Containers;

/// Lists the missing services that the labels of containers without DNS names declare.
pub fn new_services(
    node: &Node,
    containers: &Containers,
    now: Instant,
) -> Vec<(Definition, Scope, Declaration)> {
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
            let Some(declaration) = declared.remove(&endpoint.id) else { continue };
            let (known, name) = (node.catalog().network(network.id), &declaration.service);
            let scope = node.catalog().scope_of(network.id, name, container.project.as_ref());
            let exists =
                [&scope, &Scope::Unassigned].iter().any(|it| known.service(name, it).is_some());
            // A fixed address is taken from a service that seems to have no containers.
            if !exists && (declaration.addresses.is_empty() || are_current(node, network.id, now)) {
                missing.push((network.clone(), scope, declaration));
            }
        }
    }
    missing
}
