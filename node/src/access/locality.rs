//! The services whose virtual IPs prefer the backends on the client's host.

use std::collections::BTreeSet;

use weft_api::NetworkId;
use weft_collections::SortedMap;
use weft_networkdb::{Change, NetworkDb, TableEvent};

use super::declarations;
use crate::catalog::Container;
use crate::declaration::DECLARATIONS_TABLE;
use crate::hostnames::HOSTNAMES_TABLE;
use crate::records::Writes;
use crate::service::Scope;
use crate::state::State;

/// Whether a change to a table can change [`all`]. A container's entry names its project.
pub(crate) fn depends_on(db: &NetworkDb, event: &TableEvent) -> bool {
    &*event.table == DECLARATIONS_TABLE
        || (&*event.table == HOSTNAMES_TABLE
            && event.change == Change::Create
            && db.entry(event.network, DECLARATIONS_TABLE, &event.key).is_some())
}

/// Lists the services' keys by network. One container's label suffices, and a command's setting
/// overrides the labels.
pub(crate) fn all(state: &State) -> SortedMap<NetworkId, BTreeSet<String>> {
    let labelled = |id| {
        let mut keys = BTreeSet::new();
        for (endpoint, it) in declarations::all(state, id).filter(|(_, it)| it.prefer_local) {
            // The key that applies depends on the service's current scope.
            let project = state.catalog().container(id, endpoint).and_then(Container::project);
            keys.extend([Scope::Project(project.cloned()).key(&it.service), it.service.clone()]);
        }
        (id, keys)
    };
    let mut all: SortedMap<_, _> = state.own_attachments().into_iter().map(labelled).collect();
    for ((network, name), prefers_local) in state.records.local_first.iter(state) {
        let names = all.entry(*network).or_default();
        if *prefers_local {
            names.insert(name.clone());
        } else {
            names.remove(name);
        }
    }
    all
}

/// Stores a command's setting. With `None`, the service follows the labels again.
pub fn set(
    state: &State,
    (network, service): (NetworkId, &str),
    prefers_local: Option<bool>,
) -> Writes {
    let key = (network, service.to_owned());
    let write = state.records.local_first.update(&key, prefers_local.as_ref());
    Writes::from_iter(write.map(|it| it.limited()))
}
