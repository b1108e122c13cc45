//! nftables expressions that select a backend and translate addresses.

use std::net::IpAddr;

use super::expression::{Expressions, GOTO, PORT_REGISTER, REGISTER, Side};
use super::message::{Attributes, Family};
use super::set::{self, DataType, Set};
use super::table::{Key, Table};

/// The map from virtual addresses to their chains.
const SERVICES: &str = "services";
/// Source NAT, in `enum nft_nat_types`.
const SNAT: u32 = 0;
/// Destination NAT, in `enum nft_nat_types`.
const DNAT: u32 = 1;

/// Makes a chain pass the connections to virtual addresses to their own chains.
pub(super) fn add_lookup(table: &mut Table, chain: &str) {
    let family = table.id.family;
    let map = Set::verdicts(DataType::address(family));
    table.sets.entry(SERVICES.to_owned()).or_insert(map);
    let destination = Expressions::default().load_address(Side::Destination, family);
    table.rule(chain, "weft services", destination.vmap(SERVICES));
}

/// Adds the chain of a virtual address.
pub(super) fn add_virtual_ip(table: &mut Table, address: IpAddr, dnat: Expressions) {
    let chain = Key::Address(address).chain("to");
    table.select(SERVICES, Key::Address(address), (GOTO, &chain));
    table.rule(&chain, "weft service", dnat);
}

/// How a connection's backend is selected.
#[derive(Debug, Clone, Copy)]
pub(super) enum Selection {
    /// `numgen random mod COUNT`.
    Random,
    /// `jhash ip saddr mod COUNT seed SEED`. The seed is fixed, so that all hosts compute the same
    /// hash for a client.
    BySource,
}

impl Expressions {
    /// `dnat to SELECTION map { 0 : BACKEND, 1 : … } : PORT`.
    pub(super) fn balance(
        self,
        family: Family,
        (selection, backends): (Selection, &[IpAddr]),
        port: Option<u16>,
    ) -> Self {
        const RANDOM: u32 = 1;
        const SEED: u32 = 0x7765_6674;
        let count = u32::try_from(backends.len()).unwrap_or(u32::MAX);
        let register = Attributes::default().number(1, REGISTER);
        let slot = match selection {
            Selection::Random => {
                self.push("numgen", register.number(2, count).number(3, RANDOM).number(4, 0))
            }
            Selection::BySource => {
                let hash = register.number(2, REGISTER).number(3, DataType::address(family).length);
                let hash = hash.number(4, count).number(5, SEED);
                self.load_address(Side::Source, family).push("hash", hash)
            }
        };
        slot.look_up(Set::numbered(family, backends)).nat(DNAT, family, port)
    }

    /// `dnat ip to ADDRESS:PORT`.
    pub(super) fn dnat(self, to: IpAddr, port: u16) -> Self {
        self.load(REGISTER, &set::octets(to)).nat(DNAT, Family::of(to), Some(port))
    }

    /// `snat to ADDRESS`.
    pub(super) fn snat(self, to: IpAddr) -> Self {
        self.load(REGISTER, &set::octets(to)).nat(SNAT, Family::of(to), None)
    }

    /// Translates to the last loaded address.
    fn nat(self, kind: u32, family: Family, port: Option<u16>) -> Self {
        let nat = Attributes::default().number(1, kind).number(2, family as u32);
        let nat = nat.number(3, REGISTER);
        let Some(port) = port else { return self.push("nat", nat) };
        self.load(PORT_REGISTER, &port.to_be_bytes()).push("nat", nat.number(5, PORT_REGISTER))
    }
}
