//! Converts table entries into updates for the DNS server: container records and service backends.

use std::time::Instant;

use weft_api::driver::EventType;
use weft_api::{EndpointId, NetworkId};
use weft_names::{ContainerRecord, Update};
use weft_networkdb::{Cause, TableEvent};

use crate::catalog::Catalog;
use crate::{HOSTNAMES_TABLE, Hostnames, Node};

/// Returns the current records of all of a node's networks.
pub fn present(node: &Node) -> Vec<Update> {
    let mut updates = node.catalog().dns_updates(&Catalog::default());
    updates.retain(|update| matches!(update, Update::Container { .. }));
    updates
}

/// Returns whether the DNS records are known to be complete.
pub fn is_complete(node: &Node, _now: Instant) -> bool {
    node.catalog().is_complete() && !node.endpoints().is_from_before()
}

/// Returns the update for a table event, if the event concerns a container.
pub fn change(node: &Node, event: &TableEvent) -> Option<Update> {
    if &*event.table != HOSTNAMES_TABLE {
        return None;
    }
    let (network, endpoint) = (event.network, event.key.parse().ok()?);
    match (event.cause, event.change) {
        (Cause::Hidden, _) => {
            Some(Update::Reachability { network, endpoint, is_unreachable: true })
        }
        (_, EventType::Create | EventType::Update) => {
            container(network, endpoint, &event.value, is_unreachable(node, network, &event.key))
        }
        (_, EventType::Delete) => Some(Update::ContainerRemoved { network, endpoint }),
    }
}

/// Whether the agent on a container's host is unreachable. The replicated database hides the
/// entries of unreachable nodes, so a failed lookup of the container's entry indicates this.
fn is_unreachable(node: &Node, network: NetworkId, key: &str) -> bool {
    node.db().entry(network, HOSTNAMES_TABLE, key).is_none()
}

fn container(
    network: NetworkId,
    endpoint: EndpointId,
    value: &[u8],
    is_unreachable: bool,
) -> Option<Update> {
    let Hostnames { names, addresses, serves, .. } = Hostnames::decode(value)?;
    Some(Update::Container {
        network,
        endpoint,
        record: ContainerRecord { names, addresses, serves },
        is_unreachable,
    })
}
