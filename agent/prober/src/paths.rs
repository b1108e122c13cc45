//! Pings the paths to peers inside the WireGuard namespace (ADR 102 and 105).

use std::future::pending;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::UdpSocket;
use weft_datapath::kernel::namespace::Namespace;
use weft_planner::wireguard::NAMESPACE;

use crate::tunnels::socket;

/// The ICMP header, and the time of sending in microseconds.
const ECHO_BYTES: usize = 16;
const PACKET_BYTES_MAX: usize = 1 << 16;
/// Holds the probes that wait for a handshake, or the replies, of a few hundred paths.
const BUFFER_BYTES: usize = 2 << 20;

/// The reply to a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reply {
    /// The probed address.
    pub from: IpAddr,
    /// The size of the IP packet, in bytes.
    pub size: u32,
    /// The time since the probe was sent.
    pub age: Duration,
}

/// Ping sockets. They are not bound to a device, and keep their namespace alive.
#[derive(Debug)]
pub struct PathProber {
    inode: u64,
    ipv4: UdpSocket,
    /// Only in a cluster with IPv6 addresses.
    ipv6: Option<UdpSocket>,
    start: Instant,
}

impl PathProber {
    /// Returns a prober in the WireGuard namespace that is pinned in `pins`, which is `known`
    /// unless the namespace was replaced. `own` is this node's tunnel address.
    ///
    /// # Errors
    /// The namespace does not exist, or a socket cannot be opened.
    pub fn update(known: Option<Self>, pins: &Path, own: IpAddr) -> anyhow::Result<Self> {
        let namespace = Namespace::open(pins.join(NAMESPACE))?;
        if let Some(known) = known.filter(|known| known.inode == namespace.inode()) {
            return Ok(known);
        }
        let ipv4 = open(&namespace, Ipv4Addr::UNSPECIFIED.into())?;
        let ipv6 = own.is_ipv6().then(|| open(&namespace, own)).transpose()?;
        Ok(Self { inode: namespace.inode(), ipv4, ipv6, start: Instant::now() })
    }

    /// Sends a probe whose IP packet has `size` bytes.
    ///
    /// # Errors
    /// The kernel cannot send it, for example because the peer has no endpoint.
    pub fn send(&self, to: IpAddr, size: u32) -> io::Result<()> {
        let socket = if to.is_ipv4() { Some(&self.ipv4) } else { self.ipv6.as_ref() };
        let socket = socket.ok_or(io::ErrorKind::AddrNotAvailable)?;
        let mut request = vec![0; (size as usize).saturating_sub(header_bytes(to)).max(ECHO_BYTES)];
        request[0] = socket::echo_request_type(to);
        request[8..ECHO_BYTES].copy_from_slice(&self.micros().to_be_bytes());
        socket2::SockRef::from(socket).send_to(&request, &SocketAddr::new(to, 0).into()).map(drop)
    }

    /// Waits until a reply may have arrived.
    pub async fn readable(&self) {
        let ipv6 = async {
            match &self.ipv6 {
                Some(socket) => socket.readable().await,
                None => pending().await,
            }
        };
        // An error shows again when the socket is read.
        tokio::select! {
            _ = self.ipv4.readable() => {}
            _ = ipv6 => {}
        }
    }

    /// Returns the next reply that has arrived.
    pub fn receive(&self) -> Option<Reply> {
        let mut packet = Vec::with_capacity(PACKET_BYTES_MAX);
        let mut sockets = [&self.ipv4].into_iter().chain(&self.ipv6);
        let (length, from) = sockets.find_map(|it| it.try_recv_buf_from(&mut packet).ok())?;
        let sent = packet.first_chunk::<ECHO_BYTES>()?.last_chunk().copied()?;
        let age = Duration::from_micros(self.micros().checked_sub(u64::from_be_bytes(sent))?);
        Some(Reply { from: from.ip(), size: (length + header_bytes(from.ip())) as u32, age })
    }

    fn micros(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }
}

/// Opens a socket for the family of `address`.
fn open(namespace: &Namespace, address: IpAddr) -> anyhow::Result<UdpSocket> {
    let socket = socket::pings(namespace, address)?;
    let enlarged = setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES);
    if let Err(error) = enlarged.and(setsockopt(&socket, sockopt::SndBufForce, &BUFFER_BYTES)) {
        tracing::debug!(%error, "cannot enlarge the buffers for path probes");
    }
    Ok(socket)
}

const fn header_bytes(address: IpAddr) -> usize {
    if address.is_ipv4() { 20 } else { 40 }
}
