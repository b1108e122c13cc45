//! Addresses of links.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use nix::errno::Errno;

use super::connection::Connection;
use super::error::{NetlinkError, Tolerate};

pub(crate) fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn message(index: u32, address: IpNetwork) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(address.ip());
    message.header.prefix_len = address.prefix();
    message.header.index = index;
    message.attributes.push(AddressAttribute::Local(address.ip()));
    message.attributes.push(AddressAttribute::Address(address.ip()));
    if address.is_ipv6() {
        // Skip duplicate address detection. Allocated addresses are already unique, and detection
        // takes a second, during which packets would be dropped.
        message.header.flags = AddressHeaderFlags::NoDad;
        message.attributes.push(AddressAttribute::Flags(AddressFlags::NoDad));
    }
    message
}

/// Adds an address if it is missing, for IPv6 without duplicate address detection: `ip address
/// replace ADDRESS dev NAME nodad`.
///
/// # Errors
/// When the link is absent, or IPv6 is off on it.
pub async fn add(
    connection: &mut Connection,
    index: u32,
    address: IpNetwork,
) -> Result<(), NetlinkError> {
    let request = RouteNetlinkMessage::NewAddress(message(index, address));
    let doing = || format!("add address {address}");
    connection.change(doing, (request, NLM_F_CREATE | NLM_F_REPLACE)).await
}

/// Removes an address if it exists: `ip address delete ADDRESS dev NAME`.
///
/// # Errors
/// When the kernel refuses.
pub async fn remove(
    connection: &mut Connection,
    index: u32,
    address: IpNetwork,
) -> Result<(), NetlinkError> {
    let request = RouteNetlinkMessage::DelAddress(message(index, address));
    let removed = connection.change(|| format!("remove address {address}"), (request, 0)).await;
    removed.tolerate(&[Errno::EADDRNOTAVAIL, Errno::ENODEV])
}

/// Lists all addresses except IPv6 link-local ones, by link index: `ip address show`.
///
/// # Errors
/// When the kernel refuses.
pub async fn list(connection: &mut Connection) -> Result<BTreeSet<(u32, IpNetwork)>, NetlinkError> {
    list_family(connection, AddressFamily::Unspec).await
}

/// Like [`list`], for one address family: `ip -4 address show`.
pub(crate) async fn list_family(
    connection: &mut Connection,
    family: AddressFamily,
) -> Result<BTreeSet<(u32, IpNetwork)>, NetlinkError> {
    let mut message = AddressMessage::default();
    message.header.family = family;
    let request = RouteNetlinkMessage::GetAddress(message);
    let found = connection.dump(|| "list addresses".to_owned(), request).await?;
    Ok(found.into_iter().filter_map(decode).collect())
}

fn decode(message: RouteNetlinkMessage) -> Option<(u32, IpNetwork)> {
    let RouteNetlinkMessage::NewAddress(message) = message else { return None };
    if message.header.family == AddressFamily::Inet6 && message.header.scope == AddressScope::Link {
        return None;
    }
    // For IPv4, `Local` is the link's own address and `Address` is the point-to-point peer's. IPv6
    // uses only `Address`.
    let mut own = None;
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(ip) => own = Some(*ip),
            AddressAttribute::Address(ip) => own = own.or(Some(*ip)),
            _ => {}
        }
    }
    Some((message.header.index, IpNetwork::new(own?, message.header.prefix_len).ok()?))
}

/// Gives a link exactly these addresses.
pub(crate) async fn ensure_exactly(
    connection: &mut Connection,
    index: u32,
    wanted: &[IpNetwork],
) -> Result<(), NetlinkError> {
    let present: BTreeSet<IpNetwork> =
        list(connection).await?.into_iter().filter(|(i, _)| *i == index).map(|(_, a)| a).collect();
    for address in wanted.iter().filter(|address| !present.contains(address)) {
        add(connection, index, *address).await?;
    }
    for address in present.iter().filter(|address| !wanted.contains(address)) {
        remove(connection, index, *address).await?;
    }
    Ok(())
}
