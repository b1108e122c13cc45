//! Tests whether full-size packets reach a peer, and finds the path MTU if they do not.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use weft_api::NodeId;
use weft_collections::SortedSet;

use super::Tunnels;
use super::frame::{Fragmentation, Frame, Kind, SIZE_MIN};
use super::socket::Sender;

/// Number of probes that must fail before a packet size counts as too large. With 30% packet loss
/// in each direction, all five fail by chance in one case out of thirty.
const TRIES: u32 = 5;
/// Interval between the probes of one packet size.
const RETRY_INTERVAL: Duration = Duration::from_millis(120);
/// How long to wait for a probe's reply. This exceeds the latency of two trips around the earth.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_millis(900);
/// Number of sizes that the path MTU search tries concurrently.
const SIZES: usize = 16;
/// The number of flows, each with its own source port, that measure the share of lost flows.
const FLOWS: usize = 64;
/// Fewer lost flows are not reported.
const LOST_FLOWS_MIN: usize = 3;

/// The target of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// This node's id, from which the peer finds the reply address.
    pub asker: NodeId,
    /// The peer's tunnel endpoint address.
    pub address: IpAddr,
}

/// The result of probing the tunnel to a peer and back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Path {
    /// A packet of the requested size passes, with this round-trip time.
    Whole(Duration),
    /// The path MTU is below the requested size.
    Narrow {
        /// The size of the largest packet that passes unfragmented, in bytes.
        passes: usize,
        /// Larger packets pass as fragments.
        in_pieces: bool,
    },
    /// No packet passes.
    Blocked(Fault),
}

/// Why a probe got no reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The probe timed out.
    Silence,
    /// The peer's host reported that the port is closed.
    Closed,
    /// A firewall on the path or on the peer's host rejected the probe.
    Rejected,
    /// This host's firewall blocked the probe.
    Forbidden,
    /// There is no route to the peer.
    Unreachable,
    /// The probe exceeds the MTU of this host's uplink.
    TooLong,
}

impl Fault {
    fn of(error: &io::Error) -> Self {
        use nix::errno::Errno;
        match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::ECONNREFUSED) => Self::Closed,
            Some(Errno::EHOSTUNREACH | Errno::EACCES) => Self::Rejected,
            Some(Errno::EPERM) => Self::Forbidden,
            Some(Errno::ENETUNREACH) => Self::Unreachable,
            Some(Errno::EMSGSIZE) => Self::TooLong,
            _ => Self::Silence,
        }
    }
}

/// Builds a request for a peer's agent, with a random id.
fn request(peer: Peer, size: usize, fragmentation: Fragmentation) -> Option<Frame> {
    let (kind, number) = (Kind::Request, getrandom::u64().ok()?);
    Some(Frame { kind, fragmentation, number, asker: peer.asker, size, reply_mac: None })
}

impl Tunnels {
    /// Returns the percentage of lost flows, if a tunnel loses some flows but not all. A dead ECMP
    /// path or bond member causes that.
    pub async fn lost_flows(&self, peer: Peer) -> Option<usize> {
        let requests = (0..FLOWS).map(|_| request(peer, SIZE_MIN, Fragmentation::Allowed));
        let requests: Vec<_> = requests.collect::<Option<_>>()?;
        let is_partial = |lost: &SortedSet<u64>| (LOST_FLOWS_MIN..FLOWS).contains(&lost.len());
        let first = self.unanswered(peer, &requests).await.filter(is_partial)?;
        // A dead path loses the same flows again, unlike random loss.
        let second = self.unanswered(peer, &requests).await.filter(is_partial)?;
        let both = first.iter().filter(|number| second.contains(*number)).count();
        let is_repeated = both >= LOST_FLOWS_MIN && both * 4 >= first.len().max(second.len()) * 3;
        is_repeated.then_some(both * 100 / FLOWS)
    }

    /// Sends requests, and returns the ids of those without a reply.
    async fn unanswered(&self, peer: Peer, requests: &[Frame]) -> Option<SortedSet<u64>> {
        let mut expected = Vec::new();
        for request in requests {
            // Let the replies be read, so that concurrent tests do not overflow the socket.
            tokio::task::yield_now().await;
            expected.push((request.number, self.expect(request.number)));
            Sender::send_in_flow(self.local, request, (peer.address, self.port).into()).ok()?;
        }
        let (deadline, mut lost) = (tokio::time::Instant::now() + REPLY_TIMEOUT, SortedSet::new());
        for (number, (reply, _registration)) in expected {
            lost.extend(tokio::time::timeout_at(deadline, reply).await.err().map(|_| number));
        }
        Some(lost)
    }

    /// Probes the path to a peer with packets of up to `size` bytes.
    pub async fn explore(&self, peer: Peer, size: usize) -> Path {
        let mut full = pin!(self.probe_unfragmented(peer, size));
        let mut less = pin!(self.explore_below(peer, size));
        // Search for a smaller working size while the full-size probe is still outstanding.
        tokio::select! {
            answer = &mut full => match answer {
                Ok(time) => Path::Whole(time),
                Err(_) => less.await,
            },
            path = &mut less => full.await.map_or(path, Path::Whole),
        }
    }

    /// Finds the largest working size below `size`.
    async fn explore_below(&self, peer: Peer, size: usize) -> Path {
        let small = size.min(SIZE_MIN * 2);
        let round_trip = match self.probe_unfragmented(peer, small).await {
            Ok(time) => time,
            Err(fault) => return Path::Blocked(fault),
        };
        // Delay the search for the path MTU. On a healthy path, the reply to the caller's full-size
        // probe arrives during this delay, and the caller then cancels the search.
        tokio::time::sleep(RETRY_INTERVAL * 2).await;
        let (passes, cut) = tokio::join!(
            self.largest(peer, small..size, round_trip),
            self.probe_with_retries(peer, size, Fragmentation::Allowed)
        );
        // The kernel never fragments tunnel packets over IPv6.
        Path::Narrow { passes, in_pieces: peer.address.is_ipv4() && cut.is_ok() }
    }

    /// Sends one probe of `size` bytes, with fragmentation forbidden.
    ///
    /// # Errors
    /// The reason why there was no reply.
    pub async fn ask(&self, peer: Peer, size: usize) -> Result<Duration, Fault> {
        self.probe_once(peer, size, Fragmentation::Forbidden, REPLY_TIMEOUT).await
    }

    async fn probe_unfragmented(&self, peer: Peer, size: usize) -> Result<Duration, Fault> {
        self.probe_with_retries(peer, size, Fragmentation::Forbidden).await
    }

    /// Sends several probes at intervals, without waiting for each reply.
    async fn probe_with_retries(
        &self,
        peer: Peer,
        size: usize,
        fragmentation: Fragmentation,
    ) -> Result<Duration, Fault> {
        let request = |number| async move {
            tokio::time::sleep(RETRY_INTERVAL * number).await;
            self.probe_once(peer, size, fragmentation, REPLY_TIMEOUT).await
        };
        let mut requests: FuturesUnordered<_> = (0..TRIES).map(request).collect();
        let mut why = Fault::Silence;
        while let Some(answer) = requests.next().await {
            match answer {
                Ok(time) => return Ok(time),
                // An explicit error is more informative than a timeout.
                Err(Fault::Silence) => {}
                Err(fault) => why = fault,
            }
        }
        Err(why)
    }

    /// Searches for the largest size that passes. `range.start` passes, and `range.end` does not.
    async fn largest(
        &self,
        peer: Peer,
        range: std::ops::Range<usize>,
        round_trip: Duration,
    ) -> usize {
        let (mut passes, mut lost) = (range.start, range.end);
        let timeout = (round_trip * 4 + RETRY_INTERVAL).min(REPLY_TIMEOUT);
        while lost - passes > 1 {
            let step = (lost - passes).div_ceil(SIZES + 1).max(1);
            let sizes = (1..=SIZES).map(|n| passes + n * step).take_while(|size| *size < lost);
            let requests = sizes.map(|size| async move {
                let ask = || self.probe_once(peer, size, Fragmentation::Forbidden, timeout);
                let (one, other) = tokio::join!(ask(), ask());
                (size, one.or(other).is_ok())
            });
            let answers: Vec<_> = requests.collect::<FuturesUnordered<_>>().collect().await;
            let largest = answers.iter().filter(|(_, passed)| *passed).map(|(size, _)| *size).max();
            passes = largest.unwrap_or(passes);
            let least = answers.iter().map(|(size, _)| *size).filter(|size| *size > passes).min();
            lost = least.unwrap_or(lost);
        }
        passes
    }

    async fn probe_once(
        &self,
        peer: Peer,
        size: usize,
        fragmentation: Fragmentation,
        timeout: Duration,
    ) -> Result<Duration, Fault> {
        let request = request(peer, size, fragmentation).ok_or(Fault::Silence)?;
        let fault = |error: io::Error| Fault::of(&error);
        let to = SocketAddr::new(peer.address, self.port);
        let socket = Sender::open(self.local, fragmentation).and_then(|sender| sender.connect(to));
        let socket = socket.map_err(fault)?;
        let (answer, _expected) = self.expect(request.number);
        let asked_at = Instant::now();
        socket.send(&request.encode()).await.map_err(fault)?;
        // No data is sent to this socket, so reading it yields only ICMP errors.
        let refusal = async {
            loop {
                match socket.recv(&mut [0]).await {
                    Err(error) if error.kind() != ErrorKind::WouldBlock => return fault(error),
                    Ok(_) | Err(_) => {}
                }
            }
        };
        tokio::select! {
            answered = answer => match answered {
                Ok(at) => Ok(at.saturating_duration_since(asked_at)),
                Err(_) => Err(Fault::Silence),
            },
            fault = refusal => Err(fault),
            () = tokio::time::sleep(timeout) => Err(Fault::Silence),
        }
    }
}
