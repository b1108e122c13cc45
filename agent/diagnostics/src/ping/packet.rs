//! Encodes echo requests and decodes echo replies (RFC 792, RFC 4443) with Weft's payload.

use std::net::Ipv4Addr;
use std::time::Duration;

use etherparse::{
    IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Icmpv6Header, Icmpv6Type, IpNumber, Ipv4Header,
    Ipv6Header,
};

/// The payload prefix that distinguishes Weft's pings from others.
const MAGIC: [u8; 8] = *b"weft lab";
/// The minimum payload size in bytes: `MAGIC`, the probe's index and the send time.
const PAYLOAD_MIN: usize = 8 + 4 + 8;
const TTL: u8 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    V4,
    V6,
}

/// The payload of a request, which the reply echoes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Echo {
    /// The probe's index.
    pub(super) index: u32,
    /// The send time, relative to when the ping sockets were opened. Encoded in nanoseconds.
    pub(super) sent: Duration,
}

impl Echo {
    const fn header(self, identifier: u16) -> IcmpEchoHeader {
        IcmpEchoHeader { id: identifier, seq: self.index as u16 }
    }

    /// Encodes the echo, padded with zeros to `size` bytes.
    fn payload(self, size: usize) -> Vec<u8> {
        let sent = self.sent.as_nanos() as u64;
        let mut payload = [&MAGIC[..], &self.index.to_be_bytes(), &sent.to_be_bytes()].concat();
        payload.resize(size.max(PAYLOAD_MIN), 0);
        payload
    }
}

/// Builds an echo request as a whole IPv4 packet. The kernel fills in the source address, the
/// identification and the header checksum (raw(7)).
pub(super) fn request_v4(to: Ipv4Addr, size: usize, identifier: u16, echo: Echo) -> Vec<u8> {
    let size = size.min(u16::MAX.into());
    let payload = echo.payload(size.saturating_sub(Ipv4Header::MIN_LEN + Icmpv4Header::MIN_LEN));
    let icmp =
        Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo.header(identifier)), &payload);
    let length = (icmp.header_len() + payload.len()) as u16;
    let mut ip = Ipv4Header::new(length, TTL, IpNumber::ICMP, [0; 4], to.octets())
        .expect("the size is limited above");
    ip.dont_fragment = true;
    [&ip.to_bytes()[..], &icmp.to_bytes(), &payload].concat()
}

/// Builds an ICMPv6 echo request. The kernel adds the IPv6 header and the ICMPv6 checksum, which
/// also covers that header (RFC 3542, section 3.1).
pub(super) fn request_v6(size: usize, identifier: u16, echo: Echo) -> Vec<u8> {
    let payload = echo.payload(size.saturating_sub(Ipv6Header::LEN + Icmpv6Header::MIN_LEN));
    let icmp = Icmpv6Header::new(Icmpv6Type::EchoRequest(echo.header(identifier)));
    [&icmp.to_bytes()[..], &payload].concat()
}

/// Parses a packet from a raw socket, which includes the IP header only for IPv4. Returns `None`
/// unless the packet is a valid echo reply with this `identifier`.
pub(super) fn reply(family: Family, octets: &[u8], identifier: u16) -> Option<Echo> {
    let (header, data) = match family {
        Family::V4 => {
            let (_, message) = Ipv4Header::from_slice(octets).ok()?;
            let (icmp, data) = Icmpv4Header::from_slice(message).ok()?;
            let Icmpv4Type::EchoReply(header) = icmp.icmp_type else { return None };
            // The kernel verifies the checksum for a raw IPv6 socket, but not for an IPv4 one.
            if icmp.checksum != icmp.icmp_type.calc_checksum(data) {
                return None;
            }
            (header, data)
        }
        Family::V6 => {
            let (icmp, data) = Icmpv6Header::from_slice(octets).ok()?;
            let Icmpv6Type::EchoReply(header) = icmp.icmp_type else { return None };
            (header, data)
        }
    };
    if header.id != identifier {
        return None;
    }
    let data = data.strip_prefix(&MAGIC)?;
    let (index, data) = data.split_first_chunk::<4>()?;
    let (nanos, _) = data.split_first_chunk::<8>()?;
    let sent = Duration::from_nanos(u64::from_be_bytes(*nanos));
    Some(Echo { index: u32::from_be_bytes(*index), sent })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ECHO: Echo = Echo { index: 7, sent: Duration::from_nanos(123_456_789) };

    fn answered(mut message: Vec<u8>, family: Family) -> Vec<u8> {
        let (start, reply_type) = if family == Family::V4 { (20, 0) } else { (0, 129) };
        let icmp = &mut message[start..];
        icmp[0] = reply_type;
        icmp[2..4].fill(0);
        let sum = etherparse::checksum::Sum16BitWords::new().add_slice(icmp).ones_complement();
        icmp[2..4].copy_from_slice(&sum.to_ne_bytes());
        message
    }

    #[test]
    fn a_packet_has_the_size_asked_for_and_may_not_be_fragmented() {
        let packet = request_v4(Ipv4Addr::LOCALHOST, 1450, 1, ECHO);
        assert_eq!(packet.len(), 1450);
        assert_eq!(u16::from_be_bytes([packet[2], packet[3]]), 1450);
        assert_eq!(packet[6], 0x40, "the flag \"don't fragment\"");
        assert_eq!(request_v6(1450, 1, ECHO).len(), 1410);
    }

    #[test]
    fn too_small_a_size_still_holds_our_data() {
        for size in 0..60 {
            let packet = request_v4(Ipv4Addr::LOCALHOST, size, 1, ECHO);
            let reply = reply(Family::V4, &answered(packet, Family::V4), 1);
            assert_eq!(reply, Some(ECHO));
        }
    }

    #[test]
    fn reply_echoes_the_payload() {
        let packet = answered(request_v4(Ipv4Addr::LOCALHOST, 84, 5, ECHO), Family::V4);
        assert_eq!(reply(Family::V4, &packet, 5), Some(ECHO));
        let message = answered(request_v6(84, 5, ECHO), Family::V6);
        assert_eq!(reply(Family::V6, &message, 5), Some(ECHO));
    }

    #[test]
    fn requests_other_identifiers_and_corrupt_replies_are_ignored() {
        let request = request_v4(Ipv4Addr::LOCALHOST, 84, 5, ECHO);
        assert_eq!(reply(Family::V4, &request, 5), None);
        let mut packet = answered(request, Family::V4);
        assert_eq!(reply(Family::V4, &packet, 6), None);
        packet[40] ^= 1;
        assert_eq!(reply(Family::V4, &packet, 5), None);
    }

    proptest! {
        #[test]
        fn parser_never_panics(octets: Vec<u8>, identifier: u16) {
            let _ = reply(Family::V4, &octets, identifier);
            let _ = reply(Family::V6, &octets, identifier);
        }
    }
}
