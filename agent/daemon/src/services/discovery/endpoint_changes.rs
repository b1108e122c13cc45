//! Finds the local endpoints that changed, so that a component rebuilds only its data about those.

use weft_api::{EndpointId, NodeId};
use weft_collections::SortedMap;
use weft_node::Node;
use weft_node::endpoints::Endpoint;

/// An endpoint's new data. `None` if the endpoint is gone, or has no such data.
pub(super) type Change<T> = (EndpointId, Option<T>);

/// The versions of the endpoints when they were last read.
#[derive(Debug, Default)]
pub(super) struct EndpointChanges(SortedMap<EndpointId, Version>);

#[derive(Debug, PartialEq, Eq)]
struct Version {
    /// Revisions start again when the node gets a new identity.
    node: NodeId,
    revision: u64,
    /// A network's definition never changes, but it can arrive or be deleted.
    has_definition: bool,
}

impl EndpointChanges {
    /// Calls `derive` for each endpoint that has changed since the last call, or whose network has.
    /// The result also lists the deleted endpoints. `node` is `None` outside a cluster.
    pub(super) fn read<T>(
        &mut self,
        node: Option<&Node>,
        derive: impl Fn(&Node, &Endpoint) -> Option<T>,
    ) -> Vec<Change<T>> {
        let (mut changes, mut versions) = (Vec::new(), Vec::new());
        if let Some(node) = node {
            for (endpoint, revision) in node.endpoints().revisions() {
                let has_definition = node.db().definition(endpoint.network).is_some();
                let version = Version { node: node.id(), revision, has_definition };
                if self.0.remove(&endpoint.id).as_ref() != Some(&version) {
                    changes.push((endpoint.id, derive(node, endpoint)));
                }
                versions.push((endpoint.id, version));
            }
        }
        let deleted = std::mem::replace(&mut self.0, SortedMap::from_iter(versions));
        changes.extend(deleted.into_keys().map(|id| (id, None)));
        changes
    }
}
