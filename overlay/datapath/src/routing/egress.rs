//! A network's egress: a veth pair between its namespace and the host, routes in Weft's own tables,
//! and masquerading on the host.
//!
//! The host has two routes to each address pool over the veth pair, and the rules in `rules`
//! select one of them. The route in `TABLE` delivers packets. The route in `DISCARD_TABLE` has a
//! next hop that does not exist, so the network's namespace drops the frame. A `blackhole` route is
//! not used, because reverse path filters would then drop all packets from the pool as well.
//!
//! The veth pairs of all networks use the same addresses: 169.254.237.252/30 for IPv4, and two
//! fixed link-local addresses for IPv6. Every route over a pair names the link and is `onlink`, and
//! both ends have permanent neighbour entries. So no ARP is needed, and the host's reverse path
//! filter accepts the packets.

mod aggregate;
pub(crate) mod precedence;
pub(crate) mod rules;
pub mod unreachable;

use std::collections::BTreeSet;
use std::net::IpAddr::{V4, V6};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use weft_api::Mac;
use weft_planner::access::{HOST_V4, HOST_V6};
use weft_planner::op::{Egress, Neighbour, Route};

use crate::firewall::Firewall;
use crate::firewall::gateway::Gateway;
use crate::firewall::guard::NetworkGuard;
use crate::kernel::connection::{Connection, Side};
use crate::kernel::endpoint::are_pair;
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::DISCARD_TABLE;
pub use crate::kernel::identifiers::{EGRESS_GROUP as GROUP, MARK, RULE_PRIORITY, TABLE};
use crate::kernel::link::{self, Link};
use crate::kernel::route::{self, Entry, MAIN, Onlink, everything};
use crate::kernel::rule::{self, Lookup};
use crate::kernel::{address, neigh, sysctl, veth};

/// IPv4 routes up to this prefix length count as default routes, because VPNs override the real
/// default route with two /1 routes.
const DEFAULT_V4_MAX: u8 = 1;
/// IPv6 routes up to this prefix length count as default routes, because VPNs override the real
/// default route with prefixes as long as /7.
const DEFAULT_V6_MAX: u8 = 7;

const NETWORK_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 237, 254);
const NETWORK_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0x7765, 0x6674, 2);
/// MAC address of the host end of every egress link.
pub const HOST_MAC: Mac = Mac::from_bytes([0x02, 0x77, 0x65, 0x66, 0x74, 0x01]);
const NETWORK_MAC: Mac = Mac::from_bytes([0x02, 0x77, 0x65, 0x66, 0x74, 0x02]);
/// The IPv4 next hop of the routes in `DISCARD_TABLE`. No interface has this address, so packets
/// are dropped.
const DISCARD_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 237, 252);
/// The IPv6 next hop of the routes in `DISCARD_TABLE`. No interface has this address, so packets
/// are dropped.
const DISCARD_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0x7765, 0x6674, 3);
/// The MAC address of the next hops in `DISCARD_TABLE`. No interface has this address.
const DISCARD_MAC: Mac = Mac::from_bytes([0x02, 0x77, 0x65, 0x66, 0x74, 0x03]);

/// The addresses of one end of the egress veth pair, and those of the opposite end.
struct Transit {
    addresses: [(IpAddr, IpAddr); 2],
    peer_mac: Mac,
    /// Whether this end routes 127.0.0.0/8 (`route_localnet`). Endpoints cannot send such packets
    /// to the host, because their network's namespace drops them.
    routes_loopback: bool,
}

const ON_HOST: Transit = Transit {
    addresses: [(V4(HOST_V4), V4(NETWORK_V4)), (V6(HOST_V6), V6(NETWORK_V6))],
    peer_mac: NETWORK_MAC,
    routes_loopback: true,
};
const ON_NETWORK: Transit = Transit {
    addresses: [(V4(NETWORK_V4), V4(HOST_V4)), (V6(NETWORK_V6), V6(HOST_V6))],
    peer_mac: HOST_MAC,
    routes_loopback: false,
};

/// What the caller knows about the host's routing and nftables rules for an egress link. Checking
/// them reads the rules of all networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostRules {
    Complete,
    Unknown,
}

/// Creates or completes a network's egress. On failure, a newly created veth pair is removed.
pub(crate) async fn ensure(
    mut host: Side<'_>,
    mut network: Side<'_>,
    firewall: &mut Firewall,
    egress: &Egress,
    host_rules: HostRules,
    filters: impl link::PrepareLink,
) -> Result<(), NetlinkError> {
    let outer = link::find(host.connection, &egress.host_link).await?;
    let inner = link::find(network.connection, &egress.network_link).await?;
    let whole = matches!((&outer, &inner), (Some(a), Some(b)) if are_pair(a, b));
    if !whole {
        if let Some(outer) = &outer {
            ours(outer)?;
            link::remove(host.connection, &egress.host_link).await?;
        }
        link::remove(network.connection, &egress.network_link).await?;
        let end =
            |name: &str, mac| veth::End { name: name.to_owned(), mac: Some(mac), group: GROUP };
        let near = end(&egress.host_link, HOST_MAC);
        let far = end(&egress.network_link, NETWORK_MAC);
        veth::create(host.connection, &near, &far, network.namespace, egress.mtu).await?;
    }
    filters.prepare(network.connection, &egress.network_link).await?;
    let completed = complete(&mut host, &mut network, firewall, egress, host_rules).await;
    if completed.is_err() && !whole {
        // Report the original error, not a cleanup error.
        let _ = remove(host.connection, firewall, &egress.host_link, &egress.pools).await;
    }
    let restored = completed?;
    if whole {
        firewall.forget_unmasqueraded(host.connection, &restored).await;
    }
    Ok(())
}

/// Adds the host's routing and nftables rules. Returns the pools whose masquerade rule was missing.
async fn ensure_rules(
    host: &mut Connection,
    firewall: &mut Firewall,
    egresses: &[&Egress],
) -> Result<Vec<IpNetwork>, NetlinkError> {
    for egress in egresses {
        rules::add(host, &egress.pools).await?;
    }
    Gateway::add_egresses(firewall, egresses).await
}

/// Checks that a link is one of Weft's egress links, so that another program's link of the same
/// name is never changed.
fn ours(found: &Link) -> Result<(), NetlinkError> {
    if found.kind == "veth" && found.group == GROUP {
        return Ok(());
    }
    let found_kind = format!("{} of another program", found.kind);
    let name = found.name.clone();
    Err(NetlinkError::WrongKind { name, found: found_kind, wanted: "Weft egress link" })
}

/// Adds the rules, addresses and routes for an existing egress veth pair. Returns the pools whose
/// masquerade rule was missing.
async fn complete(
    host: &mut Side<'_>,
    network: &mut Side<'_>,
    firewall: &mut Firewall,
    egress: &Egress,
    host_rules: HostRules,
) -> Result<Vec<IpNetwork>, NetlinkError> {
    // Add rules before routes. Otherwise packets could pass unfiltered, and a pool's route could
    // override one of the host's own routes.
    let inside = &mut Firewall::open(network.namespace).await?;
    let guard = NetworkGuard { pools: egress.pools.clone(), ..NetworkGuard::read(inside).await? };
    guard.apply(inside).await?;
    let restored = match host_rules {
        HostRules::Complete => Vec::new(),
        HostRules::Unknown => ensure_rules(host.connection, firewall, &[egress]).await?,
    };
    let inner = set_end(network, &egress.network_link, egress, &ON_NETWORK).await?;
    let outer = set_end(host, &egress.host_link, egress, &ON_HOST).await?;
    route_to_host(network.connection, inner, &egress.pools, MAIN).await?;
    route_pools(host.connection, &egress.pools, outer).await?;
    Ok(restored)
}

async fn route_to_host(
    network: &mut Connection,
    link: u32,
    pools: &[IpNetwork],
    table: u32,
) -> Result<(), NetlinkError> {
    for to in defaults(pools) {
        let via = if to.is_ipv4() { V4(HOST_V4) } else { V6(HOST_V6) };
        let route = Route { to, via: Some(via) };
        route::replace(network, &Entry { route, link, table, onlink: Onlink::Yes }).await?;
    }
    Ok(())
}

/// In a network's namespace: routes packets with [`MARK`] to the host, even those for a pool.
pub(crate) async fn route_marked_to_host(
    network: &mut Connection,
    link: u32,
    pools: &[IpNetwork],
) -> Result<(), NetlinkError> {
    route_to_host(network, link, pools, TABLE).await?;
    for to in defaults(pools) {
        let (table, priority, mark) = (TABLE, RULE_PRIORITY, Some(MARK));
        rule::ensure_lookup(network, &Lookup { to, table, priority, mark, suppress: None }).await?;
    }
    Ok(())
}

async fn route_pools(
    host: &mut Connection,
    pools: &[IpNetwork],
    outer: u32,
) -> Result<(), NetlinkError> {
    for pool in pools {
        let discard = Neighbour { ip: discard_hop(*pool), mac: DISCARD_MAC };
        neigh::replace(host, outer, &discard).await?;
        for entry in pool_routes(*pool, outer) {
            route::replace(host, &entry).await?;
        }
    }
    Ok(())
}

/// Restores the host's rules for several egress links, and the routes of those that are up.
pub(crate) async fn restore(
    host: &mut Connection,
    firewall: &mut Firewall,
    egresses: &[&Egress],
) -> Result<(), NetlinkError> {
    let restored = ensure_rules(host, firewall, egresses).await?;
    firewall.forget_unmasqueraded(host, &restored).await;
    for egress in egresses {
        let outer = link::find(host, &egress.host_link).await?;
        if let Some(outer) = outer.filter(|outer| outer.up && ours(outer).is_ok()) {
            route_pools(host, &egress.pools, outer.index).await?;
        }
    }
    Ok(())
}

async fn set_end(
    side: &mut Side<'_>,
    name: &str,
    egress: &Egress,
    transit: &Transit,
) -> Result<u32, NetlinkError> {
    let key = |family: &str, key: &str| format!("{family}/conf/{name}/{key}");
    let settings = [(key("ipv6", "disable_ipv6"), "0"), (key("ipv6", "accept_ra"), "0")];
    if egress.pools.iter().any(IpNetwork::is_ipv6) {
        sysctl::write_all(side.namespace, &settings)?;
    }
    if transit.routes_loopback {
        // `route_localnet` lets host processes connect to a published port on 127.0.0.1.
        // `rp_filter` is loose, because a strict filter would drop the endpoints' packets if the
        // host also has its own route to their pool.
        let settings = [(key("ipv4", "route_localnet"), "1"), (key("ipv4", "rp_filter"), "2")];
        sysctl::write_all(side.namespace, &settings)?;
    }
    let found = link::get(side.connection, name).await?;
    if found.mtu != egress.mtu {
        link::set_mtu(side.connection, name, egress.mtu).await?;
    }
    if !found.up {
        link::set_up(side.connection, name).await?;
    }
    for (own, peer) in transit.addresses {
        if egress.pools.iter().any(|pool| pool.is_ipv4() == own.is_ipv4()) {
            address::add(side.connection, found.index, own.into()).await?;
            let entry = Neighbour { ip: peer, mac: transit.peer_mac };
            neigh::replace(side.connection, found.index, &entry).await?;
        }
    }
    Ok(found.index)
}

/// The default routes for the pools' address families.
fn defaults(pools: &[IpNetwork]) -> BTreeSet<IpNetwork> {
    pools.iter().copied().map(everything).collect()
}

fn discard_hop(pool: IpNetwork) -> IpAddr {
    if pool.is_ipv4() { V4(DISCARD_V4) } else { V6(DISCARD_V6) }
}

/// The host's routes to a pool.
pub(crate) fn pool_routes(pool: IpNetwork, link: u32) -> [Entry; 2] {
    let network = if pool.is_ipv4() { V4(NETWORK_V4) } else { V6(NETWORK_V6) };
    [(DISCARD_TABLE, discard_hop(pool)), (TABLE, network)].map(|(table, via)| Entry {
        route: Route { to: pool, via: Some(via) },
        link,
        table,
        onlink: Onlink::Yes,
    })
}

/// Whether a host route counts as a default route, over which pools take precedence.
pub fn stands_for_default(route: IpNetwork) -> bool {
    route.prefix() <= default_prefix_max(route)
}

fn default_prefix_max(family_of: IpNetwork) -> u8 {
    if family_of.is_ipv4() { DEFAULT_V4_MAX } else { DEFAULT_V6_MAX }
}

/// Removes a network's egress: rules, routes, masquerading and the veth pair.
///
/// `pools` may be empty, because the pools that are masqueraded for the link or routed to it are
/// read from the kernel.
pub(crate) async fn remove(
    host: &mut Connection,
    firewall: &mut Firewall,
    host_link: &str,
    pools: &[IpNetwork],
) -> Result<(), NetlinkError> {
    let outer = link::find(host, host_link).await?;
    if let Some(outer) = &outer {
        ours(outer)?;
    }
    let mut pools: BTreeSet<IpNetwork> = pools.iter().copied().collect();
    let masqueraded = Gateway::masquerades(firewall).await?.into_iter();
    pools.extend(masqueraded.filter(|(link, _)| link == host_link).map(|(_, pool)| pool));
    let routes = route::list(host).await?.into_iter().filter(|entry| entry.table == TABLE);
    let of_link = |entry: &Entry| outer.as_ref().is_some_and(|outer| outer.index == entry.link);
    let (to_link, kept): (Vec<Entry>, Vec<Entry>) = routes.partition(of_link);
    pools.extend(to_link.iter().map(|entry| entry.route.to));
    let kept = kept.iter().map(|entry| entry.route.to).collect();
    // Delete the link first, which also deletes its routes and its veth peer. If the routing rules
    // went first, the pools' routes could override the host's own routes.
    link::remove(host, host_link).await?;
    let outcome = rules::remove(host, &pools, &kept).await;
    // Remove the nftables rules last. Their comments name the network's pools, so if this removal
    // is interrupted, the next attempt can still find out which pools to clean up.
    outcome.and(Gateway::remove_egress(firewall, host_link).await)
}
