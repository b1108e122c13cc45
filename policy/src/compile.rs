//! Compiles policies into lookup tables, so that a verdict costs the same for any number of rules.
//!
//! Parties that match the same selectors form a class. The rules are stored per pair of classes. A
//! rule end such as `all` or `outside` is stored once for the whole zone, not for each class, so a
//! verdict combines up to four pairs. Ids are hashes of content, so a new container changes only
//! its own entries. A rule with `same` gives each value of its label its own classes.

mod classes;
mod port_sets;
mod published;

use std::borrow::Cow;
use std::collections::BTreeMap;

use weft_api::Mac;
use weft_collections::{SortedMap, SortedSet};

pub(crate) use self::classes::{Classes, Index};
pub(crate) use self::published::{Derivation, boundaries};
use crate::decide::Verdict;
use crate::perimeter::Perimeter;
use crate::policy::{Interfaces, Mode, Rule};
use crate::policy_set::{PolicySet, Scope};
use crate::ports::{Port, Ports, Protocol};
use crate::topology::{Match, Party, Zone};

/// The maximum number of pairs, of port prefixes and of address ranges per network.
pub const ENTRIES_MAX: usize = 200_000;
/// The maximum number of combinations of a pair with a rule's port range, which
/// bounds the compile time.
pub(crate) const MATCHES_MAX: usize = 10 * ENTRIES_MAX;

/// The class id of the clients of Swarm's routing mesh. It belongs to no zone.
pub const MESH_CLASS: u64 = 4;
/// Stands for those clients in the data path. It is a multicast address, which no container has.
pub const MESH_MAC: Mac = Mac::from_bytes([0x0f, 0x77, 0, 0, 0, 0]);

/// The tables would exceed [`ENTRIES_MAX`], or would take too long to compile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the network's policies need more than {ENTRIES_MAX} table entries, or more than \
     {MATCHES_MAX} combinations of a client, a server and a port range"
)]
pub struct TooLarge;

/// The limit that a network's policies exceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Exceeded {
    /// The size of the table whose entries are named.
    #[error("the network's policies need more than {ENTRIES_MAX} table entries for {0}")]
    Entries(&'static str),
    /// The bound on the compile time.
    #[error(
        "the network's policies match more than {MATCHES_MAX} combinations of a client, a server \
         and a port range"
    )]
    Combinations,
}

/// The kinds of rules that match. The bits are shared with the data path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flags(pub u8);

impl Flags {
    const ALLOW: u8 = 1;
    const DENY: u8 = 2;
    /// `ALLOW` and `DENY` of a policy in audit mode are shifted by this many bits.
    const AUDIT_SHIFT: u8 = 2;
    /// An allow rule names the port, which shows that this end is the server.
    const NAMED: u8 = 16;
    /// A policy with `interfaces: all` repeats its deny and isolation bits, shifted by this many.
    const ENGINE_SHIFT: u8 = 4;
}

/// What the data path knows about one end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Class {
    /// Identifies the set of selectors that match. It differs from the number of every zone.
    pub id: u64,
    /// The zone.
    pub zone: Zone,
    /// Bit 0 isolates ingress and bit 1 egress. Policies in audit mode set bits 2 and 3 instead.
    pub isolation: u8,
}

impl Class {
    const INGRESS: u8 = 1;
    const EGRESS: u8 = 2;
}

/// The rules from one class or zone to another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pair {
    /// The rules without ports.
    pub any_port: Flags,
    /// The id of the other rules' port prefixes, or 0.
    pub port_set: u64,
}

/// An aligned block of ports. The blocks of a set do not overlap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PortPrefix {
    /// The id of the set.
    pub set: u64,
    /// The protocol.
    pub protocol: Protocol,
    /// The first port.
    pub first: u16,
    /// The number of leading bits that the ports share.
    pub length: u8,
}

/// The compiled rules, by the ids of classes and the numbers of zones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Rules {
    pub(crate) pairs: BTreeMap<(u64, u64), Pair>,
    pub(crate) ports: BTreeMap<PortPrefix, Flags>,
}

const fn shifted(bits: u8, mode: Mode) -> u8 {
    match mode {
        Mode::Enforce => bits,
        Mode::Audit => bits << Flags::AUDIT_SHIFT,
    }
}

/// Returns the bits for a policy's deny rule or isolation.
const fn restriction(bit: u8, mode: Mode, interfaces: Interfaces) -> u8 {
    let bit = shifted(bit, mode);
    match interfaces {
        Interfaces::Network => bit,
        Interfaces::All => bit | bit << Flags::ENGINE_SHIFT,
    }
}

/// The rules that match each pair of classes, before their ports are merged.
#[derive(Default)]
pub(crate) struct Draft<'a> {
    /// Each rule's ports and flags.
    numbered: Vec<(Cow<'a, [Ports]>, u8)>,
    /// The numbers of the rules that no policy contains.
    derived: SortedMap<(Option<Ports>, u8), usize>,
    matching: SortedMap<(u64, u64), Vec<usize>>,
    pub(crate) matches: usize,
}

impl Draft<'_> {
    const fn count(&mut self, matches: usize) -> Result<(), Exceeded> {
        self.matches += matches;
        if self.matches > MATCHES_MAX { Err(Exceeded::Combinations) } else { Ok(()) }
    }

    /// Adds a derived rule. Without ports, it matches every protocol.
    fn add(&mut self, ends: (u64, u64), ports: Option<Ports>, flags: u8) -> Result<(), Exceeded> {
        if flags == 0 {
            return Ok(());
        }
        let number = *self.derived.entry((ports, flags)).or_insert_with(|| {
            self.numbered.push((ports.into_iter().collect(), flags));
            self.numbered.len() - 1
        });
        self.matching.entry(ends).or_default().push(number);
        self.count(1)
    }

    pub(crate) fn has_derived_rules(&self) -> bool {
        !self.derived.is_empty()
    }

    pub(crate) fn rules(&self) -> Result<Rules, Exceeded> {
        let mut rules = Rules::default();
        let mut known: SortedMap<&[usize], Pair> = SortedMap::new();
        for (ends, numbers) in &self.matching {
            let pair = known.entry(numbers).or_insert_with(|| {
                let all = numbers.iter().map(|number| &self.numbered[*number]);
                port_sets::add(all.map(|(ports, flags)| (&ports[..], *flags)), &mut rules.ports)
            });
            rules.pairs.insert(*ends, *pair);
            if rules.pairs.len() > ENTRIES_MAX {
                return Err(Exceeded::Entries("pairs of a client and a server"));
            }
            if rules.ports.len() > ENTRIES_MAX {
                return Err(Exceeded::Entries("ports"));
            }
        }
        Ok(rules)
    }
}

/// Returns the class of each party, and the rules between these classes.
pub(crate) fn compile<'a>(
    policies: &PolicySet<'a>,
    perimeter: &Perimeter,
    parties: &[Party],
) -> Result<(Vec<Class>, Draft<'a>), Exceeded> {
    let mut classes = Classes::new(policies);
    let (of_parties, _) = classes.add_all(policies, perimeter, parties);
    Ok((of_parties, match_rules(policies, &classes, &|_| true)?))
}

/// Finds the pairs of classes that each selected rule matches.
pub(crate) fn match_rules<'a>(
    policies: &PolicySet<'a>,
    classes: &Classes,
    selects: &dyn Fn(&Rule) -> bool,
) -> Result<Draft<'a>, Exceeded> {
    let mut draft = Draft::default();
    for policy in policies.all() {
        let denied = restriction(Flags::DENY, policy.mode, policy.interfaces);
        let allowed = shifted(Flags::ALLOW, policy.mode);
        let allow = policy.allow.iter().map(|rule| (rule, allowed, Match::Yes));
        let deny = policy.deny.iter().map(|rule| (rule, denied, Match::Maybe));
        for (rule, flags, needed) in allow.chain(deny).filter(|(rule, ..)| selects(rule)) {
            let mut clients = classes.select(&rule.from, &rule.except_from, needed);
            let mut servers = classes.select(&rule.to, &rule.except_to, needed);
            if needed == Match::Maybe && !policy.covers_all() {
                clients.extend(classes.formerly_selected(&rule.from, &rule.except_from));
                servers.extend(classes.formerly_selected(&rule.to, &rule.except_to));
            }
            let groups = match rule.same_key() {
                Some(key) => classes.split_by_value(key, [&clients, &servers]),
                None => vec![[clients, servers]],
            };
            for [clients, servers] in groups {
                draft.count(clients.len() * servers.len() * rule.ports.len().max(1))?;
                for pair in clients.iter().flat_map(|from| servers.iter().map(|to| (*from, *to))) {
                    draft.matching.entry(pair).or_default().push(draft.numbered.len());
                }
            }
            draft.numbered.push((Cow::Borrowed(&rule.ports), flags));
        }
    }
    Ok(draft)
}

impl Rules {
    /// Adds or replaces the pairs of `other` that name one of these classes.
    pub(crate) fn take_pairs(&mut self, other: Self, classes: &SortedSet<u64>) {
        let pairs = other.pairs.into_iter();
        self.pairs.extend(pairs.filter(|((a, b), _)| classes.contains(a) || classes.contains(b)));
        self.ports.extend(other.ports);
    }

    /// Removes the pairs that name one of these classes, and the port sets without a pair.
    pub(crate) fn remove_pairs(&mut self, classes: &SortedSet<u64>) {
        self.pairs.retain(|(from, to), _| !classes.contains(from) && !classes.contains(to));
        let used: SortedSet<_> = self.pairs.values().map(|pair| pair.port_set).collect();
        self.ports.retain(|prefix, _| used.contains(&prefix.set));
    }

    fn pairs_of(&self, from: Class, to: Class) -> impl Iterator<Item = &Pair> {
        let ids = |class: Class| [class.id, class.zone as u64];
        let ends = ids(from).into_iter().flat_map(move |from| ids(to).map(|to| (from, to)));
        ends.filter_map(|ends| self.pairs.get(&ends))
    }

    /// Returns the bits of the deny rules that match on some ports of a protocol.
    fn port_denials(&self, from: Class, to: Class, protocol: Protocol) -> u8 {
        let blocks = self.pairs_of(from, to).flat_map(|pair| {
            let start = PortPrefix { set: pair.port_set, protocol, first: 0, length: 0 };
            self.ports.range(start..=PortPrefix { first: u16::MAX, length: u8::MAX, ..start })
        });
        let others = Flags::NAMED | Flags::ALLOW | shifted(Flags::ALLOW, Mode::Audit);
        blocks.fold(0, |all, (_, flags)| all | flags.0) & !others
    }

    /// Returns the flags of the matching rules; for `None`, of those without ports.
    fn flags(&self, from: Class, to: Class, port: Option<Port>) -> u8 {
        self.pairs_of(from, to)
            .fold(0, |all, it| all | it.any_port.0 | port.map_or(0, |at| self.port_flags(it, at)))
    }

    /// Looks up a verdict in the same way as the data path.
    pub(crate) fn verdict(&self, from: Class, to: Class, port: Port, scope: Scope) -> Verdict {
        let mut flags = self.flags(from, to, Some(port));
        if scope == Scope::Engine {
            let denials = Flags::DENY | shifted(Flags::DENY, Mode::Audit);
            flags = (flags & !denials) | ((flags >> Flags::ENGINE_SHIFT) & denials);
        }
        let shift = if scope == Scope::Network { 0 } else { Flags::ENGINE_SHIFT };
        let isolation = |class: Class| class.isolation >> shift;
        let is_denied = |merge: fn(u8) -> u8| {
            let is_isolated = merge(isolation(from)) & Class::EGRESS != 0
                || merge(isolation(to)) & Class::INGRESS != 0;
            merge(flags) & Flags::DENY != 0 || (is_isolated && merge(flags) & Flags::ALLOW == 0)
        };
        if is_denied(|bits| bits) {
            Verdict::Denied
        } else if is_denied(|bits| bits | bits >> Flags::AUDIT_SHIFT) {
            Verdict::WouldDeny
        } else {
            Verdict::Allowed
        }
    }

    fn port_flags(&self, pair: &Pair, Port { protocol, number }: Port) -> u8 {
        let last = PortPrefix { set: pair.port_set, protocol, first: number, length: u8::MAX };
        let block = self.ports.range(PortPrefix { first: 0, length: 0, ..last }..=last).next_back();
        let contains = |at: &PortPrefix| u32::from(number - at.first) < 1 << (16 - at.length);
        block.filter(|(at, _)| contains(at)).map_or(0, |(_, flags)| flags.0)
    }
}
