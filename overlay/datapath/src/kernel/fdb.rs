//! FDB entries, which map a MAC to a remote host or a bridge port.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::neighbour::{
    NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use weft_api::Mac;
use weft_planner::op::FdbEntry;

use super::connection::{Connection, Request};
use super::error::NetlinkError;
use super::neigh;

fn message(index: u32, mac: Mac) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = index;
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.octets().to_vec()));
    message
}

fn remote(index: u32, entry: &FdbEntry) -> NeighbourMessage {
    let mut message = message(index, entry.mac);
    message.header.flags = NeighbourFlags::Own;
    message.header.state = NeighbourState::Permanent;
    message.attributes.push(NeighbourAttribute::Destination(entry.vtep.into()));
    message
}

/// The request `bridge fdb replace MAC dev NAME dst VTEP self permanent`.
pub(crate) fn replace_request(index: u32, entry: &FdbEntry) -> Request<RouteNetlinkMessage> {
    let message = RouteNetlinkMessage::NewNeighbour(remote(index, entry));
    (message, NLM_F_CREATE | NLM_F_REPLACE)
}

/// The request `bridge fdb delete MAC dev NAME dst VTEP self`. If the MAC's entry points to a
/// different host, the kernel keeps the entry and responds as if it were absent.
pub(crate) fn remove_request(index: u32, entry: &FdbEntry) -> Request<RouteNetlinkMessage> {
    (RouteNetlinkMessage::DelNeighbour(remote(index, entry)), 0)
}

/// The all-zero MAC. Its FDB entry lists all hosts to which a VXLAN device floods frames.
const FLOOD_MAC: Mac = Mac::from_bytes([0; 6]);

/// The request `bridge fdb append 00:00:00:00:00:00 dev NAME dst VTEP self permanent`.
pub(crate) fn flood_request(index: u32, vtep: IpAddr) -> Request<RouteNetlinkMessage> {
    let message = remote(index, &FdbEntry { mac: FLOOD_MAC, vtep });
    (RouteNetlinkMessage::NewNeighbour(message), NLM_F_CREATE | NLM_F_APPEND)
}

/// The request `bridge fdb delete 00:00:00:00:00:00 dev NAME dst VTEP self`.
pub(crate) fn remove_flood_request(index: u32, vtep: IpAddr) -> Request<RouteNetlinkMessage> {
    remove_request(index, &FdbEntry { mac: FLOOD_MAC, vtep })
}

/// Maps a MAC to a bridge port: `bridge fdb replace MAC dev PORT master static`.
///
/// # Errors
/// When the link is not a port of a bridge.
pub async fn replace_static(
    connection: &mut Connection,
    port: u32,
    mac: Mac,
) -> Result<(), NetlinkError> {
    let mut message = message(port, mac);
    message.header.flags = NeighbourFlags::Controller;
    message.header.state = NeighbourState::NoArp;
    let request = RouteNetlinkMessage::NewNeighbour(message);
    let doing = || format!("set the bridge port of MAC address {mac}");
    connection.change(doing, (request, NLM_F_CREATE | NLM_F_REPLACE)).await
}

/// Reads a VXLAN device's permanent entries with a destination, except for the flood list: `bridge
/// fdb show dev NAME`.
///
/// # Errors
/// When the kernel refuses.
pub async fn list(connection: &mut Connection, index: u32) -> Result<Vec<FdbEntry>, NetlinkError> {
    let all = list_all(connection, index).await?;
    Ok(all.into_iter().filter(|entry| entry.mac != FLOOD_MAC).collect())
}

/// Reads the hosts that a VXLAN device floods to.
pub(crate) async fn flooded(
    connection: &mut Connection,
    index: u32,
) -> Result<BTreeSet<IpAddr>, NetlinkError> {
    let all = list_all(connection, index).await?;
    Ok(all.into_iter().filter(|entry| entry.mac == FLOOD_MAC).map(|entry| entry.vtep).collect())
}

async fn list_all(connection: &mut Connection, index: u32) -> Result<Vec<FdbEntry>, NetlinkError> {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = index;
    let request = RouteNetlinkMessage::GetNeighbour(message);
    let found = connection.dump(|| "list FDB entries".to_owned(), request).await?;
    let entries = found.iter().filter_map(|message| neigh::decode(message, index));
    Ok(entries.map(|entry| FdbEntry { mac: entry.mac, vtep: entry.ip }).collect())
}
