//! Finds the services that must exist before a new container's names are published (ADR 80).

use std::time::Instant;

use weft_api::{Definition, NetworkId};
use weft_collections::SharedSort;
use weft_names::Project;
use weft_node::State;
use weft_node::access::declarations::{Declaration, are_current};
use weft_node::endpoints::Endpoint;
use weft_node::records::Writes;
use weft_node::services::scoped::Scope;
use weft_node::services::single::{self, Labelled, Start};

use super::placement::place;
use super::syntax::{self, Kind};
use crate::engine::Containers;

/// The declaration of a container whose names are not published yet, in one network.
pub(super) struct NewDeclaration {
    network: Definition,
    project: Option<Project>,
    names: Vec<String>,
    /// All Weft networks of the container.
    networks: Vec<NetworkId>,
    declaration: Declaration,
}

/// Lists the missing services that the labels of containers without DNS names declare.
pub fn new_services(
    state: &State,
    containers: &Containers,
    now: Instant,
) -> Vec<(Definition, Scope, Declaration)> {
    let mut missing = Vec::new();
    for NewDeclaration { network, project, declaration, .. } in new_declarations(state, containers)
    {
        let (known, name) = (state.catalog().network(network.id), &declaration.service);
        let scope = state.catalog().scope_of(network.id, name, project.as_ref());
        let exists =
            [&scope, &Scope::Unassigned].iter().any(|it| known.service(name, it).is_some());
        // A fixed address is taken from a service that seems to have no containers.
        if !exists && (declaration.addresses.is_empty() || are_current(state, network.id, now)) {
            missing.push((network, scope, declaration));
        }
    }
    missing
}

impl NewDeclaration {
    /// Returns the writes that store the service's owner, if the service is single.
    pub(super) fn declare_single(&self, state: &State) -> Writes {
        if !self.declaration.is_single {
            return Writes::new();
        }
        let Self { network, project, names, networks, declaration } = self;
        let container = Labelled { project: project.as_ref(), names, networks };
        single::declare_by_label(state, (network.id, &declaration.service), container, Start::New)
    }
}

pub(super) fn new_declarations(state: &State, containers: &Containers) -> Vec<NewDeclaration> {
    let mut all = Vec::new();
    let labelled = containers.running().filter(|(it, _)| !it.labels.is_empty() && !it.is_one_off);
    for (container, networks) in labelled.filter(|(it, _)| it.swarm_service.is_none()) {
        let (mut named, mut is_new) = (Vec::new(), false);
        for network in networks {
            let Some(endpoint) = state.endpoints().of_engine(&network.endpoint) else { continue };
            is_new |= endpoint.hostnames.is_empty();
            let endpoint = Endpoint { hostnames: network.names.clone(), ..endpoint.clone() };
            named.extend(state.definition(endpoint.network).map(|it| (endpoint, it)));
        }
        if !is_new {
            continue;
        }
        named.shared_sort_by(|one, other| one.1.name.cmp(&other.1.name));
        let places: Vec<_> = named.iter().map(|(endpoint, network)| (endpoint, *network)).collect();
        let (request, mut problems) = syntax::parse(&container.labels, Kind::Container);
        let mut declared = place(container, &request, &places, &mut problems);
        for (endpoint, network) in places {
            all.extend(declared.remove(&endpoint.id).map(|declaration| NewDeclaration {
                network: network.clone(),
                project: container.project.clone(),
                names: endpoint.hostnames(),
                networks: named.iter().map(|(_, network)| network.id).collect(),
                declaration,
            }));
        }
    }
    all
}
