//! Inspects a container's network namespace from the host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;

use weft_agent_diagnostics::trace::side::{ContainerState, Interface};
use weft_api::Mac;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::link::{self, Link};
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::kernel::{address, neigh, route};
use weft_datapath::routing::uplink;
use weft_node::endpoints::{Endpoint, PlacedBy};

/// Identifies an endpoint's interface in its namespace.
pub(super) struct InterfaceId {
    pub(super) mac: Option<Mac>,
    /// The interface's name, if Weft assigned it.
    pub(super) ifname: Option<String>,
    pub(super) addresses: Vec<IpAddr>,
}

impl InterfaceId {
    pub(super) fn of(endpoint: &Endpoint) -> Self {
        let sandbox = endpoint.sandbox.as_ref();
        Self {
            mac: endpoint.mac,
            ifname: sandbox.filter(|s| s.placed_by == PlacedBy::Driver).map(|s| s.ifname.clone()),
            addresses: endpoint.addresses().map(|address| address.ip()).collect(),
        }
    }
}

/// Lists the addresses of all interfaces, except loopback and IPv6 link-local addresses.
pub(super) async fn addresses(namespace: &Namespace) -> BTreeSet<IpAddr> {
    let all = async { address::list(&mut Connection::open(namespace).await?).await };
    let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let all = all.await.unwrap_or_default().into_iter().map(|(_, address)| address.ip());
    all.filter(|ip| !ip.is_loopback() && !is_link_local(ip)).collect()
}

/// Lists this host's [`addresses`].
pub(super) async fn host_addresses() -> BTreeSet<IpAddr> {
    let Ok(host) = Namespace::current() else { return BTreeSet::new() };
    addresses(&host).await
}

/// Inspects a namespace without changing it. Also returns the interface's MAC.
pub(super) async fn inspect(
    namespace: &Namespace,
    placed: &InterfaceId,
    to: &[IpAddr],
) -> (ContainerState, Option<Mac>) {
    match try_inspect(namespace, placed, to).await {
        Ok(Some((interface, mac))) => (ContainerState::Interface(interface), mac),
        Ok(None) => (ContainerState::Bare, None),
        Err(error) => (ContainerState::Hidden(error.to_string()), None),
    }
}

/// Returns the next hop to an address, if ARP or neighbour discovery for it got no reply.
pub(super) async fn unresolved(namespace: &Namespace, to: IpAddr) -> Option<IpAddr> {
    let mut connection = Connection::open(namespace).await.ok()?;
    let way = route::route_to(&mut connection, to).await.ok()??;
    let next = way.via.unwrap_or(to);
    let neighbours = neigh::remembered(&mut connection, way.link).await.ok()?;
    neighbours.iter().any(|one| one.ip == next && one.mac.is_none()).then_some(next)
}

/// Reads the drop counter of the root qdisc of a container's interface, if that is possible.
pub(super) async fn qdisc_drops(namespace: Option<&Namespace>, of: &ContainerState) -> Option<u32> {
    let ContainerState::Interface(interface) = of else { return None };
    let mut connection = Connection::open(namespace?).await.ok()?;
    Some(uplink::queue(&mut connection, interface.index).await.ok()?.drops)
}

/// Opens the namespace of a container.
pub(super) fn open(endpoint: &Endpoint) -> Result<Namespace, ContainerState> {
    let sandbox = endpoint.sandbox.as_ref().ok_or(ContainerState::Nowhere)?;
    Namespace::open(Path::new(&sandbox.key)).map_err(|error| {
        let is_gone =
            matches!(error, NetlinkError::NamespaceGone(_) | NetlinkError::NotNamespace(_));
        if is_gone { ContainerState::Gone } else { ContainerState::Hidden(error.to_string()) }
    })
}

async fn try_inspect(
    namespace: &Namespace,
    placed: &InterfaceId,
    to: &[IpAddr],
) -> Result<Option<(Interface, Option<Mac>)>, NetlinkError> {
    let mut connection = Connection::open(namespace).await?;
    let links = link::list(&mut connection).await?;
    let has_mac = |link: &&Link| placed.mac.is_some() && link.mac == placed.mac;
    let has_name = |link: &&Link| Some(&link.name) == placed.ifname.as_ref();
    let addresses = address::list(&mut connection).await?;
    let has_address = |link: &&Link| {
        addresses.iter().any(|(of, one)| *of == link.index && placed.addresses.contains(&one.ip()))
    };
    let found = links.iter().find(has_mac).or_else(|| links.iter().find(has_name));
    let found = found.or_else(|| links.iter().find(has_address));
    let Some(Link { index, name, up, mtu, mac, .. }) = found.cloned() else { return Ok(None) };
    let own = addresses.into_iter().filter(|(link, _)| *link == index);
    let mut ways = BTreeMap::new();
    for ip in to {
        ways.insert(*ip, route::route_to(&mut connection, *ip).await?);
    }
    let memory = neigh::remembered(&mut connection, index).await?;
    let addresses = own.map(|(_, address)| address.ip()).collect();
    Ok(Some((Interface { name, index, up, mtu, addresses, ways, memory }, mac)))
}
