//! Matches on interface names, routes, marks, TCP flags and conntrack state.

use super::expression::{Expressions, Field, Is, Meta, REGISTER, Side, TCP};
use super::message::{Attributes, Family};

/// `NFT_CT_STATE`: the key of `ct state`.
const STATE: u32 = 0;
/// `NFT_CT_STATUS`: the key of `ct status`.
const STATUS: u32 = 2;
/// `IPS_SRC_NAT`: the status bit of a connection with source NAT.
const SNAT: u32 = 1 << 4;
/// `IPS_DST_NAT`: the status bit of a connection with destination NAT.
const DNAT: u32 = 1 << 5;
pub(super) const TRANSLATED: u32 = SNAT | DNAT;

/// `ct status dying ct status & assured == 0`: conntrack has just deleted a connection that was
/// never established.
pub(super) fn refused_connection() -> Expressions {
    const ASSURED: u32 = 1 << 2;
    const DYING: u32 = 1 << 9;
    Expressions::default().connection_has(STATUS, DYING).status_lacks(ASSURED)
}

impl Expressions {
    /// `iifname "PREFIX*"`.
    pub(super) fn link_prefix(self, key: Meta, prefix: &str) -> Self {
        self.load_meta(key).compare(Is::Equal, prefix.as_bytes())
    }

    /// `fib daddr oifname "PREFIX*"`.
    pub(super) fn routed_to(self, prefix: &str) -> Self {
        const OUTPUT_NAME: u32 = 2;
        self.route_has(OUTPUT_NAME, prefix.as_bytes())
    }

    /// `fib daddr type local`.
    pub(super) fn local_destination(self) -> Self {
        const ADDRESS_TYPE: u32 = 3;
        const LOCAL: u32 = 2;
        self.route_has(ADDRESS_TYPE, &LOCAL.to_ne_bytes())
    }

    fn route_has(self, result: u32, value: &[u8]) -> Self {
        const OF_DESTINATION: u32 = 2;
        let lookup = Attributes::default().number(1, REGISTER).number(2, result);
        self.push("fib", lookup.number(3, OF_DESTINATION)).compare(Is::Equal, value)
    }

    /// `meta mark & BITS == VALUE`.
    pub(super) fn mark_bits(self, bits: u32, is: Is, value: u32) -> Self {
        self.load_meta(Meta::Mark).mask(&bits.to_ne_bytes()).compare(is, &value.to_ne_bytes())
    }

    /// `tcp flags & ack == ack`.
    pub(super) fn tcp_ack_flag(self, is: Is) -> Self {
        const ACK: [u8; 1] = [0x10];
        self.transport(TCP).together(&[Field::transport(13, 1)]).mask(&ACK).compare(is, &ACK)
    }

    /// `ct protocol PROTOCOL ct original proto-src PORT`, which also matches an ICMP error about
    /// the connection. Without the protocol, `nft` prints the port in a form that it cannot load.
    pub(super) fn original_source_port(self, protocol: u8, port: u16) -> Self {
        const PROTOCOL: u32 = 10;
        let of_protocol = self.load_connection(PROTOCOL).compare(Is::Equal, &[protocol]);
        of_protocol.load_original_port(Side::Source).compare(Is::Equal, &port.to_be_bytes())
    }

    /// Loads `ct original proto-src` or `proto-dst`.
    pub(super) fn load_original_port(self, side: Side) -> Self {
        const SOURCE_PORT: u32 = 11;
        const DESTINATION_PORT: u32 = 12;
        self.load_original(if side == Side::Source { SOURCE_PORT } else { DESTINATION_PORT })
    }

    /// Loads `ct original ip daddr`.
    pub(super) fn load_original_destination(self, family: Family) -> Self {
        const IPV4: u32 = 20;
        const IPV6: u32 = 22;
        self.load_original(if family == Family::Ip6 { IPV6 } else { IPV4 })
    }

    fn load_original(self, key: u32) -> Self {
        const ORIGINAL: [u8; 1] = [0];
        let field = Attributes::default().number(1, REGISTER).number(2, key);
        self.push("ct", field.bytes(3, &ORIGINAL))
    }

    /// `ct state established,related`.
    pub(super) fn known_connection(self) -> Self {
        const ESTABLISHED_OR_RELATED: u32 = 2 | 4;
        self.connection_has(STATE, ESTABLISHED_OR_RELATED)
    }

    /// `ct status dnat`.
    pub(super) fn redirected(self) -> Self {
        self.connection_has(STATUS, DNAT)
    }

    /// `ct status snat,dnat`.
    pub(super) fn translated_connection(self) -> Self {
        self.connection_has(STATUS, TRANSLATED)
    }

    /// `ct status snat ct status dnat`.
    pub(super) fn hairpin_connection(self) -> Self {
        self.connection_has(STATUS, SNAT).connection_has(STATUS, DNAT)
    }

    /// `ct status & dnat == 0`.
    pub(super) fn direct_connection(self) -> Self {
        self.status_lacks(DNAT)
    }

    /// `ct state new ct status & dnat == 0`.
    pub(super) fn new_direct_connection(self) -> Self {
        const NEW: u32 = 8;
        self.connection_has(STATE, NEW).direct_connection()
    }

    /// `ct state invalid`.
    pub(super) fn invalid_connection(self) -> Self {
        const INVALID: u32 = 1;
        self.connection_has(STATE, INVALID)
    }

    fn connection_has(self, key: u32, bits: u32) -> Self {
        self.load_connection(key).mask(&bits.to_ne_bytes()).compare(Is::Other, &[0; 4])
    }

    fn status_lacks(self, bits: u32) -> Self {
        self.load_connection(STATUS).mask(&bits.to_ne_bytes()).compare(Is::Equal, &[0; 4])
    }
}
