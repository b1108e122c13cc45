//! Sockets inside a container's network namespace, for receiving its DNS queries and forwarding
//! them to Docker's embedded DNS server.

use std::cell::RefCell;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use socket2::{Domain, SockAddr, SockRef, Socket, Type};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;
use weft_datapath::firewall::dns_redirect::MARK;
use weft_datapath::kernel::namespace::{Namespace, visit};

use super::engine_lookup;

/// The address of the engine's embedded DNS server in each container.
pub(super) const SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// The DNS port (RFC 1035).
pub(super) const DNS: u16 = 53;
/// The TCP listen backlog.
const BACKLOG: i32 = 32;
/// How long Docker's embedded DNS server may take to accept a connection, or to answer a query that
/// the agent itself sends.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a closure in a sandbox's namespace.
async fn inside<T: Send + 'static>(
    namespace: &Arc<Namespace>,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let namespace = namespace.clone();
    let done = tokio::task::spawn_blocking(move || visit(&namespace, work));
    done.await.map_err(io::Error::other)?.map_err(io::Error::other)?
}

/// Opens a UDP socket and a TCP listener. `configure` sets their options before they are bound.
fn bind(at: SocketAddr, configure: fn(&Socket) -> io::Result<()>) -> io::Result<(Socket, Socket)> {
    let open = |kind| -> io::Result<Socket> {
        let socket = Socket::new(Domain::for_address(at), kind, None)?;
        configure(&socket)?;
        socket.set_nonblocking(true)?;
        socket.bind(&at.into()).map(|()| socket)
    };
    let (udp, tcp) = (open(Type::DGRAM)?, open(Type::STREAM)?);
    tcp.listen(BACKLOG).map(|()| (udp, tcp))
}

/// Opens the resolver's listening sockets on free ports of a loopback address. Uses
/// `IP_FREEBIND`, because the loopback interface may not be up yet.
pub(super) async fn listen(
    namespace: &Arc<Namespace>,
    address: IpAddr,
) -> io::Result<(UdpSocket, TcpListener)> {
    let open = move || bind((address, 0).into(), |socket| socket.set_freebind_v4(true));
    let (udp, tcp) = inside(namespace, open).await?;
    Ok((UdpSocket::from_std(udp.into())?, TcpListener::from_std(tcp.into())?))
}

/// Opens the sockets that serve DNS to the host's programs. Uses `SO_REUSEPORT`, because the
/// previous resolver process may still be bound to the address.
pub(super) fn listen_at(at: SocketAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let (udp, tcp) = bind(at, |socket| socket.set_reuse_port(true))?;
    Ok((UdpSocket::from_std(udp.into())?, TcpListener::from_std(tcp.into())?))
}

/// Opens a socket that is connected to the engine's server.
fn to_engine(kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, kind, None)?;
    socket.set_mark(MARK)?;
    socket.connect_timeout(&SockAddr::from(SocketAddr::from((SERVER, DNS))), CONNECT_TIMEOUT)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Connects to the engine's server by TCP.
pub(super) async fn connect(namespace: &Arc<Namespace>) -> io::Result<TcpStream> {
    let socket = inside(namespace, || to_engine(Type::STREAM)).await?;
    TcpStream::from_std(socket.into())
}

/// Queries the engine's server in a sandbox, bypassing Weft's resolver.
pub(super) async fn ask(namespace: &Arc<Namespace>, query: &[u8]) -> io::Result<Vec<IpAddr>> {
    let socket = inside(namespace, || to_engine(Type::DGRAM)).await?;
    let socket = UdpSocket::from_std(socket.into())?;
    timeout(CONNECT_TIMEOUT, engine_lookup::lookup(&socket, query)).await?
}

/// Sends a query on a connected socket, and waits for the response with the same id.
pub(super) async fn exchange_udp(socket: &UdpSocket, query: &[u8]) -> io::Result<Vec<u8>> {
    thread_local! {
        static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; usize::from(u16::MAX)]);
    }
    let read = || {
        BUFFER.with_borrow_mut(|buffer| {
            (&*SockRef::from(socket)).read(buffer).map(|length| buffer[..length].to_vec())
        })
    };
    socket.send(query).await?;
    loop {
        let answer = socket.async_io(Interest::READABLE | Interest::ERROR, read).await?;
        if answer.get(..2) == query.get(..2) {
            return Ok(answer);
        }
    }
}

pub(super) async fn exchange_tcp(mut stream: TcpStream, query: &[u8]) -> io::Result<Vec<u8>> {
    send(&mut stream, query).await?;
    receive(&mut stream).await
}

/// Reads a length-prefixed message (RFC 1035, section 4.2.2).
pub(super) async fn receive(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(super) async fn send(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    let framed = [&length.to_be_bytes(), message].concat();
    stream.write_all(&framed).await
}
