//! Reads Weft's kernel state.

use std::collections::BTreeSet;
use std::path::Path;

use ipnetwork::IpNetwork;
use netlink_packet_route::link::{InfoBridge, InfoData};
use weft_collections::{SortedMap, SortedSet};
use weft_planner::names;
use weft_planner::observed::{ObservedNamespace, ObservedPort, ObservedVxlan};
use weft_planner::op::{Bridge, Rates};

use crate::firewall::Firewall;
use crate::firewall::gateway::{Gateway, ObservedGateway};
use crate::kernel::connection::Connection;
use crate::kernel::endpoint::{are_pair, is_handed};
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::{TABLE, TABLES};
use crate::kernel::link::{self, Link};
use crate::kernel::namespace::Namespace;
use crate::kernel::qdisc::{self, Qdiscs};
use crate::kernel::route::{self, Entry, MAIN};
use crate::kernel::rule::{self, Policy};
use crate::kernel::{address, fdb, neigh, sysctl, vxlan};
use crate::programs::fast_path;
use crate::routing::egress::{GROUP, pool_routes, rules};
use crate::routing::forwarding;

/// Weft's state in the host's namespace.
#[derive(Debug, Default)]
pub(crate) struct ObservedHost {
    /// Host ends of egress links.
    links: Vec<Link>,
    /// The names of the veth ends that are still in the host's namespace, waiting for a container
    /// engine to move them into a container.
    pub(crate) handed: BTreeSet<String>,
    pub(crate) gateway: ObservedGateway,
    routes: Vec<Entry>,
    ruled: BTreeSet<IpNetwork>,
    /// The host's sysctls have the values that egress needs. Other programs can change them.
    forwards: bool,
}

/// Reads the host side of all egress links, and the container ends that are still on the host.
pub(crate) async fn host(
    namespace: &Namespace,
    connection: &mut Connection,
    firewall: &mut Firewall,
) -> Result<ObservedHost, NetlinkError> {
    let mut links = link::list(connection).await?;
    let handed = links.iter().filter(|link| is_handed(link)).map(|l| l.name.clone()).collect();
    links.retain(|link| link.kind == "veth" && link.group == GROUP);
    let gateway = Gateway::observe(firewall).await?;
    let settings: SortedSet<_> =
        gateway.masquerades.iter().flat_map(|(link, pool)| settings(link, *pool)).collect();
    if links.is_empty() {
        return Ok(ObservedHost { handed, gateway, ..ObservedHost::default() });
    }
    let mut routes = route::list(connection).await?;
    routes.retain(|entry| TABLES.contains(&entry.table));
    let present: SortedSet<Policy> = rule::policies(connection).await?.into_iter().collect();
    let pools = routes.iter().filter(|entry| entry.table == TABLE).map(|entry| entry.route.to);
    let ruled = pools.filter(|pool| rules::is_complete(&present, *pool));
    let ruled = ruled.collect();
    let forwards = forwarding::is_enabled(namespace, &gateway.masquerades)?
        && sysctl::hold(namespace, &Vec::from_iter(settings))?;
    Ok(ObservedHost { links, handed, gateway, routes, ruled, forwards })
}

/// The host sysctls for a pool's egress. `sysctl --system` and other programs may reset them.
fn settings(link: &str, pool: IpNetwork) -> Vec<(String, &'static str)> {
    match pool {
        IpNetwork::V4(_) => vec![
            (format!("ipv4/conf/{link}/route_localnet"), "1"),
            (format!("ipv4/conf/{link}/rp_filter"), "2"),
        ],
        IpNetwork::V6(_) => vec![(format!("ipv6/conf/{link}/disable_ipv6"), "0")],
    }
}

impl ObservedHost {
    /// Names of the egress links, including deleted links whose rules remain.
    pub(crate) fn names(&self) -> BTreeSet<String> {
        let there = self.links.iter().map(|link| link.name.clone());
        there.chain(self.gateway.masquerades.iter().map(|(link, _)| link.clone())).collect()
    }

    /// Whether the host has the current routing and nftables rules for an egress link.
    pub(crate) fn has_rules(&self, link: &str, pools: &BTreeSet<IpNetwork>) -> bool {
        let is_masqueraded =
            |pool: &IpNetwork| self.gateway.masquerades.contains(&(link.to_owned(), *pool));
        pools.is_subset(&self.ruled) && self.gateway.is_intact && pools.iter().all(is_masqueraded)
    }

    /// Returns the pools of the egress link whose network end is `inner`. Returns `None` unless the
    /// host end is up, and the host routes and masquerades all of these pools.
    fn served_pools(&self, inner: &Link) -> Option<BTreeSet<IpNetwork>> {
        let outer = self.links.iter().find(|outer| are_pair(outer, inner))?;
        let routes: Vec<_> = self.routes.iter().filter(|entry| entry.link == outer.index).collect();
        let masqueraded = self.gateway.masquerades.iter().filter(|(link, _)| *link == outer.name);
        let mut pools: BTreeSet<IpNetwork> = masqueraded.map(|(_, pool)| *pool).collect();
        pools.extend(routes.iter().map(|entry| entry.route.to));
        let mut wanted = pools.iter().flat_map(|pool| pool_routes(*pool, outer.index));
        let routed = wanted.all(|wanted| {
            routes.iter().any(|there| there.table == wanted.table && there.route == wanted.route)
        });
        let whole = self.forwards && outer.up && outer.mtu == inner.mtu && !pools.is_empty();
        (whole && routed && self.has_rules(&outer.name, &pools)).then_some(pools)
    }
}

/// Reads one network on this thread's host, given the pin directory and the namespace's name.
/// Unlike an executor, it changes nothing. A missing network gives an empty result.
///
/// # Errors
/// Without root.
pub async fn observe_network(pins: &Path, name: &str) -> Result<ObservedNamespace, NetlinkError> {
    let own = Namespace::current()?;
    let (mut connection, mut firewall) =
        (Connection::open(&own).await?, Firewall::open(&own).await?);
    let outside = host(&own, &mut connection, &mut firewall).await?;
    let Ok(inside) = Namespace::open(pins.join(name)) else { return Ok(Default::default()) };
    let wireguard = Namespace::open(pins.join(weft_planner::wireguard::NAMESPACE)).ok();
    network(&mut Connection::open(&inside).await?, &outside, wireguard.as_ref()).await
}

/// Reads a network's namespace. A device that is down or misconfigured is omitted, so that the
/// reconciler treats it as missing and repairs it.
pub(crate) async fn network(
    connection: &mut Connection,
    host: &ObservedHost,
    wireguard: Option<&Namespace>,
) -> Result<ObservedNamespace, NetlinkError> {
    let links = link::list_with_cached_ports(connection).await?;
    let encrypted = vxlan::origin_number(connection, wireguard).await?;
    let addresses = address::list(connection).await?;
    let mut observed = ObservedNamespace::default();
    let names: SortedMap<u32, &str> = links.iter().map(|l| (l.index, l.name.as_str())).collect();
    let master = |link: &Link| {
        let name = link.master.and_then(|index| names.get(&index));
        name.copied().unwrap_or_default().to_owned()
    };
    for link in &links {
        match link.kind.as_str() {
            "bridge" => {
                if let Some(bridge) = bridge(link, &addresses) {
                    observed.bridges.insert(link.name.clone(), bridge);
                }
            }
            "vxlan" => {
                if let Some(shape) = vxlan::observed(link, &master(link), encrypted) {
                    let fdb = fdb::list(connection, link.index).await?.into_iter().collect();
                    let neighbour_link =
                        link.master.filter(|_| shape.is_flooding()).unwrap_or(link.index);
                    let neighbours = neigh::list(connection, neighbour_link).await?;
                    let neighbours = neighbours.into_iter().collect();
                    let vxlan = ObservedVxlan { shape, fdb, neighbours };
                    observed.vxlans.insert(link.name.clone(), vxlan);
                }
            }
            "ifb" => {
                observed.shapers.insert(link.name.clone());
            }
            "veth" if link.group == GROUP => {
                let whole = egress_is_complete(connection, link, &addresses, host).await?;
                observed.way_out = whole.then(|| link.name.clone());
            }
            "veth" if link.group == fast_path::GROUP => {}
            "veth" => {
                let port =
                    ObservedPort { bridge: master(link), up: link.up, carrier: link.carrier };
                observed.ports.insert(link.name.clone(), port);
            }
            _ => {}
        }
    }
    if !observed.ports.is_empty() {
        let qdiscs = qdisc::list(connection).await?;
        let ports = links.iter().filter(|link| observed.ports.contains_key(&link.name));
        observed.rates = ports.filter_map(|port| rates(port, &links, &qdiscs)).collect();
    }
    Ok(observed)
}

/// Reads a port's effective bandwidth limits. The limit on traffic from the endpoint counts only if
/// the port's `ifb` device is up and the port redirects traffic to that device.
fn rates(port: &Link, links: &[Link], qdiscs: &Qdiscs) -> Option<(String, Rates)> {
    let of = |link: &Link| qdiscs.rates.get(&link.index).copied();
    let shaper = names::shaper_beside(&port.name);
    let shaper = links.iter().find(|link| link.name == shaper && link.up);
    let redirects = qdiscs.redirects.get(&port.index);
    let egress = shaper
        .filter(|shaper| redirects.is_some_and(|redirects| redirects.contains(&shaper.index)));
    let egress = egress.and_then(of);
    let rates = Rates { ingress: of(port), egress };
    (rates != Rates::default()).then(|| (port.name.clone(), rates))
}

fn bridge(link: &Link, addresses: &BTreeSet<(u32, IpNetwork)>) -> Option<Bridge> {
    let snoops = matches!(&link.data, Some(InfoData::Bridge(infos))
        if infos.contains(&InfoBridge::MulticastSnooping(true)));
    if !link.up || snoops {
        return None;
    }
    let own = addresses.iter().filter(|(index, _)| *index == link.index);
    Some(Bridge {
        name: link.name.clone(),
        mac: link.mac?,
        mtu: link.mtu,
        addresses: own.map(|(_, address)| *address).collect(),
    })
}

async fn egress_is_complete(
    connection: &mut Connection,
    link: &Link,
    addresses: &BTreeSet<(u32, IpNetwork)>,
    host: &ObservedHost,
) -> Result<bool, NetlinkError> {
    let Some(pools) = host.served_pools(link).filter(|_| link.carrier) else { return Ok(false) };
    let routes = route::list_on(connection, link.index).await?;
    let is_default_route = |entry: &Entry| entry.table == MAIN && entry.route.to.prefix() == 0;
    let addressed = addresses.iter().any(|(index, _)| *index == link.index);
    Ok(pools.iter().all(|pool| {
        let is_default = |e: &Entry| is_default_route(e) && e.route.to.is_ipv6() == pool.is_ipv6();
        routes.iter().any(is_default) && (addressed || pool.is_ipv6())
    }))
}
