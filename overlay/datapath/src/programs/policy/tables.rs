//! Writes compiled policies into the eBPF maps. The layouts are those of `maps.h`.

use std::collections::BTreeSet;
use std::sync::Arc;

use weft_api::Mac;
use weft_collections::{SortedMap, SortedSet};
use weft_policy::{Class, MESH_CLASS, MESH_MAC, Table};

use super::NETWORKS;
use super::mirror::Mirror;
use crate::bpf::Maps;
use crate::bpf::map::{Address, MacAddress, Port, c_struct};
use crate::kernel::error::NetlinkError;

c_struct! {
    struct Party { class: u64, owner: MacAddress, zone: u8, isolation: u8 }
    struct Network {
        unknown: Party,
        version: u32,
        generation: u32,
        gateway: MacAddress,
        is_enforcing: u16,
    }
    struct LinkKey { network: u32, index: u32 }
    struct MacKey { network: u32, version: u32, mac: MacAddress, padding: u16 }
    struct AddressKey { length: u32, network: u32, version: u32, address: Address }
    struct PairKey { network: u32, version: u32, from: u64, to: u64 }
    struct Pair { port_set: u64, any_port: u64 }
    struct PortKey { length: u32, network: u32, set: u64, protocol: u16, port: Port, padding: u32 }
}

/// `enum link_kind` in `maps.h`.
const ENGINE_LINK: u16 = 4;
const ENGINE_PEER: u16 = 8;

/// One of Docker's bridges. The number is its bit in hooks and keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EngineBridge {
    /// `docker_gwbridge`.
    Gateway = 0,
    /// The bridge of Swarm's ingress network.
    Mesh = 2,
}

impl EngineBridge {
    fn key(self, kind: u16, number: u16) -> u32 {
        ((kind | self as u16) * NETWORKS + number).into()
    }

    /// The class id of a filter, with `enum engine_hook` of `policy.c`.
    pub(crate) const fn class(self, to_container: bool, number: u16) -> u16 {
        (ENGINE_LINK | self as u16 | to_container as u16) * NETWORKS + number
    }
}

/// The container behind each filtered port of a bridge, by network number and link index. It is
/// given by its MAC address in that network.
pub(crate) type EnginePorts = SortedMap<(u16, u32), Mac>;

#[derive(Debug)]
pub(crate) struct Tables {
    networks: Mirror<u32, Network>,
    links: Mirror<LinkKey, MacAddress>,
    macs: Mirror<MacKey, Party>,
    addresses: Mirror<AddressKey, Party>,
    pairs: Mirror<PairKey, Pair>,
    ports: Mirror<PortKey, u8>,
    /// The tables of which the maps have exactly the entries.
    complete: SortedMap<u16, Arc<Table>>,
}

impl Tables {
    pub(super) fn take(maps: &mut Maps) -> Result<Self, NetlinkError> {
        Ok(Self {
            networks: Mirror::new(maps.take("networks_v1")?, |key| *key),
            links: Mirror::new(maps.take("links_v1")?, |key| key.network % u32::from(NETWORKS)),
            macs: Mirror::new(maps.take("macs_v1")?, |key| key.network),
            addresses: Mirror::new(maps.take("addresses_v1")?, |key| key.network),
            pairs: Mirror::new(maps.take("pairs_v1")?, |key| key.network),
            ports: Mirror::new(maps.take("ports_v1")?, |key| key.network),
            complete: SortedMap::new(),
        })
    }

    pub(super) fn has(&self, number: u16) -> bool {
        self.networks.get(number, &number.into()).is_some()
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
        table: &Arc<Table>,
    ) -> Result<(), NetlinkError> {
        let before = self.complete.remove(&number).filter(|it| it.version == table.version);
        let installed = self.networks.get(number, &number.into()).copied();
        if let Some((installed, preferred)) = installed.zip(table.preferred())
            && installed.version == preferred.version
        {
            return self.restrict(number, installed.unknown, &preferred.members);
        }
        let new = Entries::of(
            number,
            before.as_ref().map(|it| table.difference(it)).as_ref().unwrap_or(table),
        );
        let old = before.map(|before| Entries::of(number, &before.difference(table)));
        let inserted = (self.ports.insert(number, &new.ports))
            .and_then(|()| self.pairs.insert(number, &new.pairs))
            .and_then(|()| self.addresses.insert(number, &new.addresses))
            .and_then(|()| self.macs.insert(number, &new.macs));
        if inserted.is_err() {
            self.discard_unused_versions(number)?;
        }
        inserted?;
        let old = old.as_ref();
        self.next_generation(number, gateway, table)?;
        self.macs.remove_replaced(number, old.map(|it| &it.macs), &new.macs)?;
        self.addresses.remove_replaced(number, old.map(|it| &it.addresses), &new.addresses)?;
        self.next_generation(number, gateway, table)?;
        self.pairs.remove_replaced(number, old.map(|it| &it.pairs), &new.pairs)?;
        self.ports.remove_replaced(number, old.map(|it| &it.ports), &new.ports)?;
        self.complete.insert(number, table.clone());
        Ok(())
    }

    /// Makes all containers of the installed table unidentified, except `members`.
    fn restrict(
        &mut self,
        number: u16,
        unknown: Party,
        members: &SortedSet<Mac>,
    ) -> Result<(), NetlinkError> {
        let has_left = |mac: MacAddress| mac.get().is_some_and(|mac| !members.contains(&mac));
        let left = self.addresses.entries(number).filter(|(_, party)| has_left(party.owner));
        let left =
            left.map(|(key, party)| (*key, Party { owner: party.owner, ..unknown })).collect();
        self.addresses.insert(number, &left)?;
        self.macs.retain(number, |key| !has_left(key.mac) || key.mac.get() == Some(MESH_MAC))
    }

    /// Deletes a partly written version, which would keep a map full for all networks.
    fn discard_unused_versions(&mut self, number: u16) -> Result<(), NetlinkError> {
        let current = self.networks.get(number, &number.into()).map(|network| network.version);
        self.macs.retain(number, |key| Some(key.version) == current)?;
        self.addresses.retain(number, |key| Some(key.version) == current)?;
        self.pairs.retain(number, |key| Some(key.version) == current)
    }

    fn next_generation(
        &mut self,
        number: u16,
        gateway: Mac,
        table: &Table,
    ) -> Result<(), NetlinkError> {
        let key = u32::from(number);
        let before = self.networks.get(number, &key).map_or(0, |network| network.generation);
        let value = Network {
            unknown: party(table.unknown, None),
            version: table.version,
            generation: before.wrapping_add(1),
            gateway: gateway.into(),
            is_enforcing: table.is_enforcing.into(),
        };
        self.networks.insert(number, &[(key, value)].into())
    }

    pub(super) fn set_link(
        &mut self,
        number: u16,
        index: u32,
        mac: Mac,
    ) -> Result<(), NetlinkError> {
        let key = LinkKey { network: number.into(), index };
        self.links.insert(number, &[(key, mac.into())].into())
    }

    pub(super) fn keep_links(
        &mut self,
        number: u16,
        links: &SortedSet<u32>,
    ) -> Result<(), NetlinkError> {
        self.links
            .retain(number, |key| key.network != u32::from(number) || links.contains(&key.index))
    }

    pub(crate) fn engine_ports(&self, bridge: EngineBridge) -> EnginePorts {
        let ports = self.links.numbers().flat_map(|number| {
            let own = self.links.entries(number);
            let own = own.filter(move |(key, _)| key.network == bridge.key(ENGINE_LINK, number));
            own.filter_map(move |(key, mac)| Some(((number, key.index), mac.get()?)))
        });
        ports.collect()
    }

    /// Replaces a bridge's entries. `peers` has the MAC addresses of the containers' interfaces.
    pub(crate) fn set_engine_ports(
        &mut self,
        bridge: EngineBridge,
        ports: &EnginePorts,
        peers: &SortedMap<u32, Mac>,
    ) -> Result<(), NetlinkError> {
        for (&(number, index), mac) in ports {
            let entry = |kind, mac: &Mac| {
                (LinkKey { network: bridge.key(kind, number), index }, MacAddress::from(*mac))
            };
            let peer = peers.get(&index).map(|peer| entry(ENGINE_PEER, peer));
            self.links
                .insert(number, &peer.into_iter().chain([entry(ENGINE_LINK, mac)]).collect())?;
        }
        for number in Vec::from_iter(self.links.numbers()) {
            let own = [ENGINE_LINK, ENGINE_PEER].map(|kind| bridge.key(kind, number));
            self.links.retain(number, |key| {
                !own.contains(&key.network) || ports.contains_key(&(number, key.index))
            })?;
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, number: u16) -> Result<(), NetlinkError> {
        self.complete.remove(&number);
        self.links.retain(number, |_| false)?;
        self.macs.retain(number, |_| false)?;
        self.networks.retain(number, |_| false)?;
        self.addresses.retain(number, |_| false)?;
        self.pairs.retain(number, |_| false)?;
        self.ports.retain(number, |_| false)
    }
}

/// A table's entries in the maps' layouts.
struct Entries {
    macs: SortedMap<MacKey, Party>,
    addresses: SortedMap<AddressKey, Party>,
    pairs: SortedMap<PairKey, Pair>,
    ports: SortedMap<PortKey, u8>,
}

impl Entries {
    fn of(number: u16, table: &Table) -> Self {
        let (network, version) = (u32::from(number), table.version);
        let mac_key = |mac: Mac| MacKey { network, version, mac: mac.into(), padding: 0 };
        let mesh = Party { class: MESH_CLASS, zone: 0, isolation: 0, ..party(table.unknown, None) };
        let macs = table.macs.iter().map(|(mac, class)| (mac_key(*mac), party(*class, None)));
        let addresses = table.addresses.iter().map(|(range, end)| {
            let length = 64 + u32::from(range.prefix()) + if range.is_ipv4() { 96 } else { 0 };
            let key = AddressKey { length, network, version, address: range.ip().into() };
            (key, party(end.class, end.owner))
        });
        let pairs = table.pairs().iter().map(|(&(from, to), pair)| {
            let key = PairKey { network, version, from, to };
            (key, Pair { port_set: pair.port_set, any_port: pair.any_port.0.into() })
        });
        let ports = table.ports().iter().map(|(prefix, flags)| {
            let (length, set) = (112 + u32::from(prefix.length), prefix.set);
            let (protocol, port) = (prefix.protocol.0.into(), prefix.first.into());
            (PortKey { length, network, set, protocol, port, padding: 0 }, flags.0)
        });
        Self {
            macs: macs.chain(table.covers_all().then(|| (mac_key(MESH_MAC), mesh))).collect(),
            addresses: addresses.collect(),
            pairs: pairs.collect(),
            ports: ports.collect(),
        }
    }
}

fn party(class: Class, owner: Option<Mac>) -> Party {
    let (zone, isolation) = (class.zone as u8, class.isolation);
    Party { class: class.id, owner: owner.into(), zone, isolation }
}
