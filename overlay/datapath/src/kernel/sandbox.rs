//! Configures interfaces in a sandbox, and moves them in and out.

use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use ipnetwork::IpNetwork;
use rtnetlink::{LinkMessageBuilder, LinkUnspec};
use weft_api::Mac;
use weft_planner::op::Route;

use super::connection::Connection;
use super::error::NetlinkError;
use super::identifiers::reply_table;
use super::namespace::Namespace;
use super::route::{self, Entry, MAIN, Onlink};
use super::{address, link, neigh, sysctl};

/// Neighbour resolution is retried at this interval, for one second in total.
///
/// A container may send a packet before this host has the neighbour entry for the destination. The
/// default interval of one second would delay that packet. The retries are cheap, because the local
/// VXLAN device answers them.
const NEIGHBOUR_RETRY: Duration = Duration::from_millis(20);
const NEIGHBOUR_RETRIES: u32 = 50;

/// The desired configuration of an interface in a sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// Its name in the sandbox.
    pub ifname: String,
    /// The interface's MAC; `None` keeps the current MAC.
    pub mac: Option<Mac>,
    /// The interface's MTU in bytes; `None` keeps the current MTU.
    pub mtu: Option<u32>,
    /// Addresses with prefix lengths.
    pub addresses: Vec<IpNetwork>,
    /// Default and static routes.
    pub routes: Vec<Route>,
}

/// Adds addresses and routes to an interface in the sandbox, and sets it and `lo` up. The
/// container's own settings stay, as do routes that were moved to another table.
///
/// # Errors
/// [`NetlinkError::NoLink`] when the interface does not exist. Also when a next hop is unreachable.
pub async fn configure(
    connection: &mut Connection,
    namespace: &Namespace,
    wanted: &Interface,
) -> Result<(), NetlinkError> {
    link::set_up(connection, "lo").await?;
    if wanted.addresses.iter().any(IpNetwork::is_ipv6) {
        // Enable IPv6 on the interface. Container runtimes disable IPv6 in sandboxes, and the
        // kernel would then refuse the address.
        let key = |name: &str| format!("ipv6/conf/{}/{name}", wanted.ifname);
        sysctl::write_all(namespace, &[(key("disable_ipv6"), "0"), (key("accept_ra"), "0")])?;
    }
    let mut change = LinkMessageBuilder::<LinkUnspec>::new().name(&wanted.ifname).up();
    if let Some(mtu) = wanted.mtu {
        change = change.mtu(mtu);
    }
    let found = link::get(connection, &wanted.ifname).await?;
    if let Some(mac) = wanted.mac.filter(|mac| found.mac != Some(*mac)) {
        change = change.address(mac.octets().to_vec());
    }
    link::set(connection, &wanted.ifname, change).await?;
    set_neighbour_retries(connection, found.index, wanted).await;
    for address in &wanted.addresses {
        address::add(connection, found.index, *address).await?;
    }
    let there = route::list(connection).await?;
    let is_there = |wanted: &Route| {
        let own =
            there.iter().filter(|it| it.link == found.index && it.table != reply_table(it.link));
        own.into_iter().any(|entry| entry.route.to == wanted.to && entry.route.via == wanted.via)
    };
    let missing = wanted.routes.iter().filter(|route| !is_there(route));
    // Add the routes without a next hop first, because another route's next hop may be reachable
    // only through one of them.
    let (on_link, via): (Vec<_>, Vec<_>) = missing.partition(|r| r.via.is_none());
    for wanted_route in on_link.into_iter().chain(via) {
        let within = |via| wanted.addresses.iter().any(|address| address.contains(via));
        let onlink = match wanted_route.via {
            Some(via) if !within(via) => Onlink::Yes,
            _ => Onlink::No,
        };
        let route = wanted_route.clone();
        let entry = Entry { route, link: found.index, table: MAIN, onlink };
        route::replace(connection, &entry).await?;
    }
    Ok(())
}

/// Speeds up neighbour retries. On failure the kernel's defaults stay, which are only slower.
async fn set_neighbour_retries(connection: &mut Connection, link: u32, wanted: &Interface) {
    let first = |is_ipv4| wanted.addresses.iter().find(|address| address.is_ipv4() == is_ipv4);
    for address in [first(true), first(false)].into_iter().flatten() {
        let retries = (NEIGHBOUR_RETRY, NEIGHBOUR_RETRIES);
        if let Err(error) = neigh::set_retries(connection, link, address.ip(), retries).await {
            tracing::debug!(%error, "cannot shorten the neighbour retry interval");
        }
    }
}

/// Moves a link from another namespace into the sandbox, renames it and configures it: `ip link set
/// NAME netns SANDBOX name IFNAME`. On failure, it is moved back under its old name.
///
/// # Errors
/// [`NetlinkError::InterfaceExists`] when the sandbox has an interface of the new name. Nothing was
/// changed.
pub async fn move_in(
    from: (&mut Connection, &Namespace),
    name: &str,
    sandbox: &Namespace,
    wanted: &Interface,
) -> Result<(), NetlinkError> {
    let (connection, origin) = from;
    let mut inside = Connection::open(sandbox).await?;
    if link::find(&mut inside, &wanted.ifname).await?.is_some() {
        return Err(exists(&wanted.ifname, sandbox));
    }
    relocate(connection, name, sandbox, &wanted.ifname).await?;
    let configured = configure(&mut inside, sandbox, wanted).await;
    if configured.is_err() {
        // Report the original error, not a cleanup error.
        let _ = relocate(&mut inside, &wanted.ifname, origin, name).await;
    }
    configured
}

/// Moves a link back out of a sandbox: `ip link set IFNAME netns HOST name NAME`.
///
/// # Errors
/// When the link does not exist, or the name is taken in the target namespace.
pub async fn move_out(
    sandbox: &Namespace,
    ifname: &str,
    to: &Namespace,
    name: &str,
) -> Result<(), NetlinkError> {
    let mut inside = Connection::open(sandbox).await?;
    relocate(&mut inside, ifname, to, name).await
}

async fn relocate(
    connection: &mut Connection,
    name: &str,
    to: &Namespace,
    new_name: &str,
) -> Result<(), NetlinkError> {
    let index = link::get(connection, name).await?.index;
    let base = LinkMessageBuilder::<LinkUnspec>::new().ifindex(index);
    let change = base.name(new_name).setns_by_fd(to.as_fd().as_raw_fd());
    link::set(connection, name, change).await
}

/// Returns the first interface name among `PREFIX0`, `PREFIX1`, … that is free in the sandbox.
/// Third-party network drivers supply only the prefix.
///
/// # Errors
/// When the kernel refuses to list the links.
pub async fn free_name(connection: &mut Connection, prefix: &str) -> Result<String, NetlinkError> {
    let taken: Vec<String> = link::list(connection).await?.into_iter().map(|l| l.name).collect();
    let mut candidates = (0u32..).map(|number| format!("{prefix}{number}"));
    Ok(candidates.find(|name| !taken.contains(name)).expect("there are fewer links than numbers"))
}

pub(crate) fn exists(ifname: &str, sandbox: &Namespace) -> NetlinkError {
    NetlinkError::InterfaceExists { ifname: ifname.to_owned(), sandbox: sandbox.path().to_owned() }
}
