//! Keeps packets for the subnets of encrypted networks from following the host's default route.
//!
//! ```text
//! 7952: from all to SUBNETS lookup main suppress_prefixlength 1 suppress_ifgroup OURS
//! 7953: from all lookup 7952        # unreachable SUBNET
//! ```
//! These rules come after the rules of the networks in use on this host. The host's own routes,
//! other than default routes, still take precedence.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netlink_packet_route::route::RouteType;
use nix::errno::Errno;
use weft_collections::SortedSet;

use super::rules::{lookup, own_route_prefixes, own_routes_first};
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::{DISCARD_PRIORITY, UNREACHABLE_PRIORITY, UNREACHABLE_TABLE};
use crate::kernel::route;
use crate::kernel::rule::{self, Policy};

const OWN_ROUTES_PRIORITY: u32 = DISCARD_PRIORITY + 1;

fn rules(subnet: IpNetwork) -> [Policy; 2] {
    [
        own_routes_first(subnet, OWN_ROUTES_PRIORITY),
        lookup(subnet, UNREACHABLE_TABLE, UNREACHABLE_PRIORITY),
    ]
}

/// Blocks the default route for exactly these subnets, except for the addresses in `exempt`.
///
/// # Errors
/// When the kernel refuses. Earlier changes stay.
pub async fn set(
    host: &mut Connection,
    subnets: &BTreeSet<IpNetwork>,
    exempt: &BTreeSet<IpAddr>,
) -> Result<(), NetlinkError> {
    let all = rule::policies(host).await?;
    let routes = if subnets.len() > 1 { route::of_others(host).await? } else { Vec::new() };
    let prefixes = own_route_prefixes(subnets.iter().copied(), &all, &routes);
    let wanted: SortedSet<Policy> = prefixes.into_iter().flat_map(rules).collect();
    let present = all.into_iter().filter(|rule| rules(rule.lookup.to).contains(rule)).collect();
    let mut subnets = subnets.clone();
    for rule in wanted.difference(&present) {
        match rule::ensure_policy(host, rule).await {
            // The kernel runs without IPv6, so the IPv6 subnets need no blocking.
            Err(error) if error.is(Errno::EAFNOSUPPORT) => subnets.retain(IpNetwork::is_ipv4),
            added => added?,
        }
    }
    let exempt = exempt.iter().filter(|ip| subnets.iter().any(|subnet| subnet.contains(**ip)));
    let exempt = exempt.copied().map(IpNetwork::from).collect();
    route::set_all(host, UNREACHABLE_TABLE, RouteType::Throw, &exempt).await?;
    route::set_all(host, UNREACHABLE_TABLE, RouteType::Unreachable, &(&subnets - &exempt)).await?;
    for rule in present.difference(&wanted) {
        rule::remove_policy(host, rule).await?;
    }
    Ok(())
}
