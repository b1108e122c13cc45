//! Finds every virtual IP (VIP) that a client may use for a Swarm service.
//!
//! Weft's resolver returns the VIP that a manager has published. The tasks also serve the VIP that
//! their own engine knows. That covers services without a record, and clients that still use an
//! earlier VIP, which the Swarm replaces for example under a leader without the plugin.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use weft_api::NetworkId;
use weft_names::service_of_task;
use weft_node::Node;
use weft_node::access::swarm_services::SwarmServices;
use weft_node::holders::live_holder;

use super::lookups::Answer;

/// The table in which release 0.3.0 published the VIPs that its engine returned.
const LEGACY_TABLE: &str = "weft.swarm_vips";

/// A Swarm service in one network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) id: String,
    pub(super) network: NetworkId,
}

/// Resolves a service's VIPs. Returns `None` while an answer is outstanding, and `Some(None)` if
/// the engine does not know the name.
pub(super) fn resolve(
    node: &Node,
    service: &Service,
    lookup: &mut dyn FnMut(&str) -> Option<Answer>,
) -> Option<Option<BTreeSet<IpAddr>>> {
    let answer = lookup(&service.name)?.addresses.unwrap_or_default();
    let (network, mut vips) = (service.network, BTreeSet::from_iter(answer));
    let is_shared = vips.len() > 1;
    let subnets = node.db().definition(network).map_or(&[][..], |it| &it.subnets);
    vips.retain(|one| subnets.iter().any(|subnet| subnet.pool.contains(*one)));
    if vips.is_empty() {
        return Some(None);
    }
    // The name of a service without a VIP resolves to its tasks, and another container may have the
    // name as an alias.
    vips.retain(|one| {
        !node.endpoints().has_address(network, *one) && live_holder(node, network, *one).is_none()
    });
    // If another service has this service's name as an alias, the answer also includes the other
    // service's VIP. Resolve each other service by its own name, and remove its VIP.
    if is_shared && !vips.is_empty() {
        let catalog = node.catalog().network(network);
        let names = catalog.containers().filter_map(|(_, task)| service_of_task(&task.names));
        let others: BTreeSet<_> = names.filter(|name| *name != service.name).collect();
        let answers: Vec<_> = others.into_iter().map(lookup).collect();
        for answer in answers {
            if let Some([theirs]) = answer?.addresses.as_deref() {
                vips.remove(theirs);
            }
        }
    }
    Some(Some(vips))
}

/// Returns the VIPs that a service's tasks must serve, given those that the local engine knows.
pub(super) fn to_serve(
    Service { name, id, network }: &Service,
    of_engine: &BTreeSet<IpAddr>,
    records: &SwarmServices,
) -> Vec<IpAddr> {
    let mut vips = of_engine.clone();
    // If the service itself has no record, the other records may be older than the engine's.
    if let Some(own) = records.get(&(*network, name.clone())).filter(|own| own.id == *id) {
        // A stale engine may return an address that now belongs to another service.
        vips.retain(|vip| {
            own.addresses.contains(vip)
                || !records.iter().any(|(key, it)| key.0 == *network && it.addresses.contains(vip))
        });
        vips.extend(&own.addresses);
    }
    vips.into_iter().collect()
}

/// Deletes the VIPs that this node published before an upgrade. They would keep it attached.
pub(super) fn withdraw_legacy(node: &mut Node, now: Instant) {
    for network in node.db().own_attachments() {
        let own = node.db().walk(network, LEGACY_TABLE).filter(|entry| entry.owner == node.id());
        let keys: Vec<_> = own.map(|entry| entry.key.to_string()).collect();
        for key in keys {
            #[expect(clippy::disallowed_methods, reason = "it fails only in a deleted network")]
            drop(node.with_db(now, |db| db.delete_entry(network, LEGACY_TABLE, &key, now)));
            node.spare_network(network, now);
        }
    }
}
