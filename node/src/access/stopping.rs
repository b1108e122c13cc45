//! Marks the backends that are shutting down, so that no node reports them as unhealthy.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::{EndpointId, NetworkId};

use super::entries::set_entry;
use crate::Node;

/// The keys are endpoint ids, and the values are empty.
pub const TABLE: &str = "weft.stopping";

/// Whether an endpoint on any node is marked.
pub fn contains(node: &Node, network: NetworkId, endpoint: EndpointId) -> bool {
    node.db().entry(network, TABLE, &endpoint.to_string()).is_some()
}

/// Marks exactly these local endpoints.
pub fn replace(node: &mut Node, stopping: &BTreeSet<EndpointId>, now: Instant) {
    let all = node.endpoints().all();
    let changed = all.filter(|it| contains(node, it.network, it.id) != stopping.contains(&it.id));
    for id in changed.map(|endpoint| endpoint.id).collect::<Vec<_>>() {
        #[expect(clippy::disallowed_methods, reason = "a missing mark causes only a warning")]
        drop(set_entry(node, id, TABLE, stopping.contains(&id).then(Vec::new), now));
    }
}
