//! Captures the packets of a trace's connections on all links of a namespace.
//!
//! A packet socket sees incoming packets before the firewall, and outgoing ones after it. So a
//! packet that is seen at one point and not at the next was dropped between them, for any reason.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use etherparse::{Ethernet2Header, IpNumber, LaxIpSlice, UdpHeader};
use nix::sys::socket::{LinkAddr, recvfrom, setsockopt, sockopt};
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockFilter, Socket, Type};
use weft_agent_client::views::{Port, Protocol};
use weft_collections::SortedMap;
use weft_datapath::kernel::namespace::{Namespace, visit};

/// The maximum number of connections in one capture.
pub const FLOWS_MAX: usize = 64;
/// `ETH_P_ALL`: capture packets of every protocol (packet(7)).
const ALL_PROTOCOLS: u16 = 3;
/// `PACKET_OUTGOING`: the type of a packet that leaves through a link (packet(7)).
const OUTGOING: u8 = 4;
/// Bytes captured per packet: enough for the headers of an ICMPv6 error inside VXLAN over IPv6.
const SNAP_BYTES: u32 = 192;
/// Size of the socket's receive buffer. It must hold the whole capture, because the socket is read
/// only when the capture ends.
const BUFFER_BYTES: usize = 4 << 20;
const PACKETS_MAX: usize = 16_384;
const VXLAN_HEADER_BYTES: usize = 8;
const TCP_SYN: u8 = 0x02;
const TCP_RESET: u8 = 0x04;

/// The connections of one trace. Each is identified by its source port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flows {
    /// The server's port.
    pub port: Port,
    /// The client's port of each connection.
    pub source_ports: Vec<u16>,
}

/// The packets of one connection that were seen in one namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Sighting {
    /// A packet from the client entered the namespace.
    pub request_in: bool,
    /// A packet from the client, other than a TCP SYN, entered the namespace.
    pub past_syn_in: bool,
    /// The source address of the client's first packet as it left the namespace, after any SNAT.
    pub request_from: Option<IpAddr>,
    /// The destination of the client's first packet as it left the namespace, after any DNAT.
    pub request_out: Option<SocketAddr>,
    /// A packet addressed to the client entered the namespace.
    pub reply_in: bool,
    /// The source of the last packet that set `reply_in`, other than a TCP reset or ICMP error.
    pub reply_in_from: Option<SocketAddr>,
    /// A packet addressed to the client left the namespace, other than a TCP reset or ICMP error.
    pub reply_out: bool,
    /// The source of the last packet that set `reply_out`.
    pub reply_from: Option<SocketAddr>,
    /// A TCP reset or an ICMP error addressed to the client left the namespace.
    pub rejection_out: bool,
}

/// A packet of a traced connection.
#[derive(Debug, PartialEq, Eq)]
enum Packet {
    Request {
        from: IpAddr,
        to: SocketAddr,
        is_syn: bool,
    },
    /// A packet to the client, with its source address and port.
    Reply(SocketAddr),
    Rejection,
}

/// A running capture.
#[derive(Debug)]
pub(super) struct Capture {
    socket: Socket,
    vxlan_port: u16,
}

impl Capture {
    /// Starts capturing the packets of `flows`, including those that are encapsulated in VXLAN
    /// packets to `vxlan_port`.
    pub(super) fn start(namespace: &Namespace, flows: &Flows, vxlan_port: u16) -> io::Result<Self> {
        let protocol = socket2::Protocol::from(i32::from(ALL_PROTOCOLS.to_be()));
        let open = || Socket::new(Domain::PACKET, Type::DGRAM, Some(protocol));
        let socket = visit(namespace, open).map_err(io::Error::other)??;
        socket.attach_filter(&filter(&flows.source_ports))?;
        socket.set_nonblocking(true)?;
        setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES)?;
        Ok(Self { socket, vxlan_port })
    }

    /// Ends the capture, and returns the packets seen for each connection, keyed by source port.
    /// Closing the socket blocks for some milliseconds.
    pub(super) fn finish(self, flows: &Flows) -> SortedMap<u16, Sighting> {
        let mut seen = SortedMap::<u16, Sighting>::new();
        let mut buffer = [0; SNAP_BYTES as usize];
        for _ in 0..PACKETS_MAX {
            let Ok((length, from)) = recvfrom::<LinkAddr>(self.socket.as_raw_fd(), &mut buffer)
            else {
                break;
            };
            let Some((port, packet)) = decode(&buffer[..length], flows, Some(self.vxlan_port))
            else {
                continue;
            };
            let sighting = seen.entry(port).or_default();
            match (packet, from.is_some_and(|from| from.pkttype() == OUTGOING)) {
                (Packet::Request { is_syn, .. }, false) => {
                    sighting.request_in = true;
                    sighting.past_syn_in |= !is_syn;
                }
                (Packet::Request { from, to, .. }, true) => {
                    sighting.request_out.get_or_insert(to);
                    sighting.request_from.get_or_insert(from);
                }
                (Packet::Reply(from), false) => {
                    (sighting.reply_in, sighting.reply_in_from) = (true, Some(from));
                }
                (Packet::Rejection, false) => sighting.reply_in = true,
                (Packet::Reply(from), true) => {
                    (sighting.reply_out, sighting.reply_from) = (true, Some(from))
                }
                (Packet::Rejection, true) => sighting.rejection_out = true,
            }
        }
        seen
    }
}

/// Builds a classic BPF program that accepts a packet with one of `ports` at any offset where a
/// port can be. [`decode`] discards the few false matches.
fn filter(ports: &[u16]) -> Vec<SockFilter> {
    const LOAD_HALF_WORD: u16 = 0x28;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const JUMP: u16 = 0x05;
    const RETURN: u16 = 0x06;
    // Compute every offset at which a port can be. The first list is the length of the
    // encapsulation: none, VXLAN over IPv4, or VXLAN over IPv6. The second list is the position in
    // the inner packet: the two ports after an IPv4 header, the two after an IPv6 header, and the
    // source port quoted in an ICMP or ICMPv6 error.
    let offsets = [0, 50, 70].map(|tunnel| [20, 22, 40, 42, 48, 88].map(|at| tunnel + at));
    let mut offsets = offsets.concat();
    // Test the lowest offsets first, because BPF rejects a packet as soon as it reads past the end.
    offsets.sort_unstable();
    let ports = &ports[..ports.len().min(FLOWS_MAX)];
    let mut program = Vec::new();
    for offset in offsets {
        program.push(SockFilter::new(LOAD_HALF_WORD, 0, 0, offset));
        for (port, to_accept) in ports.iter().zip((1..=ports.len() as u8).rev()) {
            program.push(SockFilter::new(JUMP_IF_EQUAL, to_accept, 0, (*port).into()));
        }
        program.extend([SockFilter::new(JUMP, 0, 0, 1), SockFilter::new(RETURN, 0, 0, SNAP_BYTES)]);
    }
    program.push(SockFilter::new(RETURN, 0, 0, 0));
    program
}

/// Decodes a truncated IP packet. Returns the source port of its connection.
fn decode(bytes: &[u8], flows: &Flows, vxlan_port: Option<u16>) -> Option<(u16, Packet)> {
    let (ip, _) = LaxIpSlice::from_slice(bytes).ok()?;
    let (protocol, payload) = (ip.payload_ip_number(), ip.payload().payload);
    let is_error = match (protocol, *payload.first()?) {
        // ICMP type 3 is "destination unreachable", and type 11 is "time exceeded".
        (IpNumber::ICMP, kind) => matches!(kind, 3 | 11),
        (IpNumber::IPV6_ICMP, kind) => matches!(kind, 1 | 3),
        _ => false,
    };
    if is_error {
        let (port, quoted) = decode(payload.get(8..)?, flows, None)?;
        return matches!(quoted, Packet::Request { .. }).then_some((port, Packet::Rejection));
    }
    let port_at = |at: usize| Some(u16::from_be_bytes(payload.get(at..at + 2)?.try_into().ok()?));
    let (source, destination) = (port_at(0)?, port_at(2)?);
    if protocol == IpNumber::UDP && Some(destination) == vxlan_port {
        let inner = payload.get(UdpHeader::LEN + VXLAN_HEADER_BYTES + Ethernet2Header::LEN..)?;
        return decode(inner, flows, None);
    }
    let is_tcp = flows.port.protocol == Protocol::Tcp;
    if protocol != if is_tcp { IpNumber::TCP } else { IpNumber::UDP } {
        return None;
    }
    let has_flag = |flag| is_tcp && payload.get(13).is_some_and(|flags| flags & flag != 0);
    if flows.source_ports.contains(&source) {
        let (from, to) = (ip.source_addr(), SocketAddr::new(ip.destination_addr(), destination));
        return Some((source, Packet::Request { from, to, is_syn: has_flag(TCP_SYN) }));
    }
    let from = SocketAddr::new(ip.source_addr(), source);
    let packet = if has_flag(TCP_RESET) { Packet::Rejection } else { Packet::Reply(from) };
    flows.source_ports.contains(&destination).then_some((destination, packet))
}

#[cfg(test)]
mod tests {
    use etherparse::{Icmpv4Type, PacketBuilder, icmpv4};
    use proptest::prelude::*;

    use super::*;

    fn flows() -> Flows {
        Flows { port: Port { number: 80, protocol: Protocol::Tcp }, source_ports: vec![40_000] }
    }

    #[test]
    fn packets_are_recognised_inside_tunnels_and_errors() {
        let ip = || PacketBuilder::ipv4([10, 0, 0, 1], [10, 0, 0, 2], 64);
        let [mut request, mut reset, mut other, mut error, mut tunnel] = Default::default();
        ip().tcp(40_000, 80, 0, 0).syn().write::<Vec<u8>>(&mut request, &[]).unwrap();
        ip().tcp(80, 40_000, 0, 0).rst().write(&mut reset, &[]).unwrap();
        ip().udp(40_000, 80).write(&mut other, &[]).unwrap();
        let unreachable = Icmpv4Type::DestinationUnreachable(icmpv4::DestUnreachableHeader::Port);
        ip().icmpv4(unreachable).write(&mut error, &request[..28]).unwrap();
        ip().udp(1, 4789).write(&mut tunnel, &[&[0; 22], &request[..]].concat()).unwrap();
        let decoded = |bytes: &[u8]| decode(bytes, &flows(), Some(4789)).map(|(_, packet)| packet);
        let (from, to) = ([10, 0, 0, 1].into(), "10.0.0.2:80".parse().unwrap());
        let sent = || Some(Packet::Request { from, to, is_syn: true });
        assert_eq!([decoded(&request), decoded(&tunnel), decoded(&other)], [sent(), sent(), None]);
        assert_eq!([decoded(&reset), decoded(&error)], [(); 2].map(|()| Some(Packet::Rejection)));
    }

    proptest! {
        #[test]
        fn decoding_a_captured_packet_never_panics(version in 4_u8..=6, mut bytes: Vec<u8>) {
            bytes.insert(0, version << 4 | 5);
            let _ = decode(&bytes, &flows(), Some(4789));
        }
    }
}
