//! Cluster-wide records of which hosts can reach a network's containers (exposed networks), and of
//! which services have ports on every host (published services). See ADR 41.

pub mod declarations;
mod desired;
pub mod locality;
pub mod lost_ports;
pub mod port_conflicts;
pub mod port_edits;
pub mod requesters;
pub mod stopping;
pub mod swarm_services;
pub mod waiting;

use weft_api::access::Publication;
use weft_api::mesh::is_mesh_address;
use weft_api::{NetworkId, NodeId};
use weft_collections::{SortedMap, SortedSet};
use weft_names::Project;
use weft_networkdb::NetworkDb;

use crate::records::Writes;
pub use crate::records::{Exposure, Published};
use crate::state::State;

pub use desired::Source;
pub use desired::desired;

/// Removes this node's records about the published ports whose removal has been archived.
pub(crate) fn remove_unused(state: &State, db: &NetworkDb) -> Writes {
    let records = &*state.records;
    let is_unused = |(network, node, ports): &&(NetworkId, NodeId, String)| {
        *node == state.id() && !records.published.is_stored(db, &(*network, ports.clone()))
    };
    let edits = records.port_edits.iter(state).map(|(key, _)| key).filter(is_unused);
    let closed = records.closed_ports.iter(state).map(|(key, _)| key).filter(is_unused);
    let edits = edits.map(|key| records.port_edits.put(key, None));
    edits.chain(closed.map(|key| records.closed_ports.put(key, None))).collect()
}

/// See [`revision`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Revision(NodeId, u64);

/// Returns a value that changes with the members, the networks, this module's records and the
/// containers' declarations. It does not change with the catalog's containers and services.
pub fn revision(state: &State) -> Revision {
    Revision(state.id(), state.revision)
}

/// Lists which members expose which networks.
pub fn exposures(state: &State) -> SortedMap<(NetworkId, NodeId), Exposure> {
    let all = state.records.exposures.iter(state).filter_map(|(&(network, host), exposure)| {
        let (host, mut exposure) = (state.member(host)?, *exposure);
        // A mesh node's connections have its mesh address as their source.
        exposure.local_address.take_if(|_| is_mesh_address(host.addr.ip()));
        let is_active = !host.state.is_gone() && !waiting::is_removed(state, network);
        is_active.then_some(((network, host.id), exposure))
    });
    all.collect()
}

/// Returns the key of a service's record of published ports. Only labels use numbers above 1.
pub fn record_key(service: &str, number: usize) -> String {
    if number == 1 { service.to_owned() } else { format!("{service}:{number}") }
}

/// Returns the name of the service in a [`record_key`].
pub fn service_of(key: &str) -> &str {
    key.split_once(':').map_or(key, |(service, _)| service)
}

/// Lists the published ports, by network and [`record_key`].
pub fn published(state: &State) -> SortedMap<(NetworkId, String), Published> {
    let valid = state.records.published.iter(state).filter(|it| it.1.publication.check().is_ok());
    valid.map(|(key, published)| (key.clone(), published.clone())).collect()
}

/// Combines the ports of each service's records, with the clients that any of them accepts.
pub fn by_service(state: &State) -> SortedMap<(NetworkId, String), Publication> {
    let mut all = SortedMap::new();
    for ((network, key), Published { publication, .. }) in published(state) {
        let key = (network, service_of(&key).to_owned());
        all.entry(key).and_modify(|sum| combine(sum, &publication)).or_insert(publication);
    }
    all
}

/// Like [`by_service`], for each project of a network, with the records that its labels request.
pub fn by_project(
    state: &State,
    network: NetworkId,
) -> SortedMap<(Option<Project>, String), Publication> {
    let (declarers, mut all) = (declarations::of_network(state, network), SortedMap::new());
    for ((_, key), Published { publication, .. }) in
        published(state).iter().filter(|it| it.0.0 == network)
    {
        let name = service_of(key);
        let requesting = declarers
            .iter()
            .filter(|it| it.declaration.service == name && requesters::requests(it, publication));
        for project in requesting.map(|it| it.project.clone()).collect::<SortedSet<_>>() {
            let sum = all.entry((project, name.to_owned()));
            sum.and_modify(|sum| combine(sum, publication)).or_insert_with(|| publication.clone());
        }
    }
    all
}

fn combine(sum: &mut Publication, other: &Publication) {
    sum.ports.extend(&other.ports);
    if sum.from.is_empty() || other.from.is_empty() {
        sum.from.clear();
    } else {
        sum.from.extend(&other.from);
    }
}

/// Exposes a network on this host, so that the host's programs can connect to the network's
/// containers. `None` removes the exposure.
pub fn set_exposure(state: &State, network: NetworkId, exposure: Option<Exposure>) -> Writes {
    vec![state.records.exposures.put(&(network, state.id()), exposure.as_ref()).limited()]
}

/// Returns whether `--docker` was added to a network after its creation.
pub fn has_added_docker(state: &State, network: NetworkId) -> bool {
    state.records.added_docker.get(&network) == Some(&true)
}

/// Adds `--docker` to a network, whose definition cannot change.
pub fn add_docker(state: &State, network: NetworkId) -> Writes {
    Writes::from_iter(
        state.records.added_docker.update(&network, Some(&true)).map(|it| it.limited()),
    )
}

/// Publishes a service, or with `None` withdraws its ports.
pub fn set_published(
    state: &State,
    (network, name): (NetworkId, &str),
    published: Option<Published>,
) -> Writes {
    let key = (network, name.to_ascii_lowercase());
    let mut writes = vec![state.records.published.put(&key, published.as_ref()).limited()];
    writes.extend(port_edits::next(state, &key, published.as_ref()));
    writes
}

/// Ends all exposures and published services of a network that its Swarm has removed, so that it
/// can be deleted. The exposures wait for the next network of its name, also those of failed hosts.
pub fn withdraw_all(state: &State, network: NetworkId) -> Writes {
    let mut writes =
        Writes::from_iter(state.records.removed_by_swarm.update(&network, Some(&true)));
    for (_, name) in published(state).keys().filter(|(id, _)| *id == network) {
        writes.extend(set_published(state, (network, name), None));
    }
    writes
}
