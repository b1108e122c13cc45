//! The desired contents of one of Weft's nftables tables, as a value.

use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

use weft_collections::SortedMap;

use super::expression::{Expressions, JUMP};
use super::message::{Attributes, Family};
use super::set::{self, DataType, Set};

/// Identifies a table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TableId {
    pub(super) family: Family,
    pub(super) name: String,
}

impl TableId {
    pub(super) fn new(family: Family, name: &str) -> Self {
        Self { family, name: name.to_owned() }
    }

    /// The first attribute of every message about the table or one of its objects.
    pub(super) fn attribute(&self) -> Attributes {
        Attributes::default().text(1, &self.name)
    }
}

impl fmt::Display for TableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.family.name(), self.name)
    }
}

/// Where a base chain receives packets (enum nf_inet_hooks, nf_ip_hook_priorities).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Hook {
    pub(super) kind: String,
    pub(super) number: u32,
    pub(super) priority: i32,
    /// The link of a chain in the family `netdev`.
    pub(super) device: Option<String>,
}

impl Hook {
    pub(super) fn new(kind: &str, number: u32, priority: i32) -> Self {
        Self { kind: kind.to_owned(), number, priority, device: None }
    }

    pub(super) fn filter(number: u32, priority: i32) -> Self {
        Self::new("filter", number, priority)
    }

    pub(super) fn nat(number: u32, priority: i32) -> Self {
        Self::new("nat", number, priority)
    }
}

#[derive(Debug, Default)]
pub(super) struct Chain {
    pub(super) hook: Option<Hook>,
    pub(super) rules: Vec<Rule>,
}

#[derive(Debug)]
pub(super) struct Rule {
    pub(super) comment: String,
    pub(super) expressions: Expressions,
    /// A hash of the other fields, which is stored with the installed rule.
    pub(super) tag: u64,
}

/// What selects a chain in a verdict map. All keys of a map have one variant and address family.
#[derive(Debug, Clone, Copy)]
pub(super) enum Key<'a> {
    Port(u16),
    Address(IpAddr),
    Link(&'a str),
}

impl Key<'_> {
    fn encode(self) -> (DataType, Vec<u8>) {
        match self {
            Self::Port(port) => (DataType::PORT, port.to_be_bytes().to_vec()),
            Self::Address(ip) => (DataType::address(Family::of(ip)), set::octets(ip)),
            Self::Link(name) => {
                let padded = name.bytes().chain(std::iter::repeat(0));
                (DataType::LINK, padded.take(DataType::LINK.length as usize).collect())
            }
        }
    }

    /// The name of this key's chain, in a form that `nft` can parse.
    pub(super) fn chain(self, prefix: &str) -> String {
        match self {
            Self::Port(port) => format!("{prefix}-{port}"),
            Self::Address(ip) => format!("{prefix}-{ip}").replace(':', "_"),
            Self::Link(name) => format!("{prefix}-{name}"),
        }
    }
}

/// A table and everything in it. A table without chains is not installed.
#[derive(Debug)]
pub(super) struct Table {
    pub(super) id: TableId,
    /// Whether the kernel deletes the table when the socket that created it closes. This needs
    /// Linux 5.12.
    pub(super) is_owned: bool,
    pub(super) chains: SortedMap<String, Chain>,
    pub(super) sets: SortedMap<String, Set>,
}

impl Table {
    pub(super) fn new(family: Family, name: &str) -> Self {
        let id = TableId::new(family, name);
        Self { id, is_owned: false, chains: SortedMap::new(), sets: SortedMap::new() }
    }

    /// Declares a chain, which may stay empty.
    pub(super) fn chain(&mut self, name: &str) -> &mut Chain {
        self.chains.entry(name.to_owned()).or_default()
    }

    pub(super) fn base_chain(&mut self, name: &str, hook: Hook) {
        self.chain(name).hook = Some(hook);
    }

    /// Declares a NAT chain that a new connection cannot miss during an update (ADR 63).
    ///
    /// A packet can see an old rule whose map the commit has already emptied. So two base chains
    /// jump to the chain, and the second one sees the packets that the first did not translate.
    pub(super) fn nat_chain(&mut self, name: &str, number: u32, priority: i32) {
        self.chain(name);
        for (suffix, priority) in ["first", "second"].into_iter().zip(priority..) {
            let base = format!("{name}-{suffix}");
            self.base_chain(&base, Hook::nat(number, priority));
            self.rule(&base, "weft nat", Expressions::default().jump(name));
        }
    }

    /// Appends a rule, and declares its chain if necessary.
    pub(super) fn rule(&mut self, chain: &str, comment: &str, expressions: Expressions) {
        let tag = BuildHasherDefault::<DefaultHasher>::default().hash_one((comment, &expressions));
        self.chain(chain).rules.push(Rule { comment: comment.to_owned(), expressions, tag });
    }

    pub(super) fn set(&mut self, name: &str, set: Set) {
        self.sets.insert(name.to_owned(), set);
    }

    /// Adds `KEY : jump CHAIN` or `KEY : goto CHAIN` to a verdict map, which it declares if
    /// necessary.
    pub(super) fn select(&mut self, map: &str, key: Key<'_>, (verdict, chain): (u32, &str)) {
        let (data_type, octets) = key.encode();
        let map = self.sets.entry(map.to_owned()).or_insert_with(|| Set::verdicts(data_type));
        map.elements.insert((octets, 0), set::verdict(verdict, chain));
    }

    /// Appends a rule that only the packets with this key in a verdict map traverse (ADR 57).
    pub(super) fn keyed_rule(&mut self, map: &str, key: Key<'_>, comment: &str, rule: Expressions) {
        let chain = key.chain(map);
        self.select(map, key, (JUMP, &chain));
        self.rule(&chain, comment, rule);
    }
}
