//! The wire format of a probe: the payload of a UDP datagram to the tunnel port.
//!
//! | bytes | |
//! | --- | --- |
//! | 8 | VXLAN header (RFC 7348, 5) with the VNI of probes |
//! | 14 | Ethernet header; both MACs are unassigned |
//! | 4 | `weft` |
//! | 1 | version, 1 |
//! | 1 | 1 for a request, 2 for a reply |
//! | 1 | 1 if routers may fragment it, else 0 |
//! | 1 | 0 |
//! | 8 | the request id |
//! | 16 | the requesting node's id |
//! | | zeros up to the size |
//!
//! A reply is as long as its request, which prevents amplification. Agents ignore probes of another
//! version.
//!
//! Both MACs are equal in a request for the agent. Any other destination MAC asks the peer's kernel
//! to [answer](weft_datapath::programs::probe_reply), and stays in the kernel's reply.

use etherparse::{EtherType, Ethernet2Header};
use weft_api::{Mac, NodeId};
use weft_datapath::kernel::probe::VNI;

/// The Ethernet type of probes: the "local experimental" value (IEEE 802, 9.2.3), which no kernel
/// protocol handles.
pub(super) const ETHERTYPE: u16 = 0x88b5;
/// Size in bytes of the headers before the inner packet.
pub(super) const OUTER: usize = 8 + ETHERNET;
const ETHERNET: usize = Ethernet2Header::LEN;
/// Minimum size in bytes of an inner packet that holds all fields.
pub(super) const SIZE_MIN: usize = 32;
const MAGIC: &[u8; 4] = b"weft";
const VERSION: u8 = 1;
/// The MAC address in probe frames. It is locally administered and no device has it, because the
/// kernel drops a frame whose source is the receiving device's own MAC.
const MAC: [u8; 6] = [0x02, b'w', b'e', b'f', b't', 0];

/// Whether a packet that exceeds a link's MTU may be fragmented.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fragmentation {
    Forbidden,
    Allowed,
}

/// The direction of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Request,
    Reply,
}

/// One probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) kind: Kind,
    pub(super) fragmentation: Fragmentation,
    /// The request id. It is random, so that replies cannot be forged.
    pub(super) number: u64,
    /// The requesting node.
    pub(super) asker: NodeId,
    /// The inner packet's size in bytes, without encapsulation.
    pub(super) size: usize,
    /// The destination MAC of a request for the kernel, and of the kernel's reply.
    pub(super) reply_mac: Option<Mac>,
}

impl Frame {
    /// Encodes the UDP payload.
    pub(super) fn encode(&self) -> Vec<u8> {
        let kind = match self.kind {
            Kind::Request => 1,
            Kind::Reply => 2,
        };
        let vni = VNI.to_be_bytes();
        let mut bytes = vec![0x08, 0, 0, 0, vni[1], vni[2], vni[3], 0];
        let destination = self.reply_mac.map_or(MAC, |mac| mac.octets());
        let ethernet =
            Ethernet2Header { source: MAC, destination, ether_type: EtherType(ETHERTYPE) };
        bytes.extend(ethernet.to_bytes());
        bytes.extend_from_slice(MAGIC);
        let fragmentation = u8::from(self.fragmentation == Fragmentation::Allowed);
        bytes.extend_from_slice(&[VERSION, kind, fragmentation, 0]);
        bytes.extend_from_slice(&self.number.to_be_bytes());
        bytes.extend_from_slice(self.asker.as_bytes());
        bytes.resize(OUTER + self.size.max(SIZE_MIN), 0);
        bytes
    }

    /// Decodes an Ethernet frame from the probe device. Returns `None` if it is not a probe.
    pub(super) fn decode(frame: &[u8]) -> Option<Self> {
        let (Ethernet2Header { destination, .. }, packet) =
            Ethernet2Header::from_slice(frame).ok()?;
        let (magic, rest) = packet.split_first_chunk::<4>()?;
        let ([version, kind, fragmentation, _], rest) = rest.split_first_chunk::<4>()?;
        let (number, rest) = rest.split_first_chunk::<8>()?;
        let (asker, _) = rest.split_first_chunk::<16>()?;
        let kind = match kind {
            1 => Kind::Request,
            2 => Kind::Reply,
            _ => return None,
        };
        (magic == MAGIC && *version == VERSION).then_some(Self {
            kind,
            fragmentation: if *fragmentation == 0 {
                Fragmentation::Forbidden
            } else {
                Fragmentation::Allowed
            },
            number: u64::from_be_bytes(*number),
            asker: NodeId::from_bytes(*asker),
            size: packet.len(),
            reply_mac: (destination != MAC).then_some(Mac::from_bytes(destination)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(size: usize) -> Frame {
        Frame {
            kind: Kind::Request,
            fragmentation: Fragmentation::Allowed,
            number: 0x0102_0304_0506_0708,
            asker: NodeId::from_bytes([7; 16]),
            size,
            reply_mac: None,
        }
    }

    #[test]
    fn a_probe_has_its_golden_bytes() {
        let expected = [
            &[0x08, 0, 0, 0, 0, 0, 0, 0][..],
            &[0x02, 0x77, 0x65, 0x66, 0x74, 0, 0x02, 0x77, 0x65, 0x66, 0x74, 0, 0x88, 0xb5],
            b"weft\x01\x01\x01\x00\x01\x02\x03\x04\x05\x06\x07\x08",
            &[7; 16],
            &[0; 2],
        ];
        assert_eq!(frame(34).encode(), expected.concat());
    }

    #[test]
    fn probes_round_trip_and_other_frames_are_ignored() {
        for size in [SIZE_MIN, 1450] {
            let bytes = frame(size).encode();
            assert_eq!(Frame::decode(&bytes[8..]), Some(frame(size)));
            for cut in 0..8 + ETHERNET + SIZE_MIN {
                assert_eq!(Frame::decode(bytes.get(8..cut).unwrap_or_default()), None);
            }
        }
        for (at, other) in [(22, b'x'), (26, 2), (27, 3)] {
            let mut bytes = frame(64).encode();
            bytes[at] = other;
            assert_eq!(Frame::decode(&bytes[8..]), None, "octet {at}");
        }
    }
}
