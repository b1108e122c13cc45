//! Checks whether a peer's host is running, even if its agent is not.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// Leaves time for one retransmission of the SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// Probes one host's gossip port, where the kernel accepts or refuses a connection.
#[derive(Debug, Default)]
pub struct HostProbe {
    /// An accepted connection is kept, because new ones would fill a frozen agent's accept queue.
    connection: Option<TcpStream>,
}

impl HostProbe {
    /// Returns whether the host is silent. A local error, such as a lack of file descriptors, does
    /// not count as silence.
    pub async fn is_silent(&mut self, gossip: SocketAddr) -> bool {
        self.connection.take_if(|connection| {
            !connection.try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        });
        if self.connection.is_some() {
            return false;
        }
        match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(gossip)).await {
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
