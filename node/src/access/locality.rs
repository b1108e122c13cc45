//! The services whose virtual IPs prefer the backends on the client's host.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::NetworkId;
use weft_collections::SortedMap;
use weft_networkdb::{Change, NetworkDb, RecordError, TableEvent};

use super::{declarations, read, records, write_limited};
use crate::catalog::Container;
use crate::services::scoped::Scope;
use crate::{HOSTNAMES_TABLE, Node};

/// A record's key is the network's id, this byte, and the service's [key](Scope::key).
const TAG: u8 = b'n';

/// Whether a change to a table can change [`all`]. A container's entry names its project.
pub(crate) fn depends_on(db: &NetworkDb, event: &TableEvent) -> bool {
    &*event.table == declarations::TABLE
        || (&*event.table == HOSTNAMES_TABLE
            && event.change == Change::Create
            && db.entry(event.network, declarations::TABLE, &event.key).is_some())
}

/// Lists the services' keys by network. One container's label suffices, and a command's setting
/// overrides the labels.
pub(crate) fn all(node: &Node) -> SortedMap<NetworkId, BTreeSet<String>> {
    let labelled = |id| {
        let mut keys = BTreeSet::new();
        for (endpoint, it) in declarations::all(node, id).filter(|(_, it)| it.prefer_local) {
            // The key that applies depends on the service's current scope.
            let project = node.catalog().container(id, endpoint).and_then(Container::project);
            keys.extend([Scope::Project(project.cloned()).key(&it.service), it.service]);
        }
        (id, keys)
    };
    let mut all: SortedMap<_, _> = node.db().own_attachments().into_iter().map(labelled).collect();
    for (network, name, prefers_local) in records::<bool>(node, TAG) {
        let (names, name) = (all.entry(network).or_default(), String::from_utf8_lossy(name));
        if prefers_local {
            names.insert(name.into_owned());
        } else {
            names.remove(&*name);
        }
    }
    all
}

/// Stores a command's setting. With `None`, the service follows the labels again.
///
/// # Errors
/// The replicated database refused the record.
pub fn set(
    node: &mut Node,
    (network, service): (NetworkId, &str),
    prefers_local: Option<bool>,
    now: Instant,
) -> Result<(), RecordError> {
    let key = (network, TAG, service.as_bytes());
    if read::<bool>(node, key) == prefers_local {
        return Ok(());
    }
    write_limited(node, key, prefers_local, now)
}
