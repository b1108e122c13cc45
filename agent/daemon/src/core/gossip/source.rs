//! Sends datagrams from this node's address, whichever source the host's routes prefer.

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg};
use tokio::net::UdpSocket;

/// Sends without waiting. The socket keeps its wildcard address, so that it receives on all of the
/// host's addresses and can be bound before the host has `source`.
pub(crate) fn send_from(
    socket: &UdpSocket,
    source: Option<IpAddr>,
    bytes: &[u8],
    to: SocketAddr,
) -> io::Result<usize> {
    let send = |source: ControlMessage<'_>| {
        let (data, to) = ([IoSlice::new(bytes)], SockaddrStorage::from(to));
        Ok(sendmsg(socket.as_raw_fd(), &data, &[source], MsgFlags::empty(), Some(&to))?)
    };
    match source.filter(|source| source.is_ipv4() == to.is_ipv4()) {
        Some(IpAddr::V4(source)) => send(ControlMessage::Ipv4PacketInfo(&in_pktinfo {
            ipi_ifindex: 0,
            ipi_spec_dst: in_addr { s_addr: u32::from_ne_bytes(source.octets()) },
            ipi_addr: in_addr { s_addr: 0 },
        })),
        Some(IpAddr::V6(source)) => send(ControlMessage::Ipv6PacketInfo(&in6_pktinfo {
            ipi6_ifindex: 0,
            ipi6_addr: in6_addr { s6_addr: source.octets() },
        })),
        None => socket.try_send_to(bytes, to),
    }
}
