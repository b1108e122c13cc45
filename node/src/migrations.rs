//! Reads the local endpoints and reservations that earlier releases stored. No other module knows
//! their forms.
//!
//! A migration removes nothing from the state file, so that a rollback works.

use weft_collections::SortedSet;
use weft_policy::Labels;

use crate::endpoints::{AllocatedBy, Endpoint, Endpoints, Reservation, ReservationState};
use crate::labels::{ENGINE_LABELS, MEMBERSHIP_OPTION};

/// Converts the stored endpoints, before the node has its first input.
pub(crate) fn migrate(mut endpoints: Endpoints) -> Endpoints {
    expire_released_addresses(&mut endpoints);
    add_used_addresses(&mut endpoints);
    endpoints
}

/// Earlier releases kept an address of this node reserved after the engine had released it.
fn expire_released_addresses(endpoints: &mut Endpoints) {
    let released = endpoints.bookings().filter(|it| {
        matches!((it.standing, it.by), (ReservationState::Lingering, AllocatedBy::ThisNode))
    });
    for reservation in Vec::from_iter(released.cloned()) {
        endpoints.put_reservation(Reservation { since_s: 0, ..reservation });
    }
}

/// Earlier releases did not list the addresses that they assigned to an engine's containers.
fn add_used_addresses(endpoints: &mut Endpoints) {
    let mut assigned = Vec::new();
    for endpoint in endpoints.all() {
        let Some(engine) = &endpoint.engine else { continue };
        let is_automatic = |ip: &_| !engine.named.contains(ip) && !engine.borrowed.contains(ip);
        let addresses = endpoint.addresses().map(|it| it.ip()).filter(is_automatic);
        assigned.extend(addresses.map(|ip| (endpoint.network, ip)));
    }
    let listed = endpoints.used_addresses.iter();
    let listed = listed.flat_map(|(network, all)| all.iter().map(|(ip, _)| (*network, *ip)));
    let (assigned, listed) = (SortedSet::from_iter(assigned), SortedSet::from_iter(listed));
    for (network, ip) in assigned.difference(&listed) {
        endpoints.used_addresses.entry(*network).or_default().push((*ip, None));
    }
}

/// Returns the labels of an engine's container if release 0.5.0 or earlier stored them. The
/// engine's next report replaces them.
fn unhashed_labels_of(endpoint: &Endpoint) -> Option<Labels> {
    endpoint.options.get(ENGINE_LABELS)?.parse().ok().filter(Labels::lacks_hashes)
}

/// Lists the labels that release 0.5.0 or earlier stored for an engine's containers, each with the
/// engine's id of the endpoint.
pub fn unhashed_labels(endpoints: &Endpoints) -> Vec<(String, Labels)> {
    let stored = endpoints.all().filter_map(|endpoint| {
        Some((endpoint.engine.as_ref()?.engine_endpoint.clone(), unhashed_labels_of(endpoint)?))
    });
    stored.collect()
}

/// Whether a local endpoint's membership is unknown. Release 0.5.0 stored none, so after an upgrade
/// this lasts until the engine reports the container.
pub fn is_membership_unknown(endpoint: &Endpoint) -> bool {
    !endpoint.options.contains_key(MEMBERSHIP_OPTION) && unhashed_labels_of(endpoint).is_some()
}
