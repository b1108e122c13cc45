//! Neighbour (ARP and NDP) entries.

use std::net::IpAddr;
use std::time::Duration;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::neighbour_table::{
    NeighbourTableAttribute, NeighbourTableMessage, NeighbourTableParameter,
};
use nix::errno::Errno;
use weft_api::Mac;
use weft_planner::op::Neighbour;

use super::address::family;
use super::connection::{Connection, Request};
use super::error::{NetlinkError, Tolerate};

/// The errors of a removal whose entry or device is already gone.
pub(crate) const ABSENT: [Errno; 2] = [Errno::ENOENT, Errno::ENODEV];

/// Sets the interval and the number of a link's requests to resolve a neighbour, in the address
/// family of `ip`: `ip ntable change name arp_cache dev LINK retrans MS mcast_probes COUNT`.
pub(crate) async fn set_retries(
    connection: &mut Connection,
    link: u32,
    ip: IpAddr,
    (interval, count): (Duration, u32),
) -> Result<(), NetlinkError> {
    let table = if ip.is_ipv4() { "arp_cache" } else { "ndisc_cache" };
    let mut message = NeighbourTableMessage::default();
    message.header.family = family(ip);
    message.attributes = vec![
        NeighbourTableAttribute::Name(table.to_owned()),
        NeighbourTableAttribute::Params(vec![
            NeighbourTableParameter::IfIndex(link),
            NeighbourTableParameter::RetransTime(interval.as_millis() as u64),
            NeighbourTableParameter::McastProbes(count),
        ]),
    ];
    let request = (RouteNetlinkMessage::SetNeighbourTable(message), 0);
    connection.change(|| format!("change the neighbour table `{table}`"), request).await
}

fn ip_of(address: &NeighbourAddress) -> Option<IpAddr> {
    match address {
        NeighbourAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        NeighbourAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    }
}

fn message(index: u32, ip: IpAddr, state: NeighbourState) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family(ip);
    message.header.ifindex = index;
    message.header.state = state;
    message.attributes.push(NeighbourAttribute::Destination(ip.into()));
    message
}

/// The request `ip neighbour replace IP lladdr MAC dev NAME nud permanent`.
pub(crate) fn replace_request(index: u32, entry: &Neighbour) -> Request<RouteNetlinkMessage> {
    let message = with_mac(index, entry, NeighbourState::Permanent);
    (message, NLM_F_CREATE | NLM_F_REPLACE)
}

fn with_mac(index: u32, entry: &Neighbour, state: NeighbourState) -> RouteNetlinkMessage {
    let mut message = message(index, entry.ip, state);
    let mac = entry.mac.octets().to_vec();
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac));
    RouteNetlinkMessage::NewNeighbour(message)
}

/// The request `ip neighbour delete IP dev NAME`.
pub(crate) fn remove_request(index: u32, entry: &Neighbour) -> Request<RouteNetlinkMessage> {
    let message = message(index, entry.ip, NeighbourState::Permanent);
    (RouteNetlinkMessage::DelNeighbour(message), 0)
}

/// Sets one neighbour: `ip neighbour replace IP lladdr MAC dev NAME nud permanent`.
///
/// # Errors
/// When the link is absent.
pub async fn replace(
    connection: &mut Connection,
    index: u32,
    entry: &Neighbour,
) -> Result<(), NetlinkError> {
    connection.change(|| format!("set neighbour {}", entry.ip), replace_request(index, entry)).await
}

/// Updates the MAC of a learned neighbour, if it exists, and marks it for confirmation on next use:
/// `ip neighbour change IP lladdr MAC dev NAME nud stale`.
///
/// # Errors
/// When the kernel refuses.
pub async fn correct(
    connection: &mut Connection,
    index: u32,
    entry: &Neighbour,
) -> Result<(), NetlinkError> {
    let request = (with_mac(index, entry, NeighbourState::Stale), NLM_F_REPLACE);
    let corrected = connection.change(|| format!("update neighbour {}", entry.ip), request).await;
    corrected.tolerate(&ABSENT)
}

/// Reads a link's permanent neighbours: `ip neighbour show dev NAME nud permanent`.
///
/// # Errors
/// When the kernel refuses.
pub async fn list(connection: &mut Connection, index: u32) -> Result<Vec<Neighbour>, NetlinkError> {
    let mut message = NeighbourMessage::default();
    message.attributes.push(NeighbourAttribute::IfIndex(index));
    let request = RouteNetlinkMessage::GetNeighbour(message);
    let found = connection.dump(|| "list neighbours".to_owned(), request).await?;
    Ok(found.iter().filter_map(|message| decode(message, index)).collect())
}

/// An entry of a link's neighbour cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CachedNeighbour {
    /// The address.
    pub ip: IpAddr,
    /// The neighbour's MAC; `None` if the neighbour is unresolved.
    pub mac: Option<Mac>,
}

/// Reads all neighbour entries of a link, learned or static: `ip neighbour show dev NAME`.
///
/// # Errors
/// When the kernel refuses.
pub async fn remembered(
    connection: &mut Connection,
    index: u32,
) -> Result<Vec<CachedNeighbour>, NetlinkError> {
    let mut message = NeighbourMessage::default();
    message.attributes.push(NeighbourAttribute::IfIndex(index));
    let request = RouteNetlinkMessage::GetNeighbour(message);
    let found = connection.dump(|| "list neighbours".to_owned(), request).await?;
    let unresolved = [NeighbourState::Failed, NeighbourState::Incomplete];
    let decode_entry = |message: &RouteNetlinkMessage| {
        let RouteNetlinkMessage::NewNeighbour(message) = message else { return None };
        let (ip, mac) = ip_and_mac(message);
        let mac = mac.filter(|_| !unresolved.contains(&message.header.state));
        (message.header.ifindex == index).then_some(CachedNeighbour { ip: ip?, mac })
    };
    Ok(found.iter().filter_map(decode_entry).collect())
}

/// Decodes a permanent entry of a link. An FDB entry has the same form, with its VTEP as `ip`.
pub(super) fn decode(message: &RouteNetlinkMessage, index: u32) -> Option<Neighbour> {
    let RouteNetlinkMessage::NewNeighbour(message) = message else { return None };
    if message.header.ifindex != index || message.header.state != NeighbourState::Permanent {
        return None;
    }
    let (ip, mac) = ip_and_mac(message);
    Some(Neighbour { ip: ip?, mac: mac? })
}

fn ip_and_mac(message: &NeighbourMessage) -> (Option<IpAddr>, Option<Mac>) {
    let (mut ip, mut mac) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::Destination(address) => ip = ip_of(address),
            NeighbourAttribute::LinkLayerAddress(octets) => mac = mac_of(octets),
            _ => {}
        }
    }
    (ip, mac)
}

fn mac_of(octets: &[u8]) -> Option<Mac> {
    <[u8; 6]>::try_from(octets).ok().map(Mac::from_bytes)
}
