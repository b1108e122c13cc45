//! Tests whether a path outside Weft's networks carries a connection's largest packets. It uses
//! pings, because only application data could fill the packets of the connection itself.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use rustix::net::sockopt::{ip_mtu, ipv6_mtu};
use weft_api::cidr::unspecified;
use weft_datapath::kernel::namespace::{Namespace, visit};

use crate::ping::{Families, PingTiming, Probe, Source};

const TIMING: PingTiming =
    PingTiming { every: Duration::from_millis(200), give_up: Duration::from_millis(700) };
/// The sizes that are tried if a full-size ping is lost: common MTUs, in descending order.
const SIZES: [u32; 10] = [1500, 1492, 1450, 1420, 1400, 1360, 1280, 1200, 1000, 576];
/// The largest MTU of common Ethernet devices. That of the loopback device is larger.
const SIZE_MAX: u32 = 9216;
const SMALL: u32 = 84;
/// The length of TCP's timestamp option, which the kernel subtracts from the MSS.
const TIMESTAMP_BYTES: u32 = 12;

/// Whether full-size packets reach an address and return. Sizes include the IP header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FullSize {
    /// Pings of this size get a reply.
    Passes(u32),
    /// Only smaller pings get a reply, and no ICMP error reports a smaller MTU.
    Lost {
        /// The size of the connection's largest packets.
        size: u32,
        /// The largest tried size that got a reply.
        passes: u32,
    },
    /// No ping gets a reply, or none could be sent.
    Untested,
}

/// Pings an address with the ICMP echo id `id`. `mss` is that of a TCP connection to the address.
pub async fn test(namespace: &Namespace, id: u16, to: IpAddr, mss: Option<u32>) -> FullSize {
    let families = if to.is_ipv6() { Families::Both } else { Families::V4 };
    let size = || Some(packet_size(path_mtu(namespace, to)?, to, mss));
    let (Ok(source), Some(first)) = (Source::open(namespace, families, id), size()) else {
        return FullSize::Untested;
    };
    let largest = async |sizes: &[u32]| {
        let probes = Vec::from_iter(sizes.iter().map(|size| Probe::full(to, *size)));
        let answers = source.round(&probes, TIMING).await;
        sizes.iter().zip(answers).find_map(|(size, answer)| answer.and(Some(*size)))
    };
    match largest(&[first, SMALL]).await {
        None => return FullSize::Untested,
        Some(size) if size == first => return FullSize::Passes(size),
        Some(_) => {}
    }
    // An ICMP error may have lowered the path's MTU, as it would for the connection.
    let size = size().unwrap_or(first);
    let sizes = [size].into_iter().chain(SIZES.into_iter().filter(|other| *other < size));
    match largest(&Vec::from_iter(sizes.chain([SMALL]))).await {
        None => FullSize::Untested,
        Some(passes) if passes == size => FullSize::Passes(size),
        Some(passes) => FullSize::Lost { size, passes },
    }
}

/// Returns the size of a connection's largest packets. The server or a router may have lowered the
/// MSS, and TCP then works although pings of the path's MTU are lost.
fn packet_size(mtu: u32, to: IpAddr, mss: Option<u32>) -> u32 {
    let headers = if to.is_ipv4() { 40 } else { 60 };
    let lowered = mss.map(|mss| mss + headers).filter(|size| size + TIMESTAMP_BYTES < mtu);
    lowered.unwrap_or(mtu).clamp(SMALL, SIZE_MAX)
}

/// Reads the MTU that the namespace's kernel assumes for the path. This sends no packet.
pub fn path_mtu(namespace: &Namespace, to: IpAddr) -> Option<u32> {
    const DISCARD_PORT: u16 = 9;
    let socket = visit(namespace, || UdpSocket::bind((unspecified(to), 0))).ok()?.ok()?;
    socket.connect(SocketAddr::new(to, DISCARD_PORT)).ok()?;
    if to.is_ipv4() { ip_mtu(&socket).ok() } else { ipv6_mtu(&socket).ok() }
}
