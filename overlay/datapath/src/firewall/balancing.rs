//! nftables expressions that select a backend and translate addresses.

use std::net::IpAddr;

use super::expression::{Expressions, PORT_REGISTER, REGISTER, Side};
use super::maps;
use super::message::{Attributes, Family};

/// Source NAT, in `enum nft_nat_types`.
const SNAT: u32 = 0;
/// Destination NAT, in `enum nft_nat_types`.
const DNAT: u32 = 1;

impl Expressions {
    /// `numgen random mod COUNT`.
    pub(super) fn random(self, count: u32) -> Self {
        const RANDOM: u32 = 1;
        let number = Attributes::default().number(1, REGISTER).number(2, count).number(3, RANDOM);
        self.push("numgen", number.number(4, 0))
    }

    /// `jhash ip saddr mod COUNT seed SEED`. The seed is fixed, so that all hosts compute the same
    /// hash for a client.
    pub(super) fn hash_of_source(self, family: Family, count: u32) -> Self {
        const SEED: u32 = 0x7765_6674;
        let length = if family == Family::Ip6 { 16 } else { 4 };
        let hash = Attributes::default().number(1, REGISTER).number(2, REGISTER).number(3, length);
        self.load_address(Side::Source, family).push("hash", hash.number(4, count).number(5, SEED))
    }

    /// Looks up the result of the preceding expression in a map, and applies DNAT to the address
    /// found: `dnat to … map { … }`. `map_number` is the map's id in the transaction.
    pub(super) fn dnat_by_map(
        self,
        family: Family,
        (map, map_number): (&str, u32),
        port: Option<u16>,
    ) -> Self {
        let lookup = Attributes::default().text(1, map).number(2, REGISTER).number(3, REGISTER);
        let found = self.push("lookup", lookup.number(4, map_number));
        let nat = nat(DNAT, family);
        let Some(port) = port else { return found.push("nat", nat) };
        found.load(PORT_REGISTER, &port.to_be_bytes()).push("nat", nat.number(5, PORT_REGISTER))
    }

    /// `snat to ADDRESS`.
    pub(super) fn snat(self, to: IpAddr) -> Self {
        let family = if to.is_ipv4() { Family::Ip } else { Family::Ip6 };
        self.load(REGISTER, &maps::octets(to)).push("nat", nat(SNAT, family))
    }
}

fn nat(kind: u32, family: Family) -> Attributes {
    Attributes::default().number(1, kind).number(2, family as u32).number(3, REGISTER)
}
