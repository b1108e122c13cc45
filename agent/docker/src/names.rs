//! Copies the containers' names and labels to their endpoints. Plugin calls include neither.

use std::cell::LazyCell;

use weft_node::State;
use weft_node::access::swarm_services::{self, task_names};
use weft_node::labels::EngineLabels;

use crate::engine::Containers;
use crate::identity::labels_of;

/// An endpoint's new identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rename {
    /// The engine's id of the endpoint.
    pub endpoint: String,
    /// The DNS names, with the service's aliases if the container is a task.
    pub names: Vec<String>,
    /// The container's labels.
    pub labels: EngineLabels,
}

/// Lists the endpoints whose container is new or has other names or labels than in `earlier`.
///
/// Apply them before DNS gets the new containers, so that policies know a container before its
/// first query is answered.
pub fn renames(state: &State, containers: &Containers, earlier: &Containers) -> Vec<Rename> {
    let records = LazyCell::new(|| swarm_services::all(state));
    let mut all = Vec::new();
    for (container, old) in containers.changed_since(earlier) {
        let old = old
            .filter(|old| old.image == container.image && old.membership == container.membership);
        for place in &container.places {
            let mut known = old.iter().flat_map(|old| &old.places);
            let is_known = known.any(|it| it.endpoint == place.endpoint && it.names == place.names);
            let Some(endpoint) = state.endpoints().of_engine(&place.endpoint) else { continue };
            if is_known && !endpoint.hostnames.is_empty() {
                continue;
            }
            let names = match place.service {
                Some(_) => task_names(&records, &place.service_id, endpoint, place.names.clone()),
                None => place.names.clone(),
            };
            let labels = labels_of(&records, endpoint.network, container, place);
            all.push(Rename { endpoint: place.endpoint.clone(), names, labels });
        }
    }
    all
}
