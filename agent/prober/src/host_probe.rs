//! Checks whether a peer's host is running, even if its agent is not.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpSocket, TcpStream};

/// Leaves time for one retransmission of the SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// Connects to a peer from this node's address, which may be the only one that the peer's firewall
/// admits. The routes select the source if there is none of the peer's IP family.
///
/// # Errors
/// The host lacks `source`, or the connection fails.
pub async fn connect_from(source: Option<IpAddr>, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(source) = source.filter(|source| source.is_ipv4() == to.is_ipv4()) {
        socket.bind(SocketAddr::new(source, 0))?;
    }
    socket.connect(to).await
}

/// Probes one host's gossip port, where the kernel accepts or refuses a connection.
#[derive(Debug, Default)]
pub struct HostProbe {
    /// An accepted connection is kept, because new ones would fill a frozen agent's accept queue.
    connection: Option<TcpStream>,
}

impl HostProbe {
    /// Returns whether the host is silent. A local error, such as a lack of file descriptors, does
    /// not count as silence.
    pub async fn is_silent(&mut self, source: IpAddr, gossip: SocketAddr) -> bool {
        self.connection.take_if(|connection| {
            !connection.try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        });
        if self.connection.is_some() {
            return false;
        }
        match tokio::time::timeout(CONNECT_TIMEOUT, connect_from(Some(source), gossip)).await {
            Ok(Ok(connection)) => {
                let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL);
                let keepalive = keepalive.with_interval(KEEPALIVE_INTERVAL).with_retries(3);
                let is_watched = SockRef::from(&connection).set_tcp_keepalive(&keepalive).is_ok();
                self.connection = is_watched.then_some(connection);
                false
            }
            Ok(Err(error)) => {
                matches!(error.kind(), ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable)
            }
            Err(_) => true,
        }
    }
}
