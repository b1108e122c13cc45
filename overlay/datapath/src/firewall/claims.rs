//! Rules against ARP and NDP spoofing, for networks in which hosts learn addresses from containers.
//!
//! ```text
//! table bridge weft {
//!   set given4 { type ipv4_addr; }                # allocated addresses
//!   set holders4 { type ipv4_addr . ether_addr; } # with their owners; the same for IPv6
//!   chain claims {
//!     type filter hook prerouting priority -300; policy accept;
//!     ether type arp arp saddr ip . arp saddr ether @holders4 accept
//!     ether type arp arp saddr ip . arp saddr ether @given4 drop
//!     icmpv6 type nd-neighbor-advert TARGET . LINK @holders6 accept
//!     icmpv6 type nd-neighbor-advert TARGET . LINK @given6 drop
//!   }                                             # the same for solicitations, by their source
//!   chain carried {
//!     type filter hook postrouting priority 0; policy accept;
//!     ether daddr & 01:00:00:00:00:00 == 0 accept
//!     oifgroup != ADDRESS_FLOOD_GROUP accept
//!     ether type arp accept                       # and both kinds of neighbour discovery
//!     drop
//!   }
//! }
//! ```
//! Neighbour discovery without a link-layer address cannot change a cached MAC, so it passes.

use std::net::IpAddr;

use weft_api::Mac;
use weft_collections::SortedMap;

use super::expression::{Expressions, Field, Is, Meta, Verdict};
use super::maps::{self, SetDefinition};
use super::message::{Attributes, Family, NftMessage, Verb};
use super::rule::{self, ChainId, Change, Firewall, Hook, Place};
use super::{POSTROUTING_HOOK, PREROUTING_HOOK, TABLE};
use crate::kernel::error::NetlinkError;
use crate::kernel::namespace::Namespace;
use crate::kernel::vxlan::ADDRESS_FLOOD_GROUP;

/// The chain priority, ahead of all other chains.
const FIRST: i32 = -300;
/// NFTA_GEN_ID (linux/netfilter/nf_tables.h).
const GENERATION: u16 = 1;
/// EtherType of ARP.
const ARP: u16 = 0x0806;
const ICMPV6: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;

/// The link-layer address in a neighbour discovery message, after its option header.
const LINK: Field = Field::transport(26, 6);
/// The header of a neighbour discovery message's first option: the option's type, and its length in
/// units of eight octets.
const OPTION: Field = Field::transport(24, 2);
/// The header of the option "source link-layer address".
const OF_SENDER: [u8; 2] = [1, 1];
/// The header of the option "target link-layer address".
const OF_TARGET: [u8; 2] = [2, 1];

/// The sets of one IP version: allocated addresses, and those addresses with their owners' MACs.
struct Sets {
    given: SetDefinition,
    holders: SetDefinition,
}

const V4: Sets = Sets {
    given: SetDefinition { set: "given4", kind: 7, length: 4 },
    holders: SetDefinition { set: "holders4", kind: 7 << 6 | 9, length: 12 },
};
const V6: Sets = Sets {
    given: SetDefinition { set: "given6", kind: 8, length: 16 },
    holders: SetDefinition { set: "holders6", kind: 8 << 6 | 9, length: 24 },
};

/// The anti-spoofing rules and sets in one network's namespace.
#[derive(Debug)]
pub(crate) struct Claims {
    firewall: Firewall,
    /// The owner of each address, as written to the sets.
    owners: SortedMap<IpAddr, Mac>,
    /// The nftables ruleset generation after Weft's last change. A different generation means that
    /// another program changed the ruleset.
    generation: Option<u32>,
}

impl Claims {
    pub(crate) async fn open(network: &Namespace) -> Result<Self, NetlinkError> {
        let firewall = Firewall::open(network).await?;
        Ok(Self { firewall, owners: SortedMap::new(), generation: None })
    }

    /// Recreates the rules and sets, unless the owners and the ruleset are unchanged.
    pub(crate) async fn ensure(
        &mut self,
        holders: SortedMap<IpAddr, Mac>,
    ) -> Result<(), NetlinkError> {
        if self.owners == holders && self.generation.is_some() {
            let left = self.generation;
            if left == self.current().await? {
                return Ok(());
            }
        }
        let table = |change: fn(Family, &str) -> Change| change(Family::Bridge, TABLE);
        let mut changes =
            vec![table(rule::add_table), table(rule::delete_table), table(rule::add_table)];
        let sets = [V4.given, V4.holders, V6.given, V6.holders];
        changes.extend((1..).zip(sets).map(|(number, set)| set.add(Family::Bridge, TABLE, number)));
        for (chain, number, priority, rules) in [
            ("claims", PREROUTING_HOOK, FIRST, claims()),
            ("carried", POSTROUTING_HOOK, 0, carried()),
        ] {
            let id = ChainId {
                family: Family::Bridge,
                table: TABLE.to_owned(),
                chain: chain.to_owned(),
            };
            changes.push(rule::add_chain(&id, Hook { kind: "filter", number, priority }));
            changes.extend(
                rules.into_iter().map(|rule| rule::add_rule(&id, Place::Tail, "weft", rule)),
            );
        }
        self.owners = holders;
        changes.extend(members(Verb::NewElement, self.owners.iter()));
        self.transact(changes).await
    }

    /// Updates address owners; `None` means that the address is no longer allocated.
    pub(crate) async fn follow(
        &mut self,
        changes: SortedMap<IpAddr, Option<Mac>>,
    ) -> Result<(), NetlinkError> {
        let left = self.generation;
        // Check whether another program changed the ruleset before making this update. The update
        // records a new ruleset generation, which would otherwise hide that program's change from
        // the next reconciliation.
        let is_unchanged = left.is_some() && left == self.current().await?;
        let (mut gone, mut new) = (SortedMap::new(), SortedMap::new());
        for (ip, mac) in changes {
            let before = match mac {
                Some(mac) => self.owners.insert(ip, mac),
                None => self.owners.remove(&ip),
            };
            if before != mac {
                gone.extend(before.map(|mac| (ip, mac)));
                new.extend(mac.map(|mac| (ip, mac)));
            }
        }
        let gone = members(Verb::DelElement, gone.iter()).into_iter();
        let changes: Vec<Change> = gone.chain(members(Verb::NewElement, new.iter())).collect();
        if !changes.is_empty() {
            self.transact(changes).await?;
        }
        self.generation = self.generation.filter(|_| is_unchanged);
        Ok(())
    }

    async fn transact(&mut self, changes: Vec<Change>) -> Result<(), NetlinkError> {
        // Clear the stored ruleset generation first. If the transaction fails, the next
        // reconciliation then finds no generation and recreates the table.
        self.generation = None;
        self.firewall.transact(|| "update the anti-spoofing rules".to_owned(), changes).await?;
        self.generation = self.current().await?;
        Ok(())
    }

    /// Reads the ruleset generation, which increases with every change.
    async fn current(&mut self) -> Result<Option<u32>, NetlinkError> {
        let get = NftMessage::new(Verb::GetGeneration, Family::Any, Attributes::default());
        let doing = || "read the nftables ruleset generation".to_owned();
        let answers = self.firewall.0.request(doing, (get, 0)).await?;
        let number = answers.iter().find_map(|answer| answer.attribute(GENERATION));
        Ok(number.and_then(|octets| octets.try_into().ok()).map(u32::from_be_bytes))
    }
}

/// The changes that add these addresses and their owners' MACs to the sets, or delete them,
/// depending on `verb`.
fn members<'a>(
    verb: Verb,
    holders: impl Iterator<Item = (&'a IpAddr, &'a Mac)>,
) -> impl IntoIterator<Item = Change> {
    let mut keys: [Vec<Vec<u8>>; 4] = Default::default();
    for (ip, mac) in holders {
        let (at, mut key) = match ip {
            IpAddr::V4(ip) => (0, ip.octets().to_vec()),
            IpAddr::V6(ip) => (2, ip.octets().to_vec()),
        };
        keys[at].push(key.clone());
        key.extend(mac.octets());
        // Pad the 6-byte MAC to 8 bytes, because nftables aligns each part of a concatenated key to
        // 4-byte registers.
        key.extend([0; 2]);
        keys[at + 1].push(key);
    }
    let sets = [V4.given, V4.holders, V6.given, V6.holders];
    sets.into_iter()
        .zip(keys)
        .flat_map(move |(set, keys)| maps::members((Family::Bridge, TABLE, set.set), verb, keys))
}

fn claims() -> Vec<Expressions> {
    let arp = [Field::network(14, 4), Field::network(8, 6)];
    let advertised = [Field::transport(8, 16), LINK];
    let solicited = [Field::network(8, 16), LINK];
    let mut rules = Vec::new();
    let (arps, advertises, solicits) =
        (Expressions::default().ether_type(ARP), discovery(ADVERTISEMENT), discovery(SOLICITATION));
    for (about, of_holder, fields, sets) in [
        (arps.clone(), arps, arp, V4),
        // Accept a neighbour discovery message only if its first option is the link-layer address,
        // because the rule checks the MAC at a fixed offset. Otherwise a sender could put the
        // expected MAC in another kind of option, and a forged MAC after it.
        (advertises.clone(), advertises.field(OPTION, &OF_TARGET), advertised, V6),
        (solicits.clone(), solicits.field(OPTION, &OF_SENDER), solicited, V6),
    ] {
        let of_holder = of_holder.together(&fields).among(sets.holders.set);
        rules.push(of_holder.verdict(Verdict::Accept));
        let given = about.together(&fields).among(sets.given.set);
        rules.push(given.counter().verdict(Verdict::Drop));
    }
    rules
}

fn carried() -> Vec<Expressions> {
    let accept = |rule: Expressions| rule.verdict(Verdict::Accept);
    vec![
        accept(Expressions::default().unicast()),
        accept(Expressions::default().group(Meta::OutGroup, Is::Other, ADDRESS_FLOOD_GROUP)),
        accept(Expressions::default().ether_type(ARP)),
        accept(discovery(SOLICITATION)),
        accept(discovery(ADVERTISEMENT)),
        Expressions::default().verdict(Verdict::Drop),
    ]
}

fn discovery(kind: u8) -> Expressions {
    Expressions::default().transport(ICMPV6).field(Field::transport(0, 1), &[kind])
}
