//! Merges pools into few prefixes, because every route lookup walks the list of routing rules.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use netlink_packet_route::route::RouteType;
use weft_api::cidr::overlap;

use super::stands_for_default;
use crate::kernel::route::Destination;

/// No merged prefix is shorter. The private ranges of both families lie within such prefixes.
const PREFIX_MIN: u8 = 8;

pub(super) fn covers(outer: IpNetwork, inner: IpNetwork) -> bool {
    outer.prefix() <= inner.prefix() && outer.contains(inner.network())
}

/// Returns prefixes that cover the pools. A merged prefix overlaps no route except default routes,
/// so a rule for that prefix affects no other destination.
pub(super) fn merge(pools: &[IpNetwork], routes: &[Destination]) -> BTreeSet<IpNetwork> {
    let is_default =
        |route: &Destination| route.kind == RouteType::Unicast && stands_for_default(route.to);
    let taken: Vec<_> = routes.iter().filter(|it| !is_default(it)).map(|it| it.to).collect();
    merge_around(pools, &taken)
}

fn merge_around(pools: &[IpNetwork], taken: &[IpNetwork]) -> BTreeSet<IpNetwork> {
    let mut sorted = pools.to_vec();
    sorted.sort();
    let mut merged: Vec<IpNetwork> = Vec::new();
    for pool in sorted {
        let is_free = |prefix: &IpNetwork| {
            merged.last() == Some(prefix) || !taken.iter().any(|one| overlap(*one, *prefix))
        };
        let common = merged.last().and_then(|last| supernet(*last, pool)).filter(is_free);
        if common.is_some() {
            merged.pop();
        }
        merged.push(common.unwrap_or(pool));
    }
    merged.into_iter().collect()
}

/// The longest prefix that covers both.
fn supernet(one: IpNetwork, other: IpNetwork) -> Option<IpNetwork> {
    let lengths = (PREFIX_MIN..=one.prefix()).rev();
    let mut candidates = lengths.filter_map(|length| IpNetwork::new(one.ip(), length).ok());
    let found = candidates.find(|prefix| covers(*prefix, other))?;
    IpNetwork::new(found.network(), found.prefix()).ok()
}
