//! Packet capture in a network namespace.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};
use weft_datapath::kernel::namespace::{Namespace, run_in};

/// The capture buffer's size in bytes. It fits any packet, including large GSO packets.
pub(super) const PACKET_MAX: usize = 70_000;
/// The socket's buffer holds several large transfers, in case the thread gets no CPU time.
const BUFFER_BYTES: usize = 64 << 20;
const ETHERNET: usize = 14;
const IPV4: [u8; 2] = [0x08, 0x00];
const TCP: u8 = 6;
const UDP: u8 = 17;

/// Which protocol carried a payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    /// A TCP segment, with its sequence number.
    Tcp(u32),
    /// A datagram.
    Udp,
}

/// A captured packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overheard {
    /// The transport protocol.
    pub carrier: Carrier,
    /// The source address.
    pub from: SocketAddr,
    /// The destination address.
    pub to: SocketAddr,
    /// The transport payload.
    pub payload: Vec<u8>,
}

/// A running capture.
#[derive(Debug)]
pub struct Tap {
    ends: Arc<AtomicBool>,
    work: JoinHandle<Vec<Overheard>>,
}

impl Tap {
    /// Captures the packets on all links of a namespace, in both directions.
    ///
    /// # Panics
    /// The process may not open a packet socket.
    pub fn on(namespace: &Namespace) -> Self {
        let socket = packet_socket(namespace);
        let ends = Arc::new(AtomicBool::new(false));
        let work = std::thread::spawn({
            let ends = ends.clone();
            move || record(&socket, &ends)
        });
        Self { ends, work }
    }

    /// Stops the capture once it has read the packets so far, and returns them.
    ///
    /// # Panics
    /// The capture failed.
    pub fn end(self) -> Vec<Overheard> {
        self.ends.store(true, Ordering::Relaxed);
        self.work.join().expect("the recording")
    }
}

/// Opens a socket that receives all frames of a namespace.
pub(super) fn packet_socket(namespace: &Namespace) -> OwnedFd {
    let flags = SockFlag::SOCK_CLOEXEC;
    let open = || socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll);
    let socket = run_in(namespace, open).expect("the namespace").expect("a packet socket");
    // The timeout lets the thread see the stop flag when no packets arrive.
    setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::milliseconds(50)).expect("an option");
    setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES).expect("an option");
    socket
}

fn record(socket: &OwnedFd, ends: &AtomicBool) -> Vec<Overheard> {
    let mut buffer = vec![0; PACKET_MAX];
    let mut all = Vec::new();
    loop {
        let is_stopped = ends.load(Ordering::Relaxed);
        let flags = if is_stopped { MsgFlags::MSG_DONTWAIT } else { MsgFlags::empty() };
        match recv(socket.as_raw_fd(), &mut buffer, flags) {
            Ok(length) => all.extend(read(&buffer[..length])),
            Err(nix::errno::Errno::EAGAIN) if is_stopped => return all,
            Err(nix::errno::Errno::EAGAIN | nix::errno::Errno::EINTR) => {}
            Err(error) => panic!("the packet socket: {error}"),
        }
    }
}

/// Parses a frame. Returns `None` unless it has a UDP or TCP payload over IPv4.
fn read(frame: &[u8]) -> Option<Overheard> {
    let packet = frame.get(ETHERNET..).filter(|_| frame[12..14] == IPV4)?;
    let header = usize::from(packet.first()? & 0x0f) * 4;
    let total = usize::from(u16::from_be_bytes([*packet.get(2)?, *packet.get(3)?]));
    let segment = packet.get(header..total)?;
    let address = |at: usize| packet.get(at..at + 4)?.first_chunk().map(|b| Ipv4Addr::from(*b));
    let port = |at: usize| segment.get(at..at + 2)?.first_chunk().map(|b| u16::from_be_bytes(*b));
    let from = SocketAddr::new(address(12)?.into(), port(0)?);
    let to = SocketAddr::new(address(16)?.into(), port(2)?);
    let (carrier, begin) = match *packet.get(9)? {
        UDP => (Carrier::Udp, 8),
        TCP => {
            let at = segment.get(4..8)?.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))?;
            (Carrier::Tcp(at), usize::from(segment.get(12)? >> 4) * 4)
        }
        _ => return None,
    };
    let payload = segment.get(begin..).filter(|payload| !payload.is_empty())?.to_vec();
    Some(Overheard { carrier, from, to, payload })
}

/// Reassembles each TCP stream sent to `to`, in order and without retransmissions.
pub fn streams(overheard: &[Overheard], to: SocketAddr) -> Vec<Vec<u8>> {
    let mut senders: Vec<SocketAddr> = Vec::new();
    for packet in overheard.iter().filter(|packet| packet.to == to) {
        if packet.carrier != Carrier::Udp && !senders.contains(&packet.from) {
            senders.push(packet.from);
        }
    }
    senders.into_iter().map(|from| stream(overheard, from, to)).collect()
}

fn stream(overheard: &[Overheard], from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let mut next = None;
    let mut bytes = Vec::new();
    for packet in overheard.iter().filter(|packet| packet.from == from && packet.to == to) {
        let Carrier::Tcp(at) = packet.carrier else { continue };
        if next.is_none_or(|next| next == at) {
            bytes.extend_from_slice(&packet.payload);
            next = Some(at.wrapping_add(u32::try_from(packet.payload.len()).expect("a packet")));
        }
    }
    bytes
}
