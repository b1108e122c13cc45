//! A probe as it travels: the payload of a UDP datagram to the port of the tunnels.
//!
//! | octets | |
//! | --- | --- |
//! | 8 | VXLAN header (RFC 7348, 5) with the VNI of probes |
//! | 14 | Ethernet header; both MACs are nobody's |
//! | 4 | `weft` |
//! | 1 | version, 1 |
//! | 1 | 1 asks, 2 answers |
//! | 1 | 1 if routers may cut it up, else 0 |
//! | 1 | 0 |
//! | 8 | the number of the question |
//! | 16 | the node that asked |
//! | | zeros up to the size |
//!
//! An answer is as long as its question, so nobody is sent more than was spent. Older and newer
//! agents pass over what has another version.

use etherparse::{EtherType, Ethernet2Header};
use weft_api::NodeId;
use weft_overlay::netlink::probe::VNI;

/// "Local experimental" (IEEE 802, 9.2.3): no protocol of the kernel takes it.
pub(super) const ETHERTYPE: u16 = 0x88b5;
/// Octets before the packet that a container would send.
pub(super) const OUTER: usize = 8 + ETHERNET;
const ETHERNET: usize = Ethernet2Header::LEN;
/// Octets of a packet that holds all that is said.
pub(super) const SIZE_MIN: usize = 32;
const MAGIC: &[u8; 4] = b"weft";
const VERSION: u8 = 1;
/// Locally administered, and given to no interface: the kernel drops a frame from its own MAC.
const MAC: [u8; 6] = [0x02, b'w', b'e', b'f', b't', 0];

/// Whether a packet that is too long for a link on its way may go on in pieces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cutting {
    Forbidden,
    Allowed,
}

/// Who speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Question,
    Answer,
}

/// One probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) kind: Kind,
    pub(super) cutting: Cutting,
    /// Drawn by chance, so that nobody answers what was not asked.
    pub(super) number: u64,
    /// Who asked.
    pub(super) asker: NodeId,
    /// Octets of the packet, as a container would count them: without any header around it.
    pub(super) size: usize,
}

impl Frame {
    /// The datagram.
    pub(super) fn encode(&self) -> Vec<u8> {
        let kind = match self.kind {
            Kind::Question => 1,
            Kind::Answer => 2,
        };
        let vni = VNI.to_be_bytes();
        let mut bytes = vec![0x08, 0, 0, 0, vni[1], vni[2], vni[3], 0];
        let ethernet =
            Ethernet2Header { source: MAC, destination: MAC, ether_type: EtherType(ETHERTYPE) };
        bytes.extend(ethernet.to_bytes());
        bytes.extend_from_slice(MAGIC);
        let cutting = u8::from(self.cutting == Cutting::Allowed);
        bytes.extend_from_slice(&[VERSION, kind, cutting, 0]);
        bytes.extend_from_slice(&self.number.to_be_bytes());
        bytes.extend_from_slice(self.asker.as_bytes());
        bytes.resize(OUTER + self.size.max(SIZE_MIN), 0);
        bytes
    }

    /// Reads what the device gives: the Ethernet frame. `None` for what is no probe.
    pub(super) fn decode(frame: &[u8]) -> Option<Self> {
        let (_, packet) = Ethernet2Header::from_slice(frame).ok()?;
        let (magic, rest) = packet.split_first_chunk::<4>()?;
        let ([version, kind, cutting, _], rest) = rest.split_first_chunk::<4>()?;
        let (number, rest) = rest.split_first_chunk::<8>()?;
        let (asker, _) = rest.split_first_chunk::<16>()?;
        let kind = match kind {
            1 => Kind::Question,
            2 => Kind::Answer,
            _ => return None,
        };
        (magic == MAGIC && *version == VERSION).then_some(Self {
            kind,
            cutting: if *cutting == 0 { Cutting::Forbidden } else { Cutting::Allowed },
            number: u64::from_be_bytes(*number),
            asker: NodeId::from_bytes(*asker),
            size: packet.len(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(size: usize) -> Frame {
        Frame {
            kind: Kind::Question,
            cutting: Cutting::Allowed,
            number: 0x0102_0304_0506_0708,
            asker: NodeId::from_bytes([7; 16]),
            size,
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
    fn what_is_sent_is_read_and_anything_else_is_passed_over() {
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
