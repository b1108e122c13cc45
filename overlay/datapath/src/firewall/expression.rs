//! nftables expressions: register loads, comparisons and verdicts.

use ipnetwork::IpNetwork;
use weft_planner::publish::Protocol;

use super::message::{Attributes, Family};
use super::set::{self, Set};

pub(super) const TCP: u8 = Protocol::Tcp as u8;
pub(super) const UDP: u8 = Protocol::Udp as u8;

/// An element of a list (NFTA_LIST_ELEM).
const ELEMENT: u16 = 1;
/// A value (NFTA_DATA_VALUE).
const VALUE: u16 = 1;
/// The register all expressions here use (NFT_REG_1, 16 octets).
pub(super) const REGISTER: u32 = 1;
/// The first 4-octet register (NFT_REG32_00), which overlaps the start of `REGISTER`.
const FIRST_SMALL: u32 = 8;
/// A second register, for the port that accompanies an address (NFT_REG_2).
pub(super) const PORT_REGISTER: u32 = 2;
/// The register of the verdict (NFT_REG_VERDICT).
const VERDICT_REGISTER: u32 = 0;
/// The verdict code of `jump` (NFT_JUMP).
pub(super) const JUMP: u32 = (-3i32).cast_unsigned();
/// The verdict code of `goto` (NFT_GOTO).
pub(super) const GOTO: u32 = (-4i32).cast_unsigned();

/// A connection's mark (NFT_CT_MARK).
const CONNECTION_MARK: u32 = 3;
/// A connection's conntrack zone (NFT_CT_ZONE).
const CONNECTION_ZONE: u32 = 17;
/// The direction of a connection's first packet (IP_CT_DIR_ORIGINAL).
const ORIGINAL_DIRECTION: u8 = 0;

/// Packet metadata (enum nft_meta_keys).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Meta {
    EtherType = 1,
    Mark = 3,
    InName = 6,
    OutName = 7,
    Trace = 12,
    Protocol = 15,
    Transport = 16,
    InGroup = 21,
    OutGroup = 22,
}

/// A comparison (enum nft_cmp_ops).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Is {
    Equal = 0,
    Other = 1,
}

/// A packet's source or destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Source,
    Destination,
}

/// A range of octets, relative to one of the packet's headers (enum nft_payload_bases).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Field {
    base: u32,
    offset: u32,
    length: u32,
}

impl Field {
    const fn link(offset: u32, length: u32) -> Self {
        Self { base: 0, offset, length }
    }

    pub(crate) const fn network(offset: u32, length: u32) -> Self {
        Self { base: 1, offset, length }
    }

    pub(crate) const fn transport(offset: u32, length: u32) -> Self {
        Self { base: 2, offset, length }
    }

    pub(super) const fn address(side: Side, family: Family) -> Self {
        match (family, side) {
            (Family::Ip6, Side::Source) => Self::network(8, 16),
            (Family::Ip6, Side::Destination) => Self::network(24, 16),
            (_, Side::Source) => Self::network(12, 4),
            (_, Side::Destination) => Self::network(16, 4),
        }
    }

    pub(super) const fn port(side: Side) -> Self {
        Self::transport(if matches!(side, Side::Source) { 0 } else { 2 }, 2)
    }

    fn append_to(self, payload: Attributes) -> Attributes {
        payload.number(2, self.base).number(3, self.offset).number(4, self.length)
    }
}

/// A verdict (linux/netfilter.h).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Drop = 0,
    Accept = 1,
    Return = -5,
}

/// What must be created together with a rule.
#[derive(Debug, Clone, Hash)]
pub(super) enum Dependency {
    /// The rule's own set, and where the expressions have the set's id in the transaction.
    Set { set: Set, id_offset: usize },
    /// A named object (enum nft_object_attributes, without the table).
    Object(Attributes),
}

/// The expressions of one rule, in order.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Expressions {
    pub(super) encoded: Attributes,
    pub(super) dependency: Option<Box<Dependency>>,
}

impl Expressions {
    pub(super) fn push(self, name: &str, data: Attributes) -> Self {
        let expression = Attributes::default().text(1, name).nest(2, data);
        Self { encoded: self.encoded.nest(ELEMENT, expression), ..self }
    }

    pub(super) fn depending_on(self, dependency: Dependency) -> Self {
        debug_assert!(self.dependency.is_none(), "a rule has at most one dependency");
        Self { dependency: Some(Box::new(dependency)), ..self }
    }

    /// Looks up the last loaded value in the rule's own set. A map replaces the loaded value.
    pub(super) fn look_up(self, set: Set) -> Self {
        let lookup = Attributes::default().text(1, set.template()).number(2, REGISTER);
        let lookup = if set.is_map() { lookup.number(3, REGISTER) } else { lookup };
        let rule = self.push("lookup", lookup.number(4, 0));
        let id_offset = rule.encoded.len() - 4;
        rule.depending_on(Dependency::Set { set, id_offset })
    }

    pub(super) fn compare(self, is: Is, value: &[u8]) -> Self {
        let value = Attributes::default().bytes(VALUE, value);
        let operator = Attributes::default().number(1, REGISTER).number(2, is as u32);
        self.push("cmp", operator.nest(3, value))
    }

    pub(super) fn mask(self, mask: &[u8]) -> Self {
        self.bitwise(mask, &vec![0; mask.len()])
    }

    /// ANDs the register with `mask`, then XORs it with `xor`.
    fn bitwise(self, mask: &[u8], xor: &[u8]) -> Self {
        let length = u32::try_from(mask.len()).expect("a mask is as long as an address");
        let data = Attributes::default()
            .number(1, REGISTER)
            .number(2, REGISTER)
            .number(3, length)
            .nest(4, Attributes::default().bytes(VALUE, mask))
            .nest(5, Attributes::default().bytes(VALUE, xor));
        self.push("bitwise", data)
    }

    pub(super) fn load_meta(self, key: Meta) -> Self {
        self.push("meta", Attributes::default().number(1, REGISTER).number(2, key as u32))
    }

    /// `iifname NAME`, encoded as iptables does, so that iptables can read it.
    pub(crate) fn link(self, key: Meta, name: &str) -> Self {
        let mut value = name.as_bytes().to_vec();
        value.push(0);
        self.load_meta(key).compare(Is::Equal, &value)
    }

    /// The link is, or is not, of this group: `iifgroup NUMBER`.
    pub(crate) fn group(self, key: Meta, is: Is, group: u32) -> Self {
        self.load_meta(key).compare(is, &group.to_ne_bytes())
    }

    /// The address is, or is not, in a network: `ip saddr POOL`, with `meta nfproto` before it.
    pub(crate) fn address(self, side: Side, is: Is, network: IpNetwork) -> Self {
        self.version(Family::of(network.ip())).own_address(side, is, network)
    }

    /// Like `address`, for a table of one address family.
    pub(crate) fn own_address(self, side: Side, is: Is, network: IpNetwork) -> Self {
        let (octets, mask) = (set::octets(network.network()), set::octets(network.mask()));
        let loaded = self.load_address(side, Family::of(network.ip()));
        let masked =
            if mask.iter().all(|octet| *octet == 0xff) { loaded } else { loaded.mask(&mask) };
        masked.compare(is, &octets)
    }

    /// Loads an address of a packet of this family.
    pub(super) fn load_address(self, side: Side, family: Family) -> Self {
        self.load_field(Field::address(side, family), REGISTER)
    }

    /// The last loaded value is in a set: `@SET`. The lookup reads as many bytes as the set's key
    /// has, also of a concatenation.
    pub(crate) fn among(self, set: &str) -> Self {
        self.push("lookup", Attributes::default().text(1, set).number(2, REGISTER))
    }

    /// The last loaded value is not in a set: `!= @SET`.
    pub(super) fn not_among(self, set: &str) -> Self {
        const INVERTED: u32 = 1;
        let lookup = Attributes::default().text(1, set).number(2, REGISTER);
        self.push("lookup", lookup.number(5, INVERTED))
    }

    /// Adds the last loaded value to a set, or renews it: `update @SET`. A full set ends the rule.
    pub(super) fn update(self, set: &str) -> Self {
        const UPDATE: u32 = 1;
        self.push(
            "dynset",
            Attributes::default().text(1, set).number(3, UPDATE).number(4, REGISTER),
        )
    }

    /// Loads `th dport`.
    pub(super) fn load_destination_port(self) -> Self {
        self.load_field(Field::port(Side::Destination), REGISTER)
    }

    /// Loads fields as a concatenation. Each field starts at a register boundary.
    pub(crate) fn together(self, fields: &[Field]) -> Self {
        let mut register = FIRST_SMALL;
        fields.iter().fold(self, |loaded, field| {
            let at = register;
            register += field.length.div_ceil(4);
            loaded.load_field(*field, at)
        })
    }

    /// The field equals the value.
    pub(crate) fn field(self, field: Field, value: &[u8]) -> Self {
        self.load_field(field, REGISTER).compare(Is::Equal, value)
    }

    /// Matches if a packet field differs from `value`.
    pub(crate) fn other_field(self, field: Field, value: &[u8]) -> Self {
        self.load_field(field, REGISTER).compare(Is::Other, value)
    }

    fn load_field(self, field: Field, register: u32) -> Self {
        self.push("payload", field.append_to(Attributes::default().number(1, register)))
    }

    /// Rewrites a field, and updates a [`checksum`].
    pub(super) fn set_field(self, field: Field, value: &[u8], checksum: &Attributes) -> Self {
        let write = field.append_to(Attributes::default()).number(5, REGISTER).join(checksum);
        self.load(REGISTER, value).push("payload", write)
    }

    /// The frame has this EtherType: `ether type NUMBER`.
    pub(crate) fn ether_type(self, number: u16) -> Self {
        self.load_meta(Meta::EtherType).compare(Is::Equal, &number.to_be_bytes())
    }

    /// The frame is neither broadcast nor multicast: `ether daddr & 01:00:00:00:00:00 == 0`.
    pub(crate) fn unicast(self) -> Self {
        self.load_field(Field::link(0, 1), REGISTER).mask(&[1]).compare(Is::Equal, &[0])
    }

    /// The packet is of this protocol: `meta l4proto PROTOCOL`.
    pub(crate) fn transport(self, protocol: u8) -> Self {
        self.load_meta(Meta::Transport).compare(Is::Equal, &[protocol])
    }

    /// Compares a bit of the connection's mark: `ct mark and BIT == BIT`.
    pub(crate) fn connection_mark(self, is: Is, bit: u32) -> Self {
        self.load_connection(CONNECTION_MARK)
            .mask(&bit.to_ne_bytes())
            .compare(is, &bit.to_ne_bytes())
    }

    /// Sets a bit in the conntrack mark: `ct mark set ct mark or BIT`.
    pub(crate) fn mark_connection(self, bit: u32) -> Self {
        let kept = Attributes::default().number(2, CONNECTION_MARK).number(4, REGISTER);
        self.load_connection(CONNECTION_MARK).with_bit(bit).push("ct", kept)
    }

    /// Selects the conntrack zone of requests, while replies stay in the default zone:
    /// `ct original zone set ZONE`.
    pub(super) fn original_zone(self, zone: u16) -> Self {
        let key = Attributes::default().number(2, CONNECTION_ZONE).bytes(3, &[ORIGINAL_DIRECTION]);
        self.load(REGISTER, &zone.to_ne_bytes()).push("ct", key.number(4, REGISTER))
    }

    /// Sets a bit in the packet mark: `meta mark set mark or BIT`.
    pub(crate) fn mark_packet(self, bit: u32) -> Self {
        let kept = Attributes::default().number(2, Meta::Mark as u32).number(3, REGISTER);
        self.load_meta(Meta::Mark).with_bit(bit).push("meta", kept)
    }

    /// Reports each further rule that matches the packet: `meta nftrace set 1`.
    pub(crate) fn trace(self) -> Self {
        let kept = Attributes::default().number(2, Meta::Trace as u32).number(3, REGISTER);
        self.load(REGISTER, &[1]).push("meta", kept)
    }

    pub(super) fn load_connection(self, key: u32) -> Self {
        self.push("ct", Attributes::default().number(1, REGISTER).number(2, key))
    }

    fn with_bit(self, bit: u32) -> Self {
        self.bitwise(&(!bit).to_ne_bytes(), &bit.to_ne_bytes())
    }

    /// The packet is of this version of IP: `meta nfproto ipv4`.
    pub(crate) fn version(self, family: Family) -> Self {
        self.load_meta(Meta::Protocol).compare(Is::Equal, &[family as u8])
    }

    /// The packet is for a port of a protocol: `meta l4proto PROTOCOL th dport PORT`.
    pub(crate) fn destination_port(self, protocol: u8, port: u16) -> Self {
        self.port(Side::Destination, protocol, port)
    }

    /// The packet comes from or goes to a port: `meta l4proto PROTOCOL th sport PORT`.
    pub(crate) fn port(self, side: Side, protocol: u8, port: u16) -> Self {
        self.transport(protocol).field(Field::port(side), &port.to_be_bytes())
    }

    /// Rewrites a port: `udp dport set PORT`.
    pub(crate) fn set_port(self, side: Side, protocol: u8, port: u16) -> Self {
        let offset = if protocol == TCP { 16 } else { 6 };
        self.set_field(Field::port(side), &port.to_be_bytes(), &checksum(Some(offset)))
    }

    /// Looks up the last loaded value in a verdict map: `vmap @MAP`.
    pub(super) fn vmap(self, map: &str) -> Self {
        let lookup = Attributes::default().text(1, map).number(2, REGISTER);
        self.push("lookup", lookup.number(3, VERDICT_REGISTER))
    }

    pub(super) fn load(self, register: u32, value: &[u8]) -> Self {
        let value = Attributes::default().bytes(VALUE, value);
        self.push("immediate", Attributes::default().number(1, register).nest(2, value))
    }

    /// Calls another chain: `jump CHAIN`.
    pub(crate) fn jump(self, chain: &str) -> Self {
        let data = set::verdict(JUMP, chain);
        self.push("immediate", Attributes::default().number(1, VERDICT_REGISTER).nest(2, data))
    }

    /// Counts packets: `counter`.
    pub(crate) fn counter(self) -> Self {
        self.push("counter", Attributes::default().number64(1, 0).number64(2, 0))
    }

    /// Ends with a verdict: `accept`, `drop`.
    pub(crate) fn verdict(self, verdict: Verdict) -> Self {
        let code = Attributes::default().number(1, verdict as u32);
        let data = Attributes::default().nest(2, code);
        self.push("immediate", Attributes::default().number(1, VERDICT_REGISTER).nest(2, data))
    }

    /// Applies source NAT to the outgoing link's address: `masquerade`.
    pub(crate) fn masquerade(self) -> Self {
        self.push("masq", Attributes::default())
    }
}

/// Selects the Internet checksum at an offset in the rewritten header, or no checksum.
pub(super) fn checksum(offset: Option<u32>) -> Attributes {
    Attributes::default().number(6, offset.is_some().into()).number(7, offset.unwrap_or(0))
}
