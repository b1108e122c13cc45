//! The sockets of probes.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use anyhow::Context;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
};
use socket2::{Domain, Protocol, Socket, Type};
use weft_overlay::netlink::Namespace;
use weft_overlay::netlink::namespace::run_in;

use super::frame::Cutting;

/// A socket that sends from the address that tunnels begin at.
#[derive(Debug)]
pub(super) struct Sender(UdpSocket);

impl Sender {
    /// Opens one. What is sent by it may be cut up on its way, or is lost where it is too long.
    pub(super) fn open(local: IpAddr, cutting: Cutting) -> io::Result<Self> {
        let socket = UdpSocket::bind(SocketAddr::new(local, 0))?;
        socket.set_nonblocking(true)?;
        match (local, cutting) {
            // "Probe" passes over what the kernel learnt of the path before.
            (IpAddr::V4(_), Cutting::Forbidden) => {
                set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
            }
            (IpAddr::V4(_), Cutting::Allowed) => {
                set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::DONT)?;
            }
            (IpAddr::V6(_), Cutting::Forbidden) => {
                set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?;
                setsockopt(&socket, sockopt::Ipv6DontFrag, &true)?;
            }
            (IpAddr::V6(_), Cutting::Allowed) => {
                set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::WANT)?;
            }
        }
        Ok(Self(socket))
    }

    pub(super) fn send_to(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        self.0.send_to(bytes, to).map(drop)
    }

    /// Has one peer only, so that the kernel tells what routers and the peer have against it.
    pub(super) fn connect(self, to: SocketAddr) -> io::Result<tokio::net::UdpSocket> {
        self.0.connect(to)?;
        tokio::net::UdpSocket::from_std(self.0)
    }
}

/// Opens a socket that gets every frame of this type in a namespace. Its type is the one that tokio
/// has for datagrams, whatever their protocol.
pub(super) fn frames(
    namespace: &Namespace,
    ethertype: u16,
) -> anyhow::Result<tokio::net::UdpSocket> {
    let open = || {
        let protocol = Protocol::from(i32::from(ethertype.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(protocol))?;
        socket.set_nonblocking(true)?;
        io::Result::Ok(socket)
    };
    let socket = run_in(namespace, open)?.context("listen for probes")?;
    Ok(tokio::net::UdpSocket::from_std(socket.into())?)
}
