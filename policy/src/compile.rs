//! Compiles policies into lookup tables, so that a verdict costs the same for any number of rules.
//!
//! Parties that match the same selectors form a class. The rules are stored per pair of classes. A
//! rule end such as `all` or `outside` is stored once for the whole zone, not for each class, so a
//! verdict combines up to four pairs. Ids are hashes of content, so a new container changes only
//! its own entries.

mod classes;
mod port_sets;

use std::collections::BTreeMap;

use self::classes::Classes;
use crate::decide::Verdict;
use crate::policy::{Mode, Policy};
use crate::ports::{Port, Protocol};
use crate::topology::{Match, Party, Zone};

/// The maximum number of pairs, of port prefixes and of address ranges per network.
pub const ENTRIES_MAX: usize = 200_000;
/// The maximum number of combinations of a pair with a rule's port range, which
/// bounds the compile time.
const MATCHES_MAX: usize = 10 * ENTRIES_MAX;

/// The tables would exceed [`ENTRIES_MAX`], or would take too long to compile.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the network's policies need more than {ENTRIES_MAX} table entries, or more than \
     {MATCHES_MAX} combinations of a client, a server and a port range"
)]
pub struct TooLarge;

/// The limit that a network's policies exceed.
#[doc(hidden)]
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

/// Returns the class of each party, and the rules between these classes.
pub(crate) fn compile(
    policies: &[&Policy],
    parties: &[Party],
) -> Result<(Vec<Class>, Rules), Exceeded> {
    let mut classes = Classes::new(policies, parties);
    let mut numbered = Vec::new();
    let mut matching: BTreeMap<(u64, u64), Vec<usize>> = BTreeMap::new();
    let mut matches = 0;
    for policy in policies {
        classes.isolate(&policy.isolate.ingress, shifted(Class::INGRESS, policy.mode));
        classes.isolate(&policy.isolate.egress, shifted(Class::EGRESS, policy.mode));
        let allow = policy.allow.iter().map(|rule| (rule, Flags::ALLOW, Match::Yes));
        let deny = policy.deny.iter().map(|rule| (rule, Flags::DENY, Match::Maybe));
        for (rule, flag, needed) in allow.chain(deny) {
            let clients = classes.select(&rule.from, &rule.except_from, needed);
            let servers = classes.select(&rule.to, &rule.except_to, needed);
            matches += clients.len() * servers.len() * rule.ports.len().max(1);
            if matches > MATCHES_MAX {
                return Err(Exceeded::Combinations);
            }
            for pair in clients.iter().flat_map(|from| servers.iter().map(|to| (*from, *to))) {
                matching.entry(pair).or_default().push(numbered.len());
            }
            numbered.push((&rule.ports[..], shifted(flag, policy.mode)));
        }
    }
    let mut rules = Rules::default();
    let mut known: BTreeMap<Vec<usize>, Pair> = BTreeMap::new();
    for (ends, numbers) in matching {
        let pair = known.entry(numbers).or_insert_with_key(|numbers| {
            port_sets::add(numbers.iter().map(|number| numbered[*number]), &mut rules.ports)
        });
        rules.pairs.insert(ends, *pair);
        if rules.pairs.len() > ENTRIES_MAX {
            return Err(Exceeded::Entries("pairs of a client and a server"));
        }
        if rules.ports.len() > ENTRIES_MAX {
            return Err(Exceeded::Entries("ports"));
        }
    }
    Ok((classes.of_parties(), rules))
}

impl Rules {
    /// Looks up a verdict in the same way as the data path.
    pub(crate) fn verdict(&self, from: Class, to: Class, port: Port) -> Verdict {
        let ids = |class: Class| [class.id, class.zone as u64];
        let ends = ids(from).into_iter().flat_map(|from| ids(to).map(|to| (from, to)));
        let pairs = ends.filter_map(|ends| self.pairs.get(&ends));
        let flags = pairs.fold(0, |all, pair| all | pair.any_port.0 | self.port_flags(pair, port));
        let is_denied = |merge: fn(u8) -> u8| {
            let is_isolated = merge(from.isolation) & Class::EGRESS != 0
                || merge(to.isolation) & Class::INGRESS != 0;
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
