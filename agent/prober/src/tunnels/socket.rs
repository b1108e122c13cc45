//! The sockets that send and receive probes.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use anyhow::Context;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use socket2::{Domain, Protocol, Socket, Type};
use weft_datapath::kernel::namespace::{Namespace, visit};
use weft_datapath::kernel::sysctl;

use super::frame::{Fragmentation, Frame};

/// The default range of ephemeral ports, from which VXLAN devices also take their source ports.
const PORTS: std::ops::Range<u16> = 32_768..61_000;

/// A socket that sends from the local tunnel endpoint address.
#[derive(Debug)]
pub(super) struct Sender(UdpSocket);

impl Sender {
    /// Opens a socket whose oversized packets are either fragmented or dropped.
    pub(super) fn open(local: IpAddr, fragmentation: Fragmentation) -> io::Result<Self> {
        Self::bind(SocketAddr::new(local, 0), fragmentation)
    }

    /// Opens a socket that allows fragmentation, on any port but `reserved`.
    pub(super) fn open_avoiding(local: IpAddr, reserved: Option<u16>) -> io::Result<Self> {
        let first = Self::open(local, Fragmentation::Allowed)?;
        if Some(first.0.local_addr()?.port()) == reserved {
            // The first socket is still open, so the kernel selects another port.
            return Self::open(local, Fragmentation::Allowed);
        }
        Ok(first)
    }

    /// Sends a frame from the port that its id selects, if that port is free. Different probes thus
    /// take different ECMP paths, and a repeated probe takes the same path.
    pub(super) fn send_in_flow(local: IpAddr, frame: &Frame, to: SocketAddr) -> io::Result<()> {
        let port = PORTS.start + (frame.number % PORTS.len() as u64) as u16;
        let sender = Self::bind(SocketAddr::new(local, port), frame.fragmentation);
        sender.or_else(|_| Self::open(local, frame.fragmentation))?.send_to(&frame.encode(), to)
    }

    fn bind(local: SocketAddr, fragmentation: Fragmentation) -> io::Result<Self> {
        let socket = UdpSocket::bind(local)?;
        socket.set_nonblocking(true)?;
        match (local.ip(), fragmentation) {
            // `PROBE` sets "don't fragment" and ignores the kernel's cached path MTU, so that the
            // real path is tested.
            (IpAddr::V4(_), Fragmentation::Forbidden) => {
                set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
            }
            (IpAddr::V4(_), Fragmentation::Allowed) => {
                set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DONT)?;
            }
            (IpAddr::V6(_), Fragmentation::Forbidden) => {
                set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?;
                setsockopt(&socket, sockopt::Ipv6DontFrag, &true)?;
            }
            (IpAddr::V6(_), Fragmentation::Allowed) => {
                set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::WANT)?;
            }
        }
        Ok(Self(socket))
    }

    pub(super) fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        self.0.send_to(bytes, to).map(drop)
    }

    /// Connects the socket, so that the kernel reports ICMP errors from routers and the peer.
    pub(super) fn connect(self, to: SocketAddr) -> io::Result<tokio::net::UdpSocket> {
        self.0.connect(to)?;
        tokio::net::UdpSocket::from_std(self.0)
    }
}

/// Opens a packet socket for all frames of this EtherType in a namespace. Tokio's `UdpSocket` works
/// with any datagram protocol.
pub(super) fn frames(
    namespace: &Namespace,
    ethertype: u16,
) -> anyhow::Result<tokio::net::UdpSocket> {
    let protocol = Protocol::from(i32::from(ethertype.to_be()));
    open_in(namespace, (Domain::PACKET, Type::RAW, protocol))
}

/// Opens a ping socket for the family of `peer`. The kernel adds the checksum to requests, and
/// delivers only their replies. Requests are never fragmented, and ignore the routes' MTUs.
pub(crate) fn pings(namespace: &Namespace, peer: IpAddr) -> anyhow::Result<tokio::net::UdpSocket> {
    let group = nix::unistd::getegid();
    let groups = format!("{group} {group}");
    sysctl::write_all(namespace, &[("ipv4/ping_group_range".to_owned(), &groups)])?;
    let protocol = if peer.is_ipv4() { Protocol::ICMPV4 } else { Protocol::ICMPV6 };
    let socket =
        open_in(namespace, (Domain::for_address((peer, 0).into()), Type::DGRAM, protocol))?;
    match peer {
        IpAddr::V4(_) => set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE),
        IpAddr::V6(_) => set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE),
    }
    .context("forbid fragments")?;
    Ok(socket)
}

/// Returns the ICMP type of a ping to `peer`.
pub(crate) const fn echo_request_type(peer: IpAddr) -> u8 {
    if peer.is_ipv4() { 8 } else { 128 }
}

fn open_in(
    namespace: &Namespace,
    (domain, kind, protocol): (Domain, Type, Protocol),
) -> anyhow::Result<tokio::net::UdpSocket> {
    let open = || Socket::new(domain, kind.nonblocking(), Some(protocol));
    let socket = visit(namespace, open)?.context("listen for probes")?;
    Ok(tokio::net::UdpSocket::from_std(socket.into())?)
}
