//! nftables sets and maps: from an address to a chain, and from a number to an address.

use std::net::IpAddr;

use netlink_packet_core::NLM_F_CREATE;

use super::message::{Attributes, Family, NftMessage, Verb};
use super::rule::Change;

/// `NFT_SET_MAP`: the set maps keys to values.
pub(super) const MAP: u32 = 8;
/// `NFT_SET_ANONYMOUS`: the set belongs to one rule and is deleted with that rule.
pub(super) const ANONYMOUS: u32 = 1;
/// `NFT_SET_CONSTANT`: the elements cannot change while a rule uses the set.
pub(super) const CONSTANT: u32 = 2;
/// The template from which the kernel names anonymous maps.
pub(super) const ANONYMOUS_NAME: &str = "__map%d";
/// The name template and the id of the only anonymous set in a transaction.
pub(super) const ANONYMOUS_SET: (&str, u32) = ("__set%d", 1);
/// The id that identifies the verdict map within a transaction. Anonymous maps use higher ids.
pub(super) const TO_CHAINS: u32 = 1;
/// The data type of verdicts (NFT_DATA_VERDICT).
const VERDICT: u32 = 0xffff_ff00;
/// The `nft` data type `integer`. `nft` uses these type numbers to print keys and values.
pub(super) const INTEGER: u32 = 4;
/// The `nft` data type `ipv4_addr`.
pub(super) const IPV4_ADDRESS: u32 = 7;
/// The `nft` data type `ipv6_addr`.
const IPV6_ADDRESS: u32 = 8;
/// The `nft` data type `inet_service`.
pub(super) const PORT: u32 = 13;
/// Elements per message, limited by the 16-bit attribute length.
pub(super) const ELEMENTS_MAX: usize = 512;
/// An element of a list (NFTA_LIST_ELEM).
pub(super) const ELEMENT: u16 = 1;

/// The definition of an nftables set that has only keys, unlike a map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SetDefinition {
    pub(super) set: &'static str,
    /// The key type, which may be a concatenation.
    pub(super) kind: u32,
    /// The key's length in octets.
    pub(super) length: u32,
}

impl SetDefinition {
    /// `nft add set FAMILY TABLE NAME { type KIND; }`. `number` identifies the set within the
    /// transaction.
    pub(super) fn add(self, family: Family, table: &str, number: u32) -> Change {
        let attributes = Attributes::default()
            .text(1, table)
            .text(2, self.set)
            .number(3, 0)
            .number(4, self.kind)
            .number(5, self.length)
            .number(10, number);
        (NftMessage::new(Verb::NewSet, family, attributes), NLM_F_CREATE)
    }
}

/// `nft add element FAMILY TABLE SET { KEY, … }`, or `delete element`.
pub(super) fn members(
    (family, table, set): (Family, &'static str, &'static str),
    verb: Verb,
    keys: Vec<Vec<u8>>,
) -> Vec<Change> {
    let message = |keys: &[Vec<u8>]| {
        let list = keys.iter().fold(Attributes::default(), |list, key| {
            let key = Attributes::default().bytes(1, key);
            list.nest(ELEMENT, Attributes::default().nest(1, key))
        });
        let mut attributes = Attributes::default().text(1, table).text(2, set).nest(3, list);
        if set == ANONYMOUS_SET.0 {
            attributes = attributes.number(4, ANONYMOUS_SET.1);
        }
        (NftMessage::new(verb, family, attributes), NLM_F_CREATE)
    };
    keys.chunks(ELEMENTS_MAX).map(message).collect()
}

/// `nft add set inet TABLE NAME { type ipv4_addr; counter; }`. `number` identifies the set within
/// the transaction.
pub(super) fn add_counting_set(family: Family, table: &str, name: &str, number: u32) -> Change {
    /// The per-element expression (NFTA_SET_EXPR).
    const EXPRESSION: u16 = 17;
    let (kind, length) = address_type(family);
    let attributes = Attributes::default()
        .text(1, table)
        .text(2, name)
        .number(4, kind)
        .number(5, length)
        .number(10, number)
        .nest(EXPRESSION, Attributes::default().text(1, "counter").nest(2, Attributes::default()));
    (NftMessage::new(Verb::NewSet, Family::Inet, attributes), NLM_F_CREATE)
}

/// `nft add set FAMILY TABLE NAME { type ipv4_addr . inet_service; flags dynamic; timeout … }`.
pub(super) fn add_expiring_set(
    family: Family,
    table: &str,
    (name, timeout_ms): (&str, u64),
    number: u32,
) -> Change {
    /// `NFT_SET_TIMEOUT` and `NFT_SET_EVAL`.
    const FLAGS: u32 = 0x10 | 0x20;
    const SIZE: u32 = 1024;
    let (kind, length) = address_type(family);
    let attributes = Attributes::default()
        .text(1, table)
        .text(2, name)
        .number(3, FLAGS)
        // Each type of a concatenation takes six bits.
        .number(4, (kind << 6) | PORT)
        .number(5, length + 4)
        .nest(9, Attributes::default().number(1, SIZE))
        .number(10, number)
        .number64(11, timeout_ms);
    (NftMessage::new(Verb::NewSet, family, attributes), NLM_F_CREATE)
}

/// `nft add map FAMILY TABLE NAME { type ipv4_addr : verdict; }`.
pub(super) fn add_map_to_chains(family: Family, table: &str, name: &str) -> Change {
    add_verdict_map(family, table, name, address_type(family))
}

/// The `nft` data type `ifname`, and its length.
pub(super) const LINK_NAME: (u32, u32) = (41, 16);

/// The user data from which `nft` learns the byte order of a set's keys.
pub(super) fn key_byte_order(kind: u32) -> Attributes {
    const USER_DATA: u16 = 13;
    const HOST: u32 = 1;
    const BIG_ENDIAN: u32 = 2;
    let order = if kind == LINK_NAME.0 { HOST } else { BIG_ENDIAN };
    Attributes::default().bytes(USER_DATA, &[&[0, 4], &order.to_ne_bytes()[..]].concat())
}

/// `nft add map FAMILY TABLE NAME { type KIND : verdict; }`.
pub(super) fn add_verdict_map(
    family: Family,
    table: &str,
    name: &str,
    (kind, length): (u32, u32),
) -> Change {
    let attributes = key_byte_order(kind)
        .text(1, table)
        .text(2, name)
        .number(3, MAP)
        .number(4, kind)
        .number(5, length)
        .number(6, VERDICT)
        // The set's id in this transaction.
        .number(10, TO_CHAINS);
    (NftMessage::new(Verb::NewSet, family, attributes), NLM_F_CREATE)
}

/// The changes that create the anonymous map of a rule
/// `dnat to numgen random mod 2 map { 0 : ADDRESS, 1 : … }`. The rule refers to the map by
/// `number`, the map's id within the transaction. The kernel deletes the map with the rule.
pub(super) fn map_to_addresses(
    family: Family,
    table: &str,
    number: u32,
    addresses: impl Iterator<Item = IpAddr>,
) -> Vec<Change> {
    // `numgen` produces numbers in host byte order.
    let elements = (0u32..).zip(addresses).map(|(number, address)| {
        (number.to_ne_bytes().to_vec(), Attributes::default().bytes(1, &octets(address)))
    });
    let elements: Vec<_> = elements.collect();
    let count = u32::try_from(elements.len()).unwrap_or(u32::MAX);
    let (kind, length) = address_type(family);
    let attributes = Attributes::default()
        .text(1, table)
        .text(2, ANONYMOUS_NAME)
        .number(3, MAP | ANONYMOUS | CONSTANT)
        .number(4, INTEGER)
        .number(5, 4)
        .number(6, kind)
        .number(7, length)
        .nest(9, Attributes::default().number(1, count))
        .number(10, number);
    let map = (NftMessage::new(Verb::NewSet, family, attributes), NLM_F_CREATE);
    [map].into_iter().chain(add_elements(family, table, ANONYMOUS_NAME, number, elements)).collect()
}

pub(super) const fn address_type(family: Family) -> (u32, u32) {
    match family {
        Family::Ip6 => (IPV6_ADDRESS, 16),
        Family::Any | Family::Inet | Family::Ip | Family::Netdev | Family::Bridge => {
            (IPV4_ADDRESS, 4)
        }
    }
}

/// `nft add element FAMILY TABLE MAP { ADDRESS : goto CHAIN }`, for each address and chain in `to`.
pub(super) fn add_goto_elements<'a>(
    family: Family,
    table: &str,
    map: &str,
    to: impl Iterator<Item = (IpAddr, &'a str)>,
) -> Vec<Change> {
    const GOTO: u32 = (-4i32).cast_unsigned();
    let elements = to.map(|(address, chain)| {
        let code = Attributes::default().number(1, GOTO).text(2, chain);
        (octets(address), Attributes::default().nest(2, code))
    });
    add_elements(family, table, map, TO_CHAINS, elements.collect())
}

pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

pub(super) fn add_elements(
    family: Family,
    table: &str,
    map: &str,
    number: u32,
    elements: Vec<(Vec<u8>, Attributes)>,
) -> Vec<Change> {
    let message = |elements: &[(Vec<u8>, Attributes)]| {
        let list = elements.iter().fold(Attributes::default(), |list, (key, data)| {
            let key = Attributes::default().bytes(1, key);
            list.nest(ELEMENT, Attributes::default().nest(1, key).nest(2, data.clone()))
        });
        let attributes =
            Attributes::default().text(1, table).text(2, map).nest(3, list).number(4, number);
        (NftMessage::new(Verb::NewElement, family, attributes), NLM_F_CREATE)
    };
    elements.chunks(ELEMENTS_MAX).map(message).collect()
}
