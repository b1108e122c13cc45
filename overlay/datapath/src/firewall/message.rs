//! nftables netlink messages and attributes. Unlike in rtnetlink, numbers are in network byte
//! order.

use std::net::IpAddr;

use netlink_packet_core::{
    DecodeError, EmitWriter, Emitable, EncodeError, NLM_F_CREATE, NetlinkDeserializable,
    NetlinkHeader, NetlinkMessagePayload,
};

pub(crate) use crate::kernel::message::{each_attribute as each, find_attribute as find};

/// The subsystem's number, the high octet of a message's type (NFNL_SUBSYS_NFTABLES).
const SUBSYSTEM: u16 = 10;
/// Begins a transaction (NFNL_MSG_BATCH_BEGIN).
const BATCH_BEGIN: u16 = 16;
/// Commits a transaction (NFNL_MSG_BATCH_END).
const BATCH_END: u16 = 17;
/// The length in bytes of `struct nfgenmsg`, which holds the family, version and resource id.
pub(super) const HEADER_LEN: usize = 4;
/// Marks a nested attribute (NLA_F_NESTED).
const NESTED: u16 = 1 << 15;

/// nftables message types (enum nf_tables_msg_types).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    NewTable = 0,
    GetTable = 1,
    DelTable = 2,
    NewChain = 3,
    GetChain = 4,
    DelChain = 5,
    NewRule = 6,
    GetRule = 7,
    DelRule = 8,
    NewSet = 9,
    GetSet = 10,
    DelSet = 11,
    NewElement = 12,
    GetElement = 13,
    DelElement = 14,
    GetGeneration = 16,
    NewObject = 18,
}

impl Verb {
    /// The netlink message type.
    pub(crate) const fn kind(self) -> u16 {
        SUBSYSTEM << 8 | self as u16
    }
}

/// Conntrack message types (enum cntl_msg_types).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tracked {
    New = 0,
    Get = 1,
    Delete = 2,
    Count = 5,
}

/// The protocol a table is for (enum nf_inet family numbers).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Family {
    /// Matches all families in a dump request.
    Any = 0,
    /// IPv4 and IPv6 in one table.
    Inet = 1,
    Ip = 2,
    /// The frames of one link.
    Netdev = 5,
    /// Bridged frames.
    Bridge = 7,
    Ip6 = 10,
}

impl Family {
    pub(super) const fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::Ip } else { Self::Ip6 }
    }

    pub(crate) fn from_octet(octet: u8) -> Option<Self> {
        [Self::Inet, Self::Ip, Self::Ip6].into_iter().find(|family| *family as u8 == octet)
    }

    /// The family in `nft` notation.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Any | Self::Inet => "inet",
            Self::Ip => "ip",
            Self::Ip6 => "ip6",
            Self::Netdev => "netdev",
            Self::Bridge => "bridge",
        }
    }
}

/// One change in a transaction, with its netlink flags.
pub(super) type Change = (NftMessage, u16);

/// One message: type, header and attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NftMessage {
    kind: u16,
    bytes: Vec<u8>,
}

impl NftMessage {
    pub(crate) fn new(verb: Verb, family: Family, attributes: Attributes) -> Self {
        let mut bytes = vec![family as u8, 0, 0, 0];
        bytes.extend(attributes.0);
        Self { kind: verb.kind(), bytes }
    }

    /// A change that creates an object, unless it exists.
    pub(super) fn creating(verb: Verb, family: Family, attributes: Attributes) -> Change {
        (Self::new(verb, family, attributes), NLM_F_CREATE)
    }

    /// Creates a conntrack message.
    pub(crate) fn of_connections(verb: Tracked, family: Family, attributes: Attributes) -> Self {
        const CONNECTIONS: u16 = 1;
        let kind = CONNECTIONS << 8 | verb as u16;
        Self { kind, ..Self::new(Verb::NewTable, family, attributes) }
    }

    /// The message that begins a transaction.
    pub(crate) fn begin() -> Self {
        Self { kind: BATCH_BEGIN, bytes: Self::batch_header() }
    }

    /// The message that commits a transaction.
    pub(crate) fn end() -> Self {
        Self { kind: BATCH_END, bytes: Self::batch_header() }
    }

    fn batch_header() -> Vec<u8> {
        let [high, low] = SUBSYSTEM.to_be_bytes();
        vec![Family::Any as u8, 0, high, low]
    }

    /// The length in bytes, including the netlink header.
    pub(super) const fn length(&self) -> usize {
        NetlinkHeader::LEN + self.bytes.len()
    }

    /// The message's family, if it is `inet`, `ip` or `ip6`.
    pub(crate) fn family(&self) -> Option<Family> {
        Family::from_octet(*self.bytes.first()?)
    }

    /// Finds a top-level attribute.
    pub(crate) fn attribute(&self, kind: u16) -> Option<&[u8]> {
        find(self.bytes.get(HEADER_LEN..)?, kind)
    }

    /// Finds a 32-bit attribute.
    pub(super) fn number(&self, kind: u16) -> Option<u32> {
        find_number(self.bytes.get(HEADER_LEN..)?, kind)
    }

    /// Finds a string attribute.
    pub(crate) fn text(&self, kind: u16) -> Option<&str> {
        find_text(self.bytes.get(HEADER_LEN..)?, kind)
    }
}

impl NetlinkMessagePayload for NftMessage {
    fn message_type(&self) -> u16 {
        self.kind
    }
}

impl Emitable for NftMessage {
    fn emit_value(&self, out: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        out.append(&self.bytes);
        Ok(())
    }
}

impl NetlinkDeserializable for NftMessage {
    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self { kind: header.message_type, bytes: payload.to_vec() })
    }
}

/// Finds a string attribute, which ends at its first NUL byte.
pub(crate) fn find_text(attributes: &[u8], wanted: u16) -> Option<&str> {
    std::str::from_utf8(find(attributes, wanted)?.split(|byte| *byte == 0).next()?).ok()
}

/// Finds a 32-bit attribute.
pub(crate) fn find_number(attributes: &[u8], wanted: u16) -> Option<u32> {
    find(attributes, wanted)?.try_into().ok().map(u32::from_be_bytes)
}

/// A builder of attributes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Attributes(Vec<u8>);

impl Attributes {
    pub(super) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn join(mut self, more: &Self) -> Self {
        self.0.extend(&more.0);
        self
    }

    /// Replaces the value of the 32-bit attribute whose value starts at `offset`.
    pub(super) fn overwrite(&mut self, offset: usize, value: u32) {
        self.0[offset..offset + 4].copy_from_slice(&value.to_be_bytes());
    }

    pub(crate) fn bytes(mut self, kind: u16, value: &[u8]) -> Self {
        let length = u16::try_from(4 + value.len()).expect("Weft's attributes are below 64 KiB");
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(crate) fn text(self, kind: u16, value: &str) -> Self {
        let mut bytes = value.as_bytes().to_vec();
        bytes.push(0);
        self.bytes(kind, &bytes)
    }

    pub(crate) fn number(self, kind: u16, value: u32) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(crate) fn number64(self, kind: u16, value: u64) -> Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    /// Nests attributes that are already encoded.
    pub(crate) fn nested(self, kind: u16, inner: &[u8]) -> Self {
        self.bytes(kind | NESTED, inner)
    }

    pub(crate) fn nest(self, kind: u16, inner: Attributes) -> Self {
        self.bytes(kind | NESTED, &inner.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_attributes_are_found_again() {
        let message = NftMessage::new(
            Verb::NewTable,
            Family::Inet,
            Attributes::default()
                .text(1, "weft")
                .nest(4, Attributes::default().number(2, 7))
                .number64(3, 9),
        );
        assert_eq!(message.text(1), Some("weft"));
        assert_eq!(message.attribute(3), Some(9u64.to_be_bytes().as_slice()));
        let nested = message.attribute(4).expect("written");
        assert_eq!(find(nested, 2), Some(7u32.to_be_bytes().as_slice()));
        assert_eq!(message.family(), Some(Family::Inet));
    }

    #[test]
    fn damaged_attributes_end_the_search() {
        assert_eq!(find(&[3, 0, 1, 0], 1), None);
        assert_eq!(find(&[255, 0, 2, 0, 1], 1), None);
        assert_eq!(find(&[0; 12], 1), None);
    }
}
