//! Checks how the host's routing and firewall treat tunnel packets to a peer. The fast path
//! bypasses routing and firewall, so it may only send packets that the host would also send through
//! the uplink.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteMetric, RouteType};
use netlink_packet_route::{IpProtocol, RouteNetlinkMessage};

use super::LocalVtep;
use crate::kernel::address::family;
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::{Namespace, visit};

/// Returns the index of the link through which the host routes tunnel packets to a peer:
/// `ip route get PEER from OWN ipproto udp dport PORT`. `None` if there is no route, or if the
/// route encapsulates packets or has an MTU below `size`.
pub(super) async fn link_to(
    host: &mut Connection,
    (own, peer): (LocalVtep, IpAddr),
    size: u32,
) -> Result<Option<u32>, NetlinkError> {
    let mut message = RouteMessage::default();
    message.header.address_family = family(peer);
    message.header.destination_prefix_length = if peer.is_ipv4() { 32 } else { 128 };
    message.header.source_prefix_length = message.header.destination_prefix_length;
    message.attributes = vec![
        RouteAttribute::Destination(peer.into()),
        RouteAttribute::Source(own.address.into()),
        RouteAttribute::IpProtocol(IpProtocol::Udp),
        RouteAttribute::Dport(own.port),
    ];
    let request = (RouteNetlinkMessage::GetRoute(message), 0);
    match host.request(|| format!("look up the route to {peer}"), request).await {
        Err(NetlinkError::Refused { .. }) => Ok(None),
        found => Ok(found?.iter().find_map(|answer| usable_link(answer, size))),
    }
}

fn usable_link(answer: &RouteNetlinkMessage, size: u32) -> Option<u32> {
    let RouteNetlinkMessage::NewRoute(route) = answer else { return None };
    let is_narrow = |metric: &RouteMetric| matches!(metric, RouteMetric::Mtu(mtu) if *mtu < size);
    let mut link = None;
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::EncapType(_) => return None,
            RouteAttribute::Metrics(metrics) if metrics.iter().any(is_narrow) => return None,
            RouteAttribute::Oif(index) => link = Some(*index),
            _ => {}
        }
    }
    link.filter(|_| route.header.kind == RouteType::Unicast)
}

/// The peers to which the host's firewall drops tunnel packets. Each peer is sent an empty
/// datagram, which its VXLAN socket discards. A local drop fails the send with EPERM.
pub(super) fn blocked(
    host: &Namespace,
    own: LocalVtep,
    peers: &BTreeSet<IpAddr>,
) -> Result<BTreeSet<IpAddr>, NetlinkError> {
    // Use one socket per peer. Datagrams to a dead neighbour wait for address resolution, and would
    // fill the send buffer of a shared socket.
    let probe = |peer: IpAddr| -> io::Result<usize> {
        let socket = std::net::UdpSocket::bind((own.address, 0))?;
        socket.send_to(&[], (peer, own.port))
    };
    visit(host, || peers.iter().copied().filter(|peer| probe(*peer).is_err()).collect())
}
