//! Sends concurrent pings from other network namespaces, without the `ping` program.
//!
//! A raw socket stays in the namespace where it was opened, so each namespace is entered only once,
//! to open its sockets (a `Source`). One async task per `Source` then sends and receives, so no
//! thread blocks on a reply.

mod packet;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep_until, timeout};
use weft_datapath::kernel::error::NetlinkError;
use weft_datapath::kernel::namespace::{Namespace, visit};

use packet::{Echo, Family};

/// Requested size of the socket's receive buffer, in bytes.
const RECEIVE_BUFFER: usize = 1 << 20;
/// Default size of an echo request in bytes, including the IP header.
const DEFAULT_SIZE: usize = 84;
/// How long to wait for space in the socket's send buffer.
const SEND_TIMEOUT: Duration = Duration::from_millis(10);
/// Maximum size of a sent or received packet, in bytes.
const PACKET_MAX: usize = 65_535;

/// Why the ping sockets of a namespace could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum PingError {
    /// The namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] NetlinkError),
    /// The raw socket could not be created.
    #[error("cannot open a raw ICMP socket in `{namespace}`: {error}")]
    Socket {
        /// The namespace.
        namespace: String,
        /// The kernel's error.
        error: io::Error,
    },
}

/// The IP address families for which ping sockets are opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Families {
    /// IPv4 only.
    V4,
    /// IPv4 and IPv6.
    Both,
}

/// One address to ping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// The destination.
    pub to: IpAddr,
    /// The packet size in bytes, including the IP header. The default is 84. IPv4 packets have
    /// "don't fragment" set, so one that exceeds the path MTU gets no reply.
    pub size: Option<usize>,
}

impl Probe {
    /// A ping of the default size.
    pub const fn small(to: IpAddr) -> Self {
        Self { to, size: None }
    }

    /// A ping of `mtu` bytes.
    pub const fn full(to: IpAddr, mtu: u32) -> Self {
        Self { to, size: Some(mtu as usize) }
    }
}

/// The retry interval and timeout of a ping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PingTiming {
    /// Time between two echo requests to one address.
    pub every: Duration,
    /// Time after which an unanswered probe counts as lost.
    pub give_up: Duration,
}

/// The first reply to a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Answer {
    /// The arrival time.
    pub at: Instant,
    /// The round-trip time.
    pub round_trip: Duration,
}

/// Statistics of a continuous ping.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stream {
    /// Requests sent.
    pub sent: u64,
    /// Requests answered.
    pub answered: u64,
    /// The longest time without an answer.
    pub longest_gap: Duration,
}

/// The ping sockets of one namespace.
#[derive(Debug)]
pub struct Source {
    v4: UdpSocket,
    v6: Option<UdpSocket>,
    identifier: u16,
    start: Instant,
}

impl Source {
    /// Opens sockets in `namespace`. Needs a tokio runtime and root. Replies are matched by
    /// `identifier`, which must be unique within the namespace.
    ///
    /// # Errors
    /// The namespace cannot be entered, or a socket cannot be created.
    pub fn open(
        namespace: &Namespace,
        families: Families,
        identifier: u16,
    ) -> Result<Self, PingError> {
        let failed =
            |error| PingError::Socket { namespace: namespace.path().display().to_string(), error };
        let (v4, v6) = visit(namespace, || {
            let v6 = match families {
                Families::V4 => None,
                Families::Both => Some(open_v6()?),
            };
            Ok((open_v4()?, v6))
        })?
        .map_err(failed)?;
        Ok(Self {
            v4: UdpSocket::from_std(v4).map_err(failed)?,
            v6: v6.map(UdpSocket::from_std).transpose().map_err(failed)?,
            identifier,
            start: Instant::now(),
        })
    }

    /// Pings each address until it replies or the timeout expires. Returns the replies in the order
    /// of `probes`. Do not run two calls concurrently on one `Source`.
    pub async fn round(&self, probes: &[Probe], pace: PingTiming) -> Vec<Option<Answer>> {
        let begin = Instant::now();
        let deadline = begin + pace.give_up;
        let mut answers = vec![None; probes.len()];
        let mut missing = probes.len();
        let mut next = begin;
        while missing > 0 {
            let now = Instant::now();
            if now >= deadline {
                break;
            }
            if now >= next {
                for (index, probe) in probes.iter().enumerate() {
                    if answers[index].is_none() {
                        self.send(*probe, index as u32).await;
                    }
                }
                next = now + pace.every;
            }
            let arrived = self.arrived(next.min(deadline)).await;
            let at = Instant::now();
            for echo in arrived {
                // Ignore replies whose send time lies outside this call: they answer an earlier
                // call, or are forged.
                let sent = self.start + echo.sent;
                let open = answers.get_mut(echo.index as usize);
                if let Some(open @ None) = open.filter(|_| sent >= begin && sent <= at) {
                    *open = Some(Answer { at, round_trip: at - sent });
                    missing -= 1;
                }
            }
        }
        answers
    }

    /// Pings one address continuously until `stop` completes, then waits up to `grace` for the last
    /// replies.
    pub async fn stream(
        &self,
        to: IpAddr,
        every: Duration,
        grace: Duration,
        stop: impl Future<Output = ()>,
    ) -> Stream {
        let mut seen = Stream::default();
        let begin = Instant::now();
        let (mut last_answer, mut next) = (begin, begin);
        let mut end = None;
        tokio::pin!(stop);
        loop {
            let now = Instant::now();
            if end.is_some_and(|end| now >= end || seen.answered == seen.sent) {
                break;
            }
            if end.is_none() && now >= next {
                self.send(Probe::small(to), seen.sent as u32).await;
                seen.sent += 1;
                next += every;
            }
            let wake = end.unwrap_or(next);
            let arrived = tokio::select! {
                arrived = self.arrived(wake) => arrived,
                () = &mut stop, if end.is_none() => {
                    end = Some(Instant::now() + grace);
                    Vec::new()
                }
            };
            let fresh =
                arrived.iter().filter(|echo| self.start + echo.sent >= begin).count() as u64;
            if fresh > 0 {
                let now = Instant::now();
                seen.answered += fresh;
                seen.longest_gap = seen.longest_gap.max(now - last_answer);
                last_answer = now;
            }
        }
        if seen.answered < seen.sent {
            seen.longest_gap = seen.longest_gap.max(last_answer.elapsed().saturating_sub(grace));
        }
        seen
    }

    /// Sends an echo request. A send error (no route yet, no buffer space) counts as a lost packet,
    /// because the next attempt may succeed.
    async fn send(&self, probe: Probe, index: u32) {
        let size = probe.size.unwrap_or(DEFAULT_SIZE).min(PACKET_MAX);
        let echo = Echo { index, sent: self.start.elapsed() };
        let (socket, packet) = match (probe.to, &self.v6) {
            (IpAddr::V4(to), _) => (&self.v4, packet::request_v4(to, size, self.identifier, echo)),
            (IpAddr::V6(_), Some(v6)) => (v6, packet::request_v6(size, self.identifier, echo)),
            (IpAddr::V6(_), None) => return,
        };
        let sending = socket.send_to(&packet, SocketAddr::new(probe.to, 0));
        let _ = timeout(SEND_TIMEOUT, sending).await;
    }

    /// Waits until replies to these sockets' pings arrive, or until the time `wake`.
    async fn arrived(&self, wake: Instant) -> Vec<Echo> {
        let v6 = async {
            match &self.v6 {
                Some(socket) => read(socket, Family::V6, self.identifier).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            echoes = read(&self.v4, Family::V4, self.identifier) => echoes,
            echoes = v6 => echoes,
            () = sleep_until(wake) => Vec::new(),
        }
    }
}

fn open_v4() -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?;
    // Supplying the IP header is the portable way to set "don't fragment".
    socket.set_header_included_v4(true)?;
    ready(socket, Ipv4Addr::UNSPECIFIED.into())
}

fn open_v6() -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    ready(socket, Ipv6Addr::UNSPECIFIED.into())
}

/// Prepares a raw socket for tokio, whose `UdpSocket` works with any datagram protocol.
fn ready(socket: Socket, any: IpAddr) -> io::Result<std::net::UdpSocket> {
    socket.set_nonblocking(true)?;
    socket.set_recv_buffer_size(RECEIVE_BUFFER)?;
    socket.bind(&SocketAddr::new(any, 0).into())?;
    Ok(socket.into())
}

/// Waits until the socket is readable, then drains it.
async fn read(socket: &UdpSocket, family: Family, identifier: u16) -> Vec<Echo> {
    let mut echoes = Vec::new();
    if socket.readable().await.is_err() {
        return echoes;
    }
    let mut buffer = vec![0; PACKET_MAX];
    loop {
        match socket.try_recv(&mut buffer) {
            Ok(length) => echoes.extend(packet::reply(family, &buffer[..length], identifier)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return echoes,
            // The error is an ICMP error for an earlier packet. Reading it has cleared it from the
            // socket, so continue.
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests;
