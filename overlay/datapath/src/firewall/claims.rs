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
use super::message::Family;
use super::reconcile::reconcile;
use super::set::{self, DataType, Set};
use super::table::{Hook, Table, TableId};
use super::{Firewall, NetlinkError, POSTROUTING_HOOK, PREROUTING_HOOK, TABLE};
use crate::kernel::vxlan::ADDRESS_FLOOD_GROUP;

/// The chain priority, ahead of all other chains.
const FIRST: i32 = -300;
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
    family: Family,
    given: &'static str,
    holders: &'static str,
}

const V4: Sets = Sets { family: Family::Ip, given: "given4", holders: "holders4" };
const V6: Sets = Sets { family: Family::Ip6, given: "given6", holders: "holders6" };

/// The owner of each address in one network's namespace.
#[derive(Debug, Default)]
pub(crate) struct Proposals(SortedMap<IpAddr, Mac>);

impl Proposals {
    /// Installs or repairs the table.
    pub(crate) async fn ensure(
        &mut self,
        firewall: &mut Firewall,
        owners: SortedMap<IpAddr, Mac>,
    ) -> Result<(), NetlinkError> {
        self.0 = owners;
        let mut table = Table { sets: sets(&self.0), ..Table::new(Family::Bridge, TABLE) };
        for (chain, number, priority, rules) in [
            ("claims", PREROUTING_HOOK, FIRST, claims()),
            ("carried", POSTROUTING_HOOK, 0, carried()),
        ] {
            table.base_chain(chain, Hook::filter(number, priority));
            rules.into_iter().for_each(|rule| table.rule(chain, "weft", rule));
        }
        reconcile(firewall, &table).await.map(drop)
    }

    /// Updates address owners; `None` means that the address is no longer allocated. The cost does
    /// not depend on the other addresses, because only [`Self::ensure`] reads the table.
    pub(crate) async fn follow(
        &mut self,
        firewall: &mut Firewall,
        owners: SortedMap<IpAddr, Option<Mac>>,
    ) -> Result<(), NetlinkError> {
        let (mut before, mut after) = (SortedMap::new(), SortedMap::new());
        for (ip, mac) in owners {
            before.extend(self.0.remove(&ip).map(|mac| (ip, mac)));
            after.extend(mac.map(|mac| (ip, mac)));
        }
        self.0.extend(&after);
        let (table, before) = (TableId::new(Family::Bridge, TABLE), sets(&before));
        let changes = sets(&after).into_iter();
        let changes =
            changes.flat_map(|(name, set)| set.changes_since(&before[&name], &table, &name));
        firewall.transact("update the anti-spoofing rules", changes.collect()).await
    }
}

fn sets(owners: &SortedMap<IpAddr, Mac>) -> SortedMap<String, Set> {
    let mut sets = SortedMap::new();
    for Sets { family, given, holders } in [V4, V6] {
        let owners = || owners.iter().filter(|(ip, _)| Family::of(**ip) == family);
        let addresses = owners().map(|(ip, _)| set::octets(*ip)).collect();
        let pairs =
            owners().map(|(ip, mac)| [&set::octets(*ip)[..], &mac.octets(), &[0; 2]].concat());
        let key = DataType::address(family);
        sets.insert(given.to_owned(), Set::of(key, addresses));
        sets.insert(holders.to_owned(), Set::of(key.and(DataType::MAC), pairs.collect()));
    }
    sets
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
        let of_holder = of_holder.together(&fields).among(sets.holders);
        rules.push(of_holder.verdict(Verdict::Accept));
        let given = about.together(&fields).among(sets.given);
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
