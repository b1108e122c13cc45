//! Inspects the host's own network configuration and its kernel's features.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use ipnetwork::IpNetwork;
use weft_api::{Mac, Vni};
use weft_planner::op::{Bridge, Egress, Flooded, Origin, Vxlan};

use super::egress;
use crate::firewall::{Firewall, Obstacle};
use crate::kernel::connection::{Connection, Side};
use crate::kernel::error::NetlinkError;
use crate::kernel::identifiers::TABLES;
use crate::kernel::link::{self, Link};
use crate::kernel::namespace::{Namespace, make_anonymous};
use crate::kernel::{address, bridge, route, tc, veth, vxlan};

/// Finds the link that has an address, if any. The tunnel MTU derives from this link's MTU.
///
/// # Errors
/// When the kernel query fails.
pub async fn find(connection: &mut Connection, ip: IpAddr) -> Result<Option<Link>, NetlinkError> {
    let addresses = address::list_family(connection, address::family(ip)).await?;
    let Some((index, _)) = addresses.into_iter().find(|(_, address)| address.ip() == ip) else {
        return Ok(None);
    };
    link::find_by_index(connection, index).await
}

/// The state of a link's transmit queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Queue {
    /// The bytes that wait to be sent.
    pub backlog_bytes: u32,
    /// The packets dropped since the qdisc was created. The counter wraps.
    pub drops: u32,
}

/// Reads the statistics of a link's root qdisc: `tc -s qdisc show dev LINK root`.
///
/// # Errors
/// When the kernel query fails.
pub async fn queue(connection: &mut Connection, link: u32) -> Result<Queue, NetlinkError> {
    let stats = tc::root_stats(connection, link).await?;
    Ok(stats.map(|of| Queue { backlog_bytes: of.backlog, drops: of.drops }).unwrap_or_default())
}

/// Lists the host's addresses, except loopback and link-local ones.
///
/// # Errors
/// When the kernel query fails.
pub async fn addresses(connection: &mut Connection) -> Result<BTreeSet<IpNetwork>, NetlinkError> {
    let addresses = address::list(connection).await?.into_iter().map(|(_, address)| address);
    Ok(addresses.filter(|address| !is_local(address.ip())).collect())
}

/// The prefixes that a host reaches without Weft.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reach {
    /// Directly connected prefixes, including those of the host's own addresses.
    pub on_link: BTreeSet<IpNetwork>,
    /// Prefixes that are reached through a router or a tunnel.
    pub routed: BTreeSet<IpNetwork>,
}

/// Reads the prefixes that the host reaches by its addresses and routes. Omits Weft's routes,
/// default routes and link-local prefixes.
///
/// # Errors
/// When the kernel query fails.
pub async fn reach(connection: &mut Connection) -> Result<Reach, NetlinkError> {
    let links = link::list(connection).await?;
    let resolves = |index| links.iter().any(|link| link.index == index && link.resolves);
    let whole = |prefix: IpNetwork| IpNetwork::new(prefix.network(), prefix.prefix()).ok();
    let counts = |prefix: &IpNetwork| prefix.prefix() > 0 && !is_local(prefix.ip());
    let mut reach = Reach::default();
    reach.on_link.extend(addresses(connection).await?.into_iter().filter_map(whole));
    let is_ours = |entry: &route::Entry| {
        let of_pool =
            links.iter().any(|link| link.index == entry.link && link.group == egress::GROUP);
        entry.table == egress::TABLE || of_pool
    };
    let routes = route::list(connection).await?.into_iter();
    for entry in routes.filter(|entry| !is_ours(entry) && counts(&entry.route.to)) {
        let is_neighbour = entry.route.via.is_none() && resolves(entry.link);
        let prefixes = if is_neighbour { &mut reach.on_link } else { &mut reach.routed };
        prefixes.extend(whole(entry.route.to));
    }
    reach.routed.retain(|prefix| !reach.on_link.contains(prefix));
    Ok(reach)
}

/// Lists the prefixes that the host routes or has an address in. Omits Weft's tables, default
/// routes and link-local prefixes. [`reach`] also separates on-link from routed prefixes.
///
/// # Errors
/// When the kernel query fails.
pub async fn prefixes(connection: &mut Connection) -> Result<BTreeSet<IpNetwork>, NetlinkError> {
    let mut prefixes: BTreeSet<IpNetwork> = addresses(connection).await?;
    let routes = route::list(connection).await?.into_iter();
    prefixes.extend(routes.filter(|entry| !TABLES.contains(&entry.table)).map(|e| e.route.to));
    prefixes.retain(|prefix| prefix.prefix() > 0 && !is_local(prefix.ip()));
    let networks =
        prefixes.into_iter().filter_map(|p| IpNetwork::new(p.network(), p.prefix()).ok());
    Ok(networks.collect())
}

pub(crate) fn is_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local() || ip.is_multicast(),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unicast_link_local() || ip.is_multicast(),
    }
}

/// Lists the third-party firewall chains that drop forwarded packets.
///
/// # Errors
/// When the kernel has no nftables.
pub async fn obstacles(host: &Namespace) -> Result<BTreeSet<Obstacle>, NetlinkError> {
    Firewall::open(host).await?.obstacles().await
}

/// A kernel feature that the overlay needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FeatureKind {
    /// Network namespaces, in which the other features are tested.
    Namespaces,
    /// Bridges.
    Bridge,
    /// Pairs of veth devices.
    Veth,
    /// VXLAN between IPv4 addresses.
    VxlanIpv4,
    /// VXLAN between IPv6 addresses.
    VxlanIpv6,
    /// The routing rules and nftables rules for egress.
    Egress,
}

impl FeatureKind {
    /// Returns the feature's name, for example "VXLAN over IPv6".
    pub const fn name(self) -> &'static str {
        match self {
            Self::Namespaces => "namespaces",
            Self::Bridge => "bridge",
            Self::Veth => "veth",
            Self::VxlanIpv4 => "VXLAN over IPv4",
            Self::VxlanIpv6 => "VXLAN over IPv6",
            Self::Egress => "routing rules and masquerade by nftables",
        }
    }
}

/// Tests all features that the overlay needs, in temporary namespaces.
///
/// # Errors
/// When no namespace can be created, for example without root.
pub async fn test_features() -> Result<Vec<(FeatureKind, Result<(), NetlinkError>)>, NetlinkError> {
    let (host, network) = (make_anonymous()?, make_anonymous()?);
    let mut outside = Connection::open(&host).await?;
    let mut inside = Connection::open(&network).await?;
    let mut features = Vec::new();
    let mut add = |kind, outcome| features.push((kind, outcome));

    let mtu = 1400;
    let mac = Mac::from_bytes([2, 0, 0, 0, 0, 1]);
    let shape = Bridge { name: "probe".to_owned(), mac, mtu, addresses: Vec::new() };
    add(FeatureKind::Bridge, bridge::ensure(&mut inside, &shape).await);
    let (near, far) = (veth::End::named("near"), veth::End::named("far"));
    add(FeatureKind::Veth, veth::create(&mut outside, &near, &far, &network, mtu).await);
    for (kind, device, local) in [
        (FeatureKind::VxlanIpv4, "vx4", IpAddr::V4(Ipv4Addr::LOCALHOST)),
        (FeatureKind::VxlanIpv6, "vx6", IpAddr::V6(std::net::Ipv6Addr::LOCALHOST)),
    ] {
        let vni = Vni::new(u32::from(local.is_ipv6()) + 1).expect("1 and 2 are VNIs");
        let bridge = shape.name.clone();
        let origin = Origin::Host;
        let (name_of, floods) = (device.to_owned(), Flooded::Nothing);
        let wanted = Vxlan { name: name_of, vni, port: 4789, local, mtu, bridge, origin, floods };
        add(kind, vxlan::ensure(&mut outside, &mut inside, &network, &wanted).await);
    }
    let pools = ["10.0.0.0/8", "fd00::/8"].map(|pool| pool.parse().expect("a pool"));
    let egress = Egress {
        host_link: "probe-h".to_owned(),
        network_link: "probe-n".to_owned(),
        mtu,
        pools: pools.to_vec(),
    };
    let outcome = match Firewall::open(&host).await {
        Ok(mut firewall) => {
            let host = Side { connection: &mut outside, namespace: &host };
            let network = Side { connection: &mut inside, namespace: &network };
            egress::ensure(host, network, &mut firewall, &egress, egress::HostRules::Unknown, ())
                .await
        }
        Err(error) => Err(error),
    };
    add(FeatureKind::Egress, outcome);
    Ok(features)
}
