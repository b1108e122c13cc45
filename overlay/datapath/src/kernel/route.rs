//! Routes.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric,
    RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::errno::Errno;
use weft_api::cidr::default_prefix;
use weft_collections::SortedMap;
use weft_planner::op::Route;

use super::address::family;
use super::connection::Connection;
use super::error::{NetlinkError, Tolerate};
use super::identifiers::{POOL_METRIC, TABLES};

/// The errors of a route lookup for an unreachable address. The last three are for a packet that
/// fails the reverse path filter, a deleted input link, and a kernel without IPv6.
const UNREACHABLE: [Errno; 7] = [
    Errno::ENETUNREACH,
    Errno::EHOSTUNREACH,
    Errno::EACCES,
    Errno::EINVAL,
    Errno::EXDEV,
    Errno::ENODEV,
    Errno::EOPNOTSUPP,
];

const BLOCKING: [RouteType; 3] =
    [RouteType::BlackHole, RouteType::Unreachable, RouteType::Prohibit];

/// The main routing table.
pub const MAIN: u32 = RouteHeader::RT_TABLE_MAIN as u32;
/// The table of the host's own addresses.
pub(crate) const LOCAL: u32 = 255;

/// A kernel route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// Destination and next hop.
    pub route: Route,
    /// Index of the link.
    pub link: u32,
    /// Table; [`MAIN`] by default.
    pub table: u32,
    /// The next hop need not be in a prefix of the link.
    pub onlink: Onlink,
}

/// The route's `onlink` flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Onlink {
    /// The next hop must be inside one of the link's subnets.
    No,
    /// The next hop is assumed to be on the link.
    Yes,
}

/// The route protocol for a table. Routes in Weft's own tables use `kernel`, because
/// systemd-networkd deletes all other routes that it did not create.
fn protocol(table: u32) -> RouteProtocol {
    if TABLES.contains(&table) { RouteProtocol::Kernel } else { RouteProtocol::Static }
}

pub(crate) fn message(entry: &Entry) -> RouteMessage {
    let mut message = RouteMessage::default();
    let to = entry.route.to;
    message.header.address_family = family(to.ip());
    message.header.destination_prefix_length = to.prefix();
    message.header.protocol = protocol(entry.table);
    message.header.kind = RouteType::Unicast;
    message.header.scope = match entry.route.via {
        None if to.is_ipv4() => RouteScope::Link,
        _ => RouteScope::Universe,
    };
    if to.prefix() > 0 {
        message.attributes.push(RouteAttribute::Destination(to.network().into()));
    }
    if let Some(via) = entry.route.via {
        message.attributes.push(RouteAttribute::Gateway(via.into()));
        if entry.onlink == Onlink::Yes {
            message.header.flags = RouteFlags::OnLink;
        }
    }
    message.attributes.push(RouteAttribute::Oif(entry.link));
    message.attributes.push(RouteAttribute::Table(entry.table));
    message
}

fn describe(entry: &Entry) -> String {
    match entry.route.via {
        Some(via) => format!("route to {} via {via}", entry.route.to),
        None => format!("route to {}", entry.route.to),
    }
}

/// Sets a route, replacing the table's route to that destination: `ip route replace TO via VIA dev
/// NAME table TABLE`.
///
/// # Errors
/// When the next hop is not reachable by the link.
pub async fn replace(connection: &mut Connection, entry: &Entry) -> Result<(), NetlinkError> {
    let request = RouteNetlinkMessage::NewRoute(message(entry));
    let doing = || format!("set {}", describe(entry));
    connection.change(doing, (request, NLM_F_CREATE | NLM_F_REPLACE)).await
}

/// Sets a default route with a metric: `ip route replace default via VIA dev LINK metric METRIC`.
///
/// # Errors
/// When the next hop is not reachable by the link.
pub async fn replace_default(
    connection: &mut Connection,
    link: u32,
    via: IpAddr,
    metric: u32,
) -> Result<(), NetlinkError> {
    let route = Route { to: default_prefix(via), via: Some(via) };
    let entry = Entry { route, link, table: MAIN, onlink: Onlink::No };
    let mut message = message(&entry);
    message.attributes.push(RouteAttribute::Priority(metric));
    let request = (RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE | NLM_F_REPLACE);
    connection.change(|| format!("set {}", describe(&entry)), request).await
}

/// A route of the main table without a gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LinkRoute {
    pub(crate) to: IpNetwork,
    pub(crate) link: u32,
    /// The preferred source address.
    pub(crate) source: Option<IpAddr>,
    pub(crate) mtu: Option<u32>,
}

impl LinkRoute {
    pub(crate) fn entry(&self) -> Entry {
        let route = Route { to: self.to, via: None };
        Entry { route, link: self.link, table: MAIN, onlink: Onlink::No }
    }
}

/// `ip route replace TO dev LINK src SOURCE mtu MTU`.
pub(crate) async fn replace_on_link(
    connection: &mut Connection,
    route: &LinkRoute,
) -> Result<(), NetlinkError> {
    let mut message = message(&route.entry());
    message.attributes.extend(route.source.map(|it| RouteAttribute::PrefSource(it.into())));
    let metrics = route.mtu.map(|mtu| vec![RouteMetric::Mtu(mtu)]);
    message.attributes.extend(metrics.map(RouteAttribute::Metrics));
    let request = (RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE | NLM_F_REPLACE);
    connection.change(|| format!("set the route to {}", route.to), request).await
}

/// `ip route show protocol static`.
pub(crate) async fn list_static(
    connection: &mut Connection,
) -> Result<Vec<LinkRoute>, NetlinkError> {
    let all = dump(connection, None).await?.into_iter();
    let found = all.filter(|it| it.table == MAIN && it.protocol == RouteProtocol::Static);
    let route = |Destination { to, link, source, mtu, .. }| {
        Some(LinkRoute { to, link: link?, source, mtu })
    };
    Ok(found.filter_map(route).collect())
}

/// Removes a route if it exists: `ip route delete TO dev NAME table TABLE`.
///
/// # Errors
/// When the kernel refuses.
pub async fn remove(connection: &mut Connection, entry: &Entry) -> Result<(), NetlinkError> {
    let request = RouteNetlinkMessage::DelRoute(message(entry));
    let removed = connection.change(|| format!("remove {}", describe(entry)), (request, 0)).await;
    removed.tolerate(&[Errno::ESRCH, Errno::ENODEV])
}

/// Makes `wanted` the only routes of type `kind` in one of Weft's tables:
/// `ip route replace TYPE TO table TABLE`. The type must be one without a next hop, such as
/// `throw`.
pub(crate) async fn set_all(
    connection: &mut Connection,
    table: u32,
    kind: RouteType,
    wanted: &BTreeSet<IpNetwork>,
) -> Result<(), NetlinkError> {
    let message = |to: &IpNetwork, protocol| {
        let mut message = RouteMessage::default();
        message.header.address_family = family(to.ip());
        message.header.destination_prefix_length = to.prefix();
        message.header.protocol = protocol;
        message.header.kind = kind;
        message.attributes.push(RouteAttribute::Destination(to.network().into()));
        message.attributes.push(RouteAttribute::Table(table));
        message
    };
    let present = destinations(connection, table, &[kind]).await?;
    for to in wanted.iter().filter(|to| present.get(to) != Some(&protocol(table))) {
        let request = RouteNetlinkMessage::NewRoute(message(to, protocol(table)));
        let doing = || format!("set the route to {to} in table {table}");
        connection.change(doing, (request, NLM_F_CREATE | NLM_F_REPLACE)).await?;
    }
    for (to, protocol) in present.iter().filter(|(to, _)| !wanted.contains(to)) {
        let request = RouteNetlinkMessage::DelRoute(message(to, *protocol));
        let doing = || format!("remove the route to {to} from table {table}");
        connection.change(doing, (request, 0)).await.tolerate(&[Errno::ESRCH])?;
    }
    Ok(())
}

/// Reads the destinations of a table's `blackhole`, `unreachable` and `prohibit` routes.
pub(crate) async fn blocking(
    connection: &mut Connection,
    table: u32,
) -> Result<BTreeSet<IpNetwork>, NetlinkError> {
    Ok(destinations(connection, table, &BLOCKING).await?.into_keys().collect())
}

async fn destinations(
    connection: &mut Connection,
    table: u32,
    kinds: &[RouteType],
) -> Result<SortedMap<IpNetwork, RouteProtocol>, NetlinkError> {
    let all = dump(connection, None).await?.into_iter();
    let found = all.filter(|route| route.table == table && kinds.contains(&route.kind));
    Ok(found.map(|route| (route.to, route.protocol)).collect())
}

/// A route of any type.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Destination {
    pub(crate) to: IpNetwork,
    pub(crate) table: u32,
    pub(crate) kind: RouteType,
    protocol: RouteProtocol,
    pub(super) metric: u32,
    /// `None` if the route has no next hop, or several.
    pub(super) link: Option<u32>,
    pub(super) via: Option<IpAddr>,
    source: Option<IpAddr>,
    mtu: Option<u32>,
    onlink: Onlink,
}

impl Destination {
    pub(crate) fn blocks(&self) -> bool {
        BLOCKING.contains(&self.kind)
    }

    pub(super) fn is_default(&self) -> bool {
        self.table == MAIN && self.to.prefix() == 0
    }

    /// `None` unless this is a unicast route with an output link.
    fn entry(self) -> Option<Entry> {
        let Self { to, table, kind, link, via, onlink, .. } = self;
        let link = link.filter(|_| kind == RouteType::Unicast)?;
        Some(Entry { route: Route { to, via }, link, table, onlink })
    }

    fn decode(message: RouteNetlinkMessage) -> Option<Self> {
        let RouteNetlinkMessage::NewRoute(RouteMessage { header, attributes, .. }) = message else {
            return None;
        };
        let mut to = unspecified(header.address_family)?;
        let (mut table, mut metric) = (u32::from(header.table), 0);
        let (mut link, mut via, mut source, mut mtu) = (None, None, None, None);
        for attribute in &attributes {
            match attribute {
                RouteAttribute::Destination(address) => to = ip(address)?,
                RouteAttribute::Table(number) => table = *number,
                RouteAttribute::Priority(number) => metric = *number,
                RouteAttribute::Oif(index) => link = Some(*index),
                RouteAttribute::Gateway(address) => via = ip(address),
                RouteAttribute::PrefSource(address) => source = ip(address),
                RouteAttribute::Metrics(metrics) => {
                    for metric in metrics {
                        if let RouteMetric::Mtu(bytes) = metric {
                            mtu = Some(*bytes);
                        }
                    }
                }
                _ => {}
            }
        }
        let to = IpNetwork::new(to, header.destination_prefix_length).ok()?;
        let (kind, protocol) = (header.kind, header.protocol);
        let onlink =
            if header.flags.contains(RouteFlags::OnLink) { Onlink::Yes } else { Onlink::No };
        Some(Self { to, table, kind, protocol, metric, link, via, source, mtu, onlink })
    }
}

/// Reads the routes of all tables, except those that Weft added.
pub(crate) async fn of_others(
    connection: &mut Connection,
) -> Result<Vec<Destination>, NetlinkError> {
    Ok(by_owner(connection).await?.1)
}

/// Reads the routes of all tables: those that Weft added, and the others.
pub(crate) async fn by_owner(
    connection: &mut Connection,
) -> Result<(Vec<Destination>, Vec<Destination>), NetlinkError> {
    let all = dump(connection, None).await?.into_iter();
    let is_ours =
        |route: &Destination| TABLES.contains(&route.table) || route.metric == POOL_METRIC;
    Ok(all.partition(is_ours))
}

/// Reads the unicast routes with an output link, from all tables: `ip route show table all`.
///
/// # Errors
/// When the kernel refuses.
pub async fn list(connection: &mut Connection) -> Result<Vec<Entry>, NetlinkError> {
    Ok(dump(connection, None).await?.into_iter().filter_map(Destination::entry).collect())
}

/// Like [`list`], for one output link: `ip route show table all dev LINK`.
pub(crate) async fn list_on(
    connection: &mut Connection,
    link: u32,
) -> Result<Vec<Entry>, NetlinkError> {
    let found = match dump(connection, Some(link)).await {
        Err(error) if error.is(Errno::ENODEV) => Vec::new(),
        found => found?,
    };
    let entries = found.into_iter().filter_map(Destination::entry);
    Ok(entries.filter(|entry| entry.link == link).collect())
}

/// How a forwarded packet arrives.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Arrival {
    pub(crate) from: IpAddr,
    pub(crate) link: u32,
    pub(crate) mark: u32,
}

/// The route that the kernel selects for a packet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Resolved {
    pub(crate) link: u32,
    pub(crate) table: u32,
    /// The host's preferred source address.
    pub(crate) source: Option<IpAddr>,
    via: Option<IpAddr>,
}

/// `ip route get TO [from ADDRESS iif LINK mark MARK]`. `None` if there is no unicast route.
pub(crate) async fn resolve(
    connection: &mut Connection,
    to: IpAddr,
    arrival: Option<Arrival>,
) -> Result<Option<Resolved>, NetlinkError> {
    let mut message = RouteMessage::default();
    message.header.address_family = family(to);
    message.header.destination_prefix_length = IpNetwork::from(to).prefix();
    if to.is_ipv4() {
        message.header.flags = RouteFlags::LookupTable;
    }
    message.attributes.push(RouteAttribute::Destination(to.into()));
    if let Some(Arrival { from, link, mark }) = arrival {
        message.header.source_prefix_length = IpNetwork::from(from).prefix();
        message.attributes.push(RouteAttribute::Source(from.into()));
        message.attributes.extend([RouteAttribute::Iif(link), RouteAttribute::Mark(mark)]);
    }
    let request = (RouteNetlinkMessage::GetRoute(message), 0);
    let found = match connection.request(|| format!("look up the route to {to}"), request).await {
        Err(error) if UNREACHABLE.iter().any(|errno| error.is(*errno)) => return Ok(None),
        found => found?,
    };
    Ok(found.into_iter().filter_map(Destination::decode).find_map(|found| {
        let Entry { route, link, table, .. } = found.entry()?;
        Some(Resolved { link, table, source: found.source, via: route.via })
    }))
}

/// The result of a route lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RouteLookup {
    /// Index of the link.
    pub link: u32,
    /// The gateway; `None` if the address is on the link.
    pub via: Option<IpAddr>,
}

/// Looks up the route to an address: `ip route get ADDRESS`. `None` if there is no route.
///
/// # Errors
/// When the kernel refuses for another reason.
pub async fn route_to(
    connection: &mut Connection,
    ip: IpAddr,
) -> Result<Option<RouteLookup>, NetlinkError> {
    let found = resolve(connection, ip, None).await?;
    Ok(found.map(|Resolved { link, via, .. }| RouteLookup { link, via }))
}

/// Whether there is a default route in either address family.
///
/// # Errors
/// When the kernel refuses.
pub async fn has_default(connection: &mut Connection) -> Result<bool, NetlinkError> {
    // `list` would omit unreachable and multipath routes.
    Ok(dump(connection, None).await?.iter().any(Destination::is_default))
}

/// Whether the main table has a default route of any type in the address family of `address`.
///
/// # Errors
/// When the kernel refuses.
pub async fn has_default_for(
    connection: &mut Connection,
    address: IpAddr,
) -> Result<bool, NetlinkError> {
    let routes = dump(connection, None).await?;
    Ok(routes.iter().any(|route| route.is_default() && route.to.is_ipv4() == address.is_ipv4()))
}

async fn dump(
    connection: &mut Connection,
    link: Option<u32>,
) -> Result<Vec<Destination>, NetlinkError> {
    let mut found = Vec::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let mut message = RouteMessage::default();
        message.header.address_family = family;
        message.attributes.extend(link.map(RouteAttribute::Oif));
        let request = RouteNetlinkMessage::GetRoute(message);
        found.extend(connection.dump(|| "list routes".to_owned(), request).await?);
    }
    Ok(found.into_iter().filter_map(Destination::decode).collect())
}

/// The destination of a route that has no destination attribute.
pub(super) fn unspecified(family: AddressFamily) -> Option<IpAddr> {
    match family {
        AddressFamily::Inet => Some(Ipv4Addr::UNSPECIFIED.into()),
        AddressFamily::Inet6 => Some(Ipv6Addr::UNSPECIFIED.into()),
        _ => None,
    }
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        RouteAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    }
}

/// The prefix that covers the pool's whole address family: `0.0.0.0/0` or `::/0`.
pub(crate) fn everything(pool: IpNetwork) -> IpNetwork {
    default_prefix(pool.ip())
}
