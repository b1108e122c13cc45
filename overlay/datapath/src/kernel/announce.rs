//! Gratuitous ARP and unsolicited neighbour advertisements.
//!
//! Each frame is sent on the bridge end of an endpoint's veth pair, so the frame arrives in the
//! container. The frame bypasses the bridge and reaches neither other ports nor the tunnel.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsRawFd, OwnedFd};

use etherparse::icmpv6::NeighborAdvertisementHeader;
use etherparse::{ArpEthIpv4Packet, ArpOperation, Icmpv6Type, PacketBuilder};
use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, SockaddrLike, sendto, socket,
};
use weft_api::Mac;
use weft_collections::SortedMap;
use weft_planner::op::Neighbour;

use super::error::NetlinkError;
use super::namespace::{Namespace, visit};

/// Send errors from a port that is down, was removed or has a full queue. These errors are ignored,
/// and the next announcement tries the port again.
const TRANSIENT_ERRORS: [Errno; 4] = [Errno::ENETDOWN, Errno::ENXIO, Errno::ENODEV, Errno::ENOBUFS];

/// An address to announce, and the recipients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Announcement {
    /// Names of ports in the network's namespace.
    pub ports: Vec<String>,
    /// The address and its MAC.
    pub entry: Neighbour,
}

/// Sends announcements in a network's namespace, like `arping -U -I PORT IP` or its IPv6
/// equivalent. Missing ports are skipped. Returns one result per announcement.
///
/// # Errors
/// An announcement fails without CAP_NET_RAW. A failure does not stop the others.
pub async fn send(
    namespace: &Namespace,
    announcements: Vec<Announcement>,
) -> Result<Vec<Result<(), NetlinkError>>, NetlinkError> {
    let namespace = namespace.try_clone()?;
    let sent = tokio::task::spawn_blocking(move || {
        visit(&namespace, || send_here(&announcements)).map(|outcomes| {
            let failed = |(announcement, outcome): (&Announcement, Result<(), Errno>)| {
                let doing = || format!("announce {}", announcement.entry.ip);
                outcome.map_err(|errno| NetlinkError::io(doing(), errno))
            };
            announcements.iter().zip(outcomes).map(failed).collect()
        })
    });
    sent.await.map_err(|e| NetlinkError::io("announce addresses", std::io::Error::other(e)))?
}

/// Opens a packet socket in this thread's namespace, and reads the addresses of the links.
pub(crate) fn open_socket() -> Result<(OwnedFd, SortedMap<String, LinkAddr>), Errno> {
    // With protocol 0 the socket can send, but receives no packets.
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    Ok((socket(AddressFamily::Packet, SockType::Raw, flags, None)?, links()?))
}

fn send_here(announcements: &[Announcement]) -> Vec<Result<(), Errno>> {
    let (socket, links) = match open_socket() {
        Ok(opened) => opened,
        Err(errno) => return vec![Err(errno); announcements.len()],
    };
    let send = |announcement: &Announcement| {
        let frame = frame(&announcement.entry);
        let mut outcome = Ok(());
        for link in announcement.ports.iter().filter_map(|port| links.get(port)) {
            match sendto(socket.as_raw_fd(), &frame, link, MsgFlags::empty()) {
                Err(errno) if !TRANSIENT_ERRORS.contains(&errno) => {
                    outcome = outcome.and(Err(errno))
                }
                Ok(_) | Err(_) => {}
            }
        }
        outcome
    };
    announcements.iter().map(send).collect()
}

/// The packet socket addresses of this namespace's links.
fn links() -> Result<SortedMap<String, LinkAddr>, Errno> {
    let found = getifaddrs()?.filter_map(|interface| {
        let address = interface.address.filter(|a| a.family() == Some(AddressFamily::Packet))?;
        Some((interface.interface_name, *address.as_link_addr()?))
    });
    Ok(found.collect())
}

const BROADCAST: [u8; 6] = [0xff; 6];
/// The all-nodes multicast group, `ff02::1`.
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// The MAC address of the all-nodes multicast group (RFC 2464, 7).
const ALL_NODES_MAC: [u8; 6] = [0x33, 0x33, 0, 0, 0, 1];

/// The frame that announces an address.
fn frame(entry: &Neighbour) -> Vec<u8> {
    match entry.ip {
        IpAddr::V4(ip) => arp(ip, entry.mac),
        IpAddr::V6(ip) => advertisement(ip, entry.mac),
    }
}

/// Builds an ARP announcement (RFC 5227, 3): a request with the address as both sender and target.
/// Linux updates an existing neighbour entry from such a request, even a very recent entry.
fn arp(ip: Ipv4Addr, mac: Mac) -> Vec<u8> {
    let request = ArpEthIpv4Packet {
        operation: ArpOperation::REQUEST,
        sender_mac: mac.octets(),
        sender_ipv4: ip.octets(),
        target_mac: [0; 6],
        target_ipv4: ip.octets(),
    };
    let mut frame = Vec::new();
    PacketBuilder::ethernet2(mac.octets(), BROADCAST)
        .arp(request.to_arp_packet())
        .write(&mut frame)
        .expect("a Vec accepts every write");
    frame
}

/// An unsolicited neighbour advertisement (RFC 4861, 7.2.6) that overrides cached entries.
fn advertisement(ip: Ipv6Addr, mac: Mac) -> Vec<u8> {
    /// Receivers drop neighbour discovery with any other hop limit.
    const HOP_LIMIT: u8 = 255;
    /// The option "target link-layer address", one unit of eight octets long.
    const TARGET_MAC: [u8; 2] = [2, 1];
    let flags = NeighborAdvertisementHeader { router: false, solicited: false, r#override: true };
    let mut frame = Vec::new();
    PacketBuilder::ethernet2(mac.octets(), ALL_NODES_MAC)
        .ipv6(ip.octets(), ALL_NODES.octets(), HOP_LIMIT)
        .icmpv6(Icmpv6Type::NeighborAdvertisement(flags))
        .write(&mut frame, &[&ip.octets()[..], &TARGET_MAC, &mac.octets()].concat())
        .expect("an advertisement fits into a packet");
    frame
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(ip: &str) -> Neighbour {
        Neighbour { ip: ip.parse().unwrap(), mac: "02:42:0a:01:00:02".parse().unwrap() }
    }

    #[test]
    fn an_ipv4_address_is_announced_by_a_request_for_itself() {
        let expected = [
            [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02, 0x42, 0x0a, 0x01, 0x00, 0x02, 0x08, 0x06],
            [0x00, 0x01, 0x08, 0x00, 0x06, 0x04, 0x00, 0x01, 0x02, 0x42, 0x0a, 0x01, 0x00, 0x02],
            [0x0a, 0x01, 0x00, 0x02, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x0a, 0x01, 0x00, 0x02],
        ];
        assert_eq!(frame(&entry("10.1.0.2")), expected.concat());
    }

    #[test]
    fn ipv6_announcement_has_valid_checksum() {
        let frame = frame(&entry("fd01::2"));
        let (ethernet, packet) = frame.split_at(14);
        assert_eq!(ethernet[..6], [0x33, 0x33, 0, 0, 0, 1]);
        let (header, message) = packet.split_at(40);
        assert_eq!(header[..8], [0x60, 0, 0, 0, 0, 32, 58, 255]);
        assert_eq!(message[..2], [136, 0]);
        assert_eq!(message[4..8], [0x20, 0, 0, 0], "override set, solicited clear");
        assert_eq!(message[8..24], header[8..24], "the target is the source");
        assert_eq!(message[24..], [2, 1, 0x02, 0x42, 0x0a, 0x01, 0x00, 0x02]);
        let pseudo = [&header[8..40], &[0, 0, 0, 32, 0, 0, 0, 58], message].concat();
        let words = pseudo.chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])));
        assert_eq!(words.sum::<u32>() % 0xffff, 0, "the RFC 1071 checksum is valid");
    }
}
