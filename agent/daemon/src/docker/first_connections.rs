//! Resends the TCP SYNs that a container sent before policies knew its identity (ADR 56).
//!
//! The kernel would retransmit them only after a second. The copies leave through the container's
//! own interfaces, so all filters apply to them.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::time::Duration;

use etherparse::{NetHeaders, PacketHeaders};
use nix::libc::{ARPHRD_ETHER, ETH_P_ALL, PACKET_OUTGOING};
use nix::sys::socket::{LinkAddr, MsgFlags, recvfrom, sendto};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};
use weft_agent_dns::open_namespace;
use weft_agent_docker::engine::Snapshot;
use weft_collections::SortedMap;
use weft_datapath::kernel::namespace::{Namespace, visit};

use crate::engine::EngineState;

/// How long the engine may take to start and report the container.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The delay before each copy. The later ones are for peers that learn the identity late.
const DELAYS_MS: [u64; 3] = [10, 100, 300];
/// The number of packets that one read takes from the socket.
const PACKETS_MAX: usize = 1024;
/// Enough for a SYN without data.
const SNAP_BYTES: u32 = 160;

/// Runs from an endpoint's join until shortly after the engine has reported its container.
pub(super) async fn resend(engine: EngineState, sandbox: String, engine_endpoint: String) {
    let deadline = Instant::now() + START_TIMEOUT;
    // Engines before version 28 create the namespace after the join, and send no event.
    while matches!(open_namespace(&sandbox), Ok(None)) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    let Ok(Some(namespace)) = open_namespace(&sandbox) else { return };
    let started = Capture::start(&namespace);
    drop(namespace);
    let mut capture = match started {
        Ok(capture) => capture,
        Err(error) => {
            return tracing::debug!(sandbox, %error, "cannot capture the first connections");
        }
    };
    // The socket keeps the namespace alive, so stop waiting if the container exits first.
    let is_over = |it: &Snapshot| {
        it.containers.report(&engine_endpoint).is_some()
            || matches!(open_namespace(&sandbox), Ok(None))
    };
    drop(timeout_at(deadline, engine.0.subscribe().wait_for(is_over)).await);
    for delay in DELAYS_MS {
        capture.read();
        let waiting: Vec<_> = capture.unanswered.keys().copied().collect();
        sleep(Duration::from_millis(delay)).await;
        for ends in waiting {
            // After a handshake, the load balancer would take a SYN for a new connection.
            capture.read();
            let Some((link, frame)) = capture.unanswered.get(&ends) else { continue };
            // After an error, the container's own retransmission still follows.
            _ = sendto(capture.socket.as_raw_fd(), frame, link, MsgFlags::empty());
        }
    }
    // Closing a packet socket blocks for some milliseconds.
    drop(spawn_blocking(move || drop(capture)).await);
}

/// A packet's source and destination.
type Ends = (SocketAddr, SocketAddr);

struct Capture {
    socket: Socket,
    unanswered: SortedMap<Ends, (LinkAddr, Vec<u8>)>,
}

impl Capture {
    fn start(namespace: &Namespace) -> io::Result<Self> {
        let protocol = Protocol::from(i32::from((ETH_P_ALL as u16).to_be()));
        let open = || Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol));
        let socket = visit(namespace, open).map_err(io::Error::other)??;
        socket.attach_filter(&handshake_filter())?;
        Ok(Self { socket, unanswered: SortedMap::new() })
    }

    fn read(&mut self) {
        let mut buffer = [0; SNAP_BYTES as usize];
        for _ in 0..PACKETS_MAX {
            let received = recvfrom::<LinkAddr>(self.socket.as_raw_fd(), &mut buffer);
            let Ok((length, link)) = received else { return };
            let link = link.filter(|link| link.hatype() == ARPHRD_ETHER);
            let Some((link, ((from, to), syn))) = link.zip(decode(&buffer[..length])) else {
                continue;
            };
            if link.pkttype() == PACKET_OUTGOING {
                self.unanswered.extend(syn.map(|frame| ((from, to), (link, frame))));
            } else {
                self.unanswered.remove(&(to, from));
            }
        }
    }
}

/// Decodes a TCP segment. For a SYN, also returns the frame with its checksum, which the kernel
/// leaves to the device.
fn decode(frame: &[u8]) -> Option<(Ends, Option<Vec<u8>>)> {
    let packet = PacketHeaders::from_ethernet_slice(frame).ok()?;
    let mut tcp = packet.transport?.tcp()?;
    let (from, to, checksum) = match packet.net? {
        NetHeaders::Ipv4(ip, _) => {
            (ip.source.into(), ip.destination.into(), tcp.calc_checksum_ipv4(&ip, &[]))
        }
        NetHeaders::Ipv6(ip, _) => {
            (ip.source.into(), ip.destination.into(), tcp.calc_checksum_ipv6(&ip, &[]))
        }
        NetHeaders::Arp(_) => return None,
    };
    tcp.checksum = checksum.ok()?;
    let ends = (SocketAddr::new(from, tcp.source_port), SocketAddr::new(to, tcp.destination_port));
    let is_syn = tcp.syn && !tcp.ack && packet.payload.slice().is_empty();
    let headers = frame.get(..frame.len().checked_sub(tcp.header_len())?)?;
    Some((ends, is_syn.then(|| [headers, &tcp.to_bytes()].concat())))
}

/// A classic BPF program that accepts TCP segments with SYN or RST, and without IP options.
fn handshake_filter() -> [SockFilter; 12] {
    let load_byte = |offset| SockFilter::new(0x30, 0, 0, offset);
    let skip_unless = |value, skip| SockFilter::new(0x15, 0, skip, value);
    let skip_by_flags = |if_set, if_clear| SockFilter::new(0x45, if_set, if_clear, 0x06);
    let accept = |bytes| SockFilter::new(0x06, 0, 0, bytes);
    [
        // The first byte of the IP header.
        load_byte(14),
        skip_unless(0x45, 4),
        // IPv4: the protocol, and the TCP flags.
        load_byte(23),
        skip_unless(6, 7),
        load_byte(47),
        skip_by_flags(4, 5),
        // IPv6: the same fields.
        load_byte(20),
        skip_unless(6, 3),
        load_byte(67),
        skip_by_flags(0, 1),
        accept(SNAP_BYTES),
        accept(0),
    ]
}
