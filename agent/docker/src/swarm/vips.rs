//! Finds every virtual IP (VIP) that a client may use for a Swarm service.
//!
//! Weft's resolver returns the VIP that a manager has published. The tasks also serve the VIP that
//! their own engine knows. That covers services without a record, and clients that still use an
//! earlier VIP, which the Swarm replaces for example under a leader without the plugin.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_api::NetworkId;
use weft_names::service_of_task;
use weft_node::State;
use weft_node::access::swarm_services::{SwarmService, SwarmServices};

use super::lookups::Answer;

/// Returns whether an endpoint on a live peer has an address.
pub(crate) type IsHeld<'a> = dyn Fn(NetworkId, IpAddr) -> bool + 'a;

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
    state: &State,
    is_held: &IsHeld<'_>,
    service: &Service,
    lookup: &mut dyn FnMut(&str) -> Option<Answer>,
) -> Option<Option<BTreeSet<IpAddr>>> {
    let answer = lookup(&service.name)?.addresses.unwrap_or_default();
    let (network, mut vips) = (service.network, BTreeSet::from_iter(answer));
    let is_shared = vips.len() > 1;
    let subnets = state.definition(network).map_or(&[][..], |it| &it.subnets);
    vips.retain(|one| subnets.iter().any(|subnet| subnet.pool.contains(*one)));
    if vips.is_empty() {
        return Some(None);
    }
    // The name of a service without a VIP resolves to its tasks, and another container may have the
    // name as an alias.
    vips.retain(|one| !state.endpoints().has_address(network, *one) && !is_held(network, *one));
    // If another service has this service's name as an alias, the answer also includes the other
    // service's VIP. Resolve each other service by its own name, and remove its VIP.
    if is_shared && !vips.is_empty() {
        let catalog = state.catalog().network(network);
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
    let own = records.get(&(*network, name.clone())).filter(|own| own.id == *id);
    // A stale engine may return an address that now belongs to another service. If the service
    // itself has no record, the other records may be older than the engine's. They then count only
    // if an alias explains the answer, as it does once this service is removed.
    let counts = |other: &SwarmService| {
        own.is_some() || other.aliases.iter().any(|alias| can_answer_for(alias, name))
    };
    let is_taken = |vip: &IpAddr| {
        let mut holders = records.iter().filter(|(_, it)| it.addresses.contains(vip));
        holders.any(|(key, it)| key.0 == *network && key.1 != *name && counts(it))
    };
    let own_addresses = own.map_or(&[][..], |own| &own.addresses);
    let of_engine = of_engine.iter().filter(|vip| own_addresses.contains(vip) || !is_taken(vip));
    let vips = BTreeSet::from_iter(of_engine.chain(own_addresses).copied());
    vips.into_iter().collect()
}

/// Returns whether an alias can match a query for a service, which has the network's suffix.
fn can_answer_for(alias: &str, service: &str) -> bool {
    alias.split_at_checked(service.len()).is_some_and(|(start, rest)| {
        start.eq_ignore_ascii_case(service) && (rest.is_empty() || rest.starts_with('.'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_without_a_record_does_not_serve_the_vip_behind_an_alias() {
        let (network, vip) = (NetworkId::default(), IpAddr::from([10, 64, 0, 14]));
        let served = |alias: &str| {
            let (addresses, aliases) = (vec![vip], vec![alias.to_owned()]);
            let other = SwarmService { addresses, aliases, ..SwarmService::default() };
            let records = [((network, "wiki_web".to_owned()), other)].into_iter().collect();
            let service = Service { name: "blog_web".to_owned(), id: "1".to_owned(), network };
            to_serve(&service, &[vip].into(), &records)
        };
        assert!(served("blog_web").is_empty() && served("Blog_web.apps").is_empty());
        assert_eq!(served("blog_web2"), [vip], "the other service's record may be outdated");
    }
}
