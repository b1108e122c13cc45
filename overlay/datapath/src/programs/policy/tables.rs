//! Writes compiled policies into the eBPF maps. The layouts are those of `maps.h`.

use std::collections::BTreeSet;

use aya::Ebpf;
use weft_api::Mac;
use weft_policy::{Class, Table};

use super::mirror::{Entries, Mirror};
use crate::bpf::{encode_address, field, joined};
use crate::kernel::error::NetlinkError;

/// Offsets in `struct network`.
const VERSION_AT: usize = 16;
const GENERATION_AT: usize = 20;

pub(super) struct Tables {
    networks: Mirror<4, 32>,
    links: Mirror<8, 6>,
    macs: Mirror<16, 16>,
    addresses: Mirror<28, 16>,
    pairs: Mirror<24, 16>,
    ports: Mirror<24, 1>,
}

impl Tables {
    pub(super) fn take(loaded: &mut Ebpf) -> Result<Self, NetlinkError> {
        Ok(Self {
            networks: Mirror::take(loaded, "networks_v1")?,
            links: Mirror::take(loaded, "links_v1")?,
            macs: Mirror::take(loaded, "macs_v1")?,
            addresses: Mirror::take(loaded, "addresses_v1")?,
            pairs: Mirror::take(loaded, "pairs_v1")?,
            ports: Mirror::take(loaded, "ports_v1")?,
        })
    }

    /// The numbers of the networks that have entries. `ports` and `pairs` are written first.
    pub(super) fn numbers(&self) -> BTreeSet<u16> {
        let rules = self.ports.numbers().chain(self.pairs.numbers());
        rules.chain(self.addresses.numbers()).chain(self.networks.numbers()).collect()
    }

    /// Replaces a network's table. An entry is added before anything refers to it, and deleted only
    /// in a later generation than its last reference. The filter repeats a lookup during which the
    /// generation changed, so it never acts on a missing entry.
    pub(super) fn write(
        &mut self,
        number: u16,
        gateway: Mac,
        table: &Table,
    ) -> Result<(), NetlinkError> {
        let (ports, pairs) = (ports(number, table), pairs(number, table));
        let (addresses, macs) = (addresses(number, table), macs(number, table));
        let inserted = (self.ports.insert(number, &ports))
            .and_then(|()| self.pairs.insert(number, &pairs))
            .and_then(|()| self.addresses.insert(number, &addresses))
            .and_then(|()| self.macs.insert(number, &macs));
        if inserted.is_err() {
            self.discard_unused_versions(number)?;
        }
        inserted?;
        self.next_generation(number, gateway, table)?;
        self.macs.retain(number, |key| macs.contains_key(key))?;
        self.addresses.retain(number, |key| addresses.contains_key(key))?;
        self.next_generation(number, gateway, table)?;
        self.pairs.retain(number, |key| pairs.contains_key(key))?;
        self.ports.retain(number, |key| ports.contains_key(key))
    }

    /// Deletes a partly written version, which would keep a map full for all networks.
    fn discard_unused_versions(&mut self, number: u16) -> Result<(), NetlinkError> {
        let current = self.networks.get(number, &network(number));
        let current: Option<[u8; 4]> = current.map(|value| field(value, VERSION_AT));
        self.macs.retain(number, |key| Some(field(key, 4)) == current)?;
        self.addresses.retain(number, |key| Some(field(key, 8)) == current)?;
        self.pairs.retain(number, |key| Some(field(key, 4)) == current)
    }

    fn next_generation(
        &mut self,
        number: u16,
        gateway: Mac,
        table: &Table,
    ) -> Result<(), NetlinkError> {
        let key = network(number);
        let before = self.networks.get(number, &key);
        let before = before.map_or(0, |value| u32::from_ne_bytes(field(value, GENERATION_AT)));
        let value = joined(&[
            &party(table.unknown, None),
            &table.version.to_ne_bytes(),
            &before.wrapping_add(1).to_ne_bytes(),
            &gateway.octets(),
            &u16::from(table.is_enforcing).to_ne_bytes(),
        ]);
        self.networks.insert(number, &[(key, value)].into())
    }

    pub(super) fn set_link(
        &mut self,
        number: u16,
        index: u32,
        mac: Mac,
    ) -> Result<(), NetlinkError> {
        let key = joined(&[&network(number), &index.to_ne_bytes()]);
        self.links.insert(number, &[(key, mac.octets())].into())
    }

    pub(super) fn keep_links(
        &mut self,
        number: u16,
        links: &BTreeSet<u32>,
    ) -> Result<(), NetlinkError> {
        self.links.retain(number, |key| links.contains(&u32::from_ne_bytes(field(key, 4))))
    }

    pub(super) fn remove(&mut self, number: u16) -> Result<(), NetlinkError> {
        self.links.retain(number, |_| false)?;
        self.macs.retain(number, |_| false)?;
        self.networks.retain(number, |_| false)?;
        self.addresses.retain(number, |_| false)?;
        self.pairs.retain(number, |_| false)?;
        self.ports.retain(number, |_| false)
    }
}

fn network(number: u16) -> [u8; 4] {
    u32::from(number).to_ne_bytes()
}

fn versioned(number: u16, table: &Table) -> [u8; 8] {
    joined(&[&network(number), &table.version.to_ne_bytes()])
}

fn party(class: Class, owner: Option<Mac>) -> [u8; 16] {
    let owner = owner.map_or([0; 6], |mac| mac.octets());
    joined(&[&class.id.to_ne_bytes(), &owner, &[class.zone as u8, class.isolation]])
}

fn macs(number: u16, table: &Table) -> Entries<16, 16> {
    let key = |mac: &Mac| joined(&[&versioned(number, table), &mac.octets(), &[0; 2]]);
    table.macs.iter().map(|(mac, class)| (key(mac), party(*class, None))).collect()
}

fn addresses(number: u16, table: &Table) -> Entries<28, 16> {
    let entries = table.addresses.iter().map(|(range, end)| {
        let length = 64 + u32::from(range.prefix()) + if range.is_ipv4() { 96 } else { 0 };
        let address = encode_address(range.ip());
        let key = joined(&[&length.to_ne_bytes(), &versioned(number, table), &address]);
        (key, party(end.class, end.owner))
    });
    entries.collect()
}

fn pairs(number: u16, table: &Table) -> Entries<24, 16> {
    let entries = table.pairs().iter().map(|((from, to), pair)| {
        let key = joined(&[&versioned(number, table), &from.to_ne_bytes(), &to.to_ne_bytes()]);
        (key, joined(&[&pair.port_set.to_ne_bytes(), &u64::from(pair.any_port.0).to_ne_bytes()]))
    });
    entries.collect()
}

fn ports(number: u16, table: &Table) -> Entries<24, 1> {
    let entries = table.ports().iter().map(|(prefix, flags)| {
        let key = joined(&[
            &(112 + u32::from(prefix.length)).to_ne_bytes(),
            &network(number),
            &prefix.set.to_ne_bytes(),
            &u16::from(prefix.protocol.0).to_ne_bytes(),
            &prefix.first.to_be_bytes(),
            &[0; 4],
        ]);
        (key, [flags.0])
    });
    entries.collect()
}
