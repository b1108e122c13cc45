//! Builds and sends raw Ethernet frames.

use std::net::IpAddr;
use std::os::fd::AsRawFd;

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{MsgFlags, sendto};
use socket2::{Domain, Socket, Type};
use weft_api::Mac;
use weft_datapath::kernel::namespace::{Namespace, run_in};

/// The protocol number of UDP.
pub const UDP: u8 = 17;

/// An address in network byte order.
pub fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// `packet` starts with its EtherType.
pub fn ethernet(from: Mac, to: Mac, packet: &[u8]) -> Vec<u8> {
    [&to.octets()[..], &from.octets(), packet].concat()
}

/// An IP packet, preceded by its EtherType.
pub fn ip(from: IpAddr, to: IpAddr, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let addresses = [octets(from), octets(to)].concat();
    if from.is_ipv6() {
        let [high, low] = length(payload.len());
        let header = [0x86, 0xdd, 0x60, 0, 0, 0, high, low, protocol, 255];
        return [&header[..], &addresses, payload].concat();
    }
    ipv4(&addresses, (protocol, 0), payload)
}

/// The two IPv4 fragments of a packet, split after eight bytes.
pub fn fragments(from: IpAddr, to: IpAddr, protocol: u8, payload: &[u8]) -> [Vec<u8>; 2] {
    let addresses = [octets(from), octets(to)].concat();
    [(0x2000, &payload[..8]), (1, &payload[8..])]
        .map(|(fragment, part)| ipv4(&addresses, (protocol, fragment), part))
}

fn ipv4(addresses: &[u8], (protocol, fragment): (u8, u16), payload: &[u8]) -> Vec<u8> {
    let ([high, low], [flags, offset]) = (length(20 + payload.len()), fragment.to_be_bytes());
    let mut header = vec![0x45, 0, high, low, 0, 0, flags, offset, 64, protocol, 0, 0];
    header.extend(addresses);
    let sum: u32 = header.chunks(2).map(|word| u32::from(word[0]) << 8 | u32::from(word[1])).sum();
    header[10..12]
        .copy_from_slice(&(!u16::try_from(sum % 0xffff).expect("a small frame")).to_be_bytes());
    [&[8, 0][..], &header, payload].concat()
}

/// A UDP datagram without a checksum.
pub fn udp(port: u16, payload: &[u8]) -> Vec<u8> {
    [&[0x80, 0][..], &port.to_be_bytes(), &length(8 + payload.len()), &[0, 0], payload].concat()
}

fn length(bytes: usize) -> [u8; 2] {
    u16::try_from(bytes).expect("a small frame").to_be_bytes()
}

/// Sends frames from an interface.
pub fn send(from: &Namespace, interface: &str, frames: &[Vec<u8>]) {
    let send_all = || {
        let socket = Socket::new(Domain::PACKET, Type::RAW, None).expect("a packet socket");
        let mut named = getifaddrs()
            .expect("a packet socket")
            .filter(|found| found.interface_name == interface);
        let link = named
            .find_map(|found| found.address?.as_link_addr().copied())
            .expect("a packet socket");
        for frame in frames {
            sendto(socket.as_raw_fd(), frame, &link, MsgFlags::empty()).expect("a packet socket");
        }
    };
    run_in(from, send_all).expect("a packet socket");
}
