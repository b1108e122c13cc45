//! Selects the namespace of a connection to a peer: the host's, or WireGuard's for a mesh pair.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::watch;
use weft_agent_prober::host_probe::connect_from;
use weft_api::cidr::unspecified;
use weft_api::mesh::{is_mesh_address, is_mesh_pair};
use weft_datapath::kernel::namespace::{self, Namespace};

/// Segments of this size fit into 1,280 bytes on the wire even through a relay, so streams work
/// before a path's MTU is measured.
const SEGMENT_BYTES: u32 = 1040;
const BACKLOG: i32 = 1024;
/// Size of the UDP receive buffer, in bytes.
const RECEIVE_BUFFER: usize = 4 << 20;

/// The gossip port in the WireGuard namespace.
#[derive(Debug, Clone)]
pub(crate) struct TunnelPort {
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) udp: Arc<UdpSocket>,
    /// The address that the WireGuard device has.
    pub(crate) address: IpAddr,
}

impl TunnelPort {
    /// Binds the port of `own` on the wildcard address.
    pub(crate) fn bind(namespace: Namespace, own: SocketAddr) -> io::Result<(Self, TcpListener)> {
        let at = SocketAddr::new(unspecified(own.ip()), own.port()).into();
        let (udp, tcp) = (socket_in(&namespace, own, Type::DGRAM)?, stream_in(&namespace, own)?);
        udp.set_recv_buffer_size(RECEIVE_BUFFER)?;
        udp.bind(&at)?;
        tcp.set_reuse_address(true)?;
        tcp.bind(&at)?;
        tcp.listen(BACKLOG)?;
        let udp = Arc::new(UdpSocket::from_std(udp.into())?);
        let port = Self { namespace: Arc::new(namespace), udp, address: own.ip() };
        Ok((port, TcpListener::from_std(tcp.into())?))
    }

    async fn connect(self, to: SocketAddr) -> io::Result<TcpStream> {
        let socket = stream_in(&self.namespace, to)?;
        socket.bind(&SocketAddr::new(self.address, 0).into())?;
        drop(self);
        TcpSocket::from_std_stream(socket.into()).connect(to).await
    }
}

fn socket_in(namespace: &Namespace, family: SocketAddr, kind: Type) -> io::Result<Socket> {
    let open = || Socket::new(Domain::for_address(family), kind.nonblocking(), None);
    namespace::visit(namespace, open).map_err(io::Error::other)?
}

fn stream_in(namespace: &Namespace, family: SocketAddr) -> io::Result<Socket> {
    let socket = socket_in(namespace, family, Type::STREAM)?;
    socket.set_tcp_mss(SEGMENT_BYTES)?;
    Ok(socket)
}

/// Binds a listener that accepts only IPv6, for a host whose gossip port is bound to IPv4.
pub(crate) fn listen_on_ipv6(port: u16) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::IPV6, Type::STREAM.nonblocking(), None)?;
    socket.set_only_v6(true)?;
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from(([0_u16; 8], port)).into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// How this node reaches its peers' gossip ports. Clones share the port in the tunnel.
#[derive(Debug, Clone, Default)]
pub(crate) struct Routes {
    /// The source address in the host's namespace. With `None`, the host's routes select it.
    pub(crate) source: Option<IpAddr>,
    /// This node's advertised address.
    pub(crate) own: Option<IpAddr>,
    pub(crate) tunnel: watch::Sender<Option<TunnelPort>>,
}

impl Routes {
    /// Returns routes that use the host's namespace for all real addresses.
    pub(crate) fn of_host(source: Option<IpAddr>) -> Self {
        Self { source, ..Self::default() }
    }

    /// Returns whether gossip with this address runs inside WireGuard.
    pub(crate) fn is_tunnelled(&self, to: IpAddr) -> bool {
        self.own.map_or(is_mesh_address(to), |own| is_mesh_pair(own, to))
    }

    /// Connects to a gossip port. The caller must limit the time, because a starting agent has no
    /// port in the tunnel until it has configured WireGuard.
    pub(crate) async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        if !self.is_tunnelled(to.ip()) {
            return connect_from(self.source, to).await;
        }
        let is_ready = |port: &Option<TunnelPort>| port.as_ref().map(|it| it.address) == self.own;
        let mut changes = self.tunnel.subscribe();
        let port = changes.wait_for(is_ready).await.map_err(io::Error::other)?.clone();
        port.ok_or(io::ErrorKind::NetworkUnreachable)?.connect(to).await
    }
}
