//! Pings the path addresses of mesh pairs inside the WireGuard namespace (ADR 102).

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use tokio::net::UdpSocket;
use weft_datapath::kernel::namespace::Namespace;
use weft_planner::wireguard::NAMESPACE;

use crate::tunnels::socket;

const IP_HEADER_BYTES: usize = 20;
/// The ICMP header, and the time of sending in microseconds.
const ECHO_BYTES: usize = 16;
const ECHO_REQUEST: u8 = 8;
const PACKET_BYTES_MAX: usize = 1500;
/// Holds the replies to the first measurement of a few hundred paths.
const RECEIVE_BUFFER_BYTES: usize = 2 << 20;

/// The reply to a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reply {
    /// The peer's path address.
    pub from: Ipv4Addr,
    /// The size of the IP packet, in bytes.
    pub size: u32,
    /// The time since the probe was sent.
    pub age: Duration,
}

/// A ping socket. It is not bound to a device, and keeps its namespace alive.
#[derive(Debug)]
pub struct PathProber {
    inode: u64,
    socket: UdpSocket,
    start: Instant,
}

impl PathProber {
    /// Returns a prober in the WireGuard namespace that is pinned in `pins`, which is `known`
    /// unless the namespace was replaced.
    ///
    /// # Errors
    /// The namespace does not exist, or the socket cannot be opened.
    pub fn update(known: Option<Self>, pins: &Path) -> anyhow::Result<Self> {
        let namespace = Namespace::open(pins.join(NAMESPACE))?;
        if let Some(known) = known.filter(|known| known.inode == namespace.inode()) {
            return Ok(known);
        }
        let socket = socket::pings(&namespace, Ipv4Addr::UNSPECIFIED.into())?;
        // Ignore the cached path MTU, and keep relays from fragmenting.
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE).context("forbid fragments")?;
        if let Err(error) = setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES) {
            tracing::debug!(%error, "cannot enlarge the buffer for path probes");
        }
        Ok(Self { inode: namespace.inode(), socket, start: Instant::now() })
    }

    /// Sends a probe whose IP packet has `size` bytes.
    ///
    /// # Errors
    /// The kernel cannot send it, for example because the peer has no endpoint.
    pub fn send(&self, to: Ipv4Addr, size: u32) -> io::Result<()> {
        let mut request = vec![0; (size as usize).saturating_sub(IP_HEADER_BYTES).max(ECHO_BYTES)];
        request[0] = ECHO_REQUEST;
        request[8..ECHO_BYTES].copy_from_slice(&self.micros().to_be_bytes());
        let to = SocketAddr::from((to, 0)).into();
        socket2::SockRef::from(&self.socket).send_to(&request, &to).map(drop)
    }

    /// Waits until a reply may have arrived.
    pub async fn readable(&self) {
        // An error shows again when the socket is read.
        drop(self.socket.readable().await);
    }

    /// Returns the next reply that has arrived.
    pub fn receive(&self) -> Option<Reply> {
        let mut packet = [0; PACKET_BYTES_MAX];
        let (length, from) = self.socket.try_recv_from(&mut packet).ok()?;
        let SocketAddr::V4(from) = from else { return None };
        let sent = packet[..length].first_chunk::<ECHO_BYTES>()?.last_chunk().copied()?;
        let age = Duration::from_micros(self.micros().checked_sub(u64::from_be_bytes(sent))?);
        Some(Reply { from: *from.ip(), size: (length + IP_HEADER_BYTES) as u32, age })
    }

    fn micros(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }
}
