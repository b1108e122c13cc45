//! A list of rules that a packet does not have to walk (ADR 57). Each key has a chain of its own,
//! and a verdict map selects that chain:
//!
//! ```text
//! map NAME { type inet_service : verdict; elements = { 8080 : jump NAME-8080 } }
//! chain NAME-8080 { … }
//! ```

use std::collections::BTreeMap;
use std::net::IpAddr;

use nix::errno::Errno;
use weft_collections::{SortedMap, SortedSet};

use super::expression::{Expressions, JUMP};
use super::maps;
use super::message::{Attributes, Family, NftMessage, Verb, each};
use super::rule::{self, ChainId, Change, Firewall, Place};
use crate::kernel::error::NetlinkError;

const LISTINGS_MAX: usize = 4;

/// What selects a chain. All keys of one map are of the same variant and address family.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    Port(u16),
    Address(IpAddr),
    Link(String),
}

impl Key {
    fn data_type(&self) -> (u32, u32) {
        match self {
            Self::Port(_) => (maps::PORT, 2),
            Self::Address(IpAddr::V4(_)) => maps::address_type(Family::Ip),
            Self::Address(IpAddr::V6(_)) => maps::address_type(Family::Ip6),
            Self::Link(_) => maps::LINK_NAME,
        }
    }

    fn octets(&self) -> Vec<u8> {
        match self {
            Self::Port(port) => port.to_be_bytes().to_vec(),
            Self::Address(address) => maps::octets(*address),
            Self::Link(name) => {
                name.bytes().chain(std::iter::repeat(0)).take(maps::LINK_NAME.1 as usize).collect()
            }
        }
    }
}

/// The comments of the installed rules, by the name of their chain.
type Comments = BTreeMap<String, Vec<String>>;

/// A verdict map and its chains.
pub(super) struct Dispatch {
    family: Family,
    table: &'static str,
    name: &'static str,
    chains: SortedMap<Key, Vec<(String, Expressions)>>,
}

impl Dispatch {
    pub(super) fn new(family: Family, table: &'static str, name: &'static str) -> Self {
        Self { family, table, name, chains: SortedMap::new() }
    }

    pub(super) fn add(&mut self, key: Key, comment: &str, expressions: Expressions) {
        self.chains.entry(key).or_default().push((comment.to_owned(), expressions));
    }

    pub(super) fn key_count(&self) -> usize {
        self.chains.len()
    }

    /// The changes that create the map and its chains in a new table.
    pub(super) fn create(self) -> Vec<Change> {
        let first = self.chains.keys().next();
        let map = first
            .map(|key| maps::add_verdict_map(self.family, self.table, self.name, key.data_type()));
        map.into_iter().chain(self.fill(Comments::new())).collect()
    }

    /// Rewrites the chains that differ, deletes the surplus ones, and fills the empty map.
    fn fill(mut self, mut present: Comments) -> Vec<Change> {
        let (mut changes, mut elements) = (Vec::new(), Vec::new());
        for (key, rules) in std::mem::take(&mut self.chains) {
            let chain = self.chain(self.chain_name(&key));
            let jump = Attributes::default().number(1, JUMP).text(2, &chain.chain);
            elements.push((key.octets(), Attributes::default().nest(2, jump)));
            match present.remove(&chain.chain) {
                Some(found) if found.iter().eq(rules.iter().map(|rule| &rule.0)) => continue,
                Some(_) => changes.push(rule::flush_chain(&chain)),
                None => changes.push(rule::add_called_chain(&chain)),
            }
            changes.extend(rules.into_iter().map(|(comment, expressions)| {
                rule::add_rule(&chain, Place::Tail, &comment, expressions)
            }));
        }
        for chain in present.into_keys().map(|name| self.chain(name)) {
            changes.extend([rule::flush_chain(&chain), rule::delete_chain(&chain)]);
        }
        let id = maps::TO_CHAINS;
        changes.extend(maps::add_elements(self.family, self.table, self.name, id, elements));
        changes
    }

    fn chain_name(&self, key: &Key) -> String {
        match key {
            Key::Port(port) => format!("{}-{port}", self.name),
            Key::Address(address) => format!("{}-{address}", self.name).replace(':', "_"),
            Key::Link(name) => format!("{}-{name}", self.name),
        }
    }

    fn chain(&self, chain: String) -> ChainId {
        ChainId { family: self.family, table: self.table.to_owned(), chain }
    }
}

impl Firewall {
    /// The changes that bring an existing map and its chains up to date. They are empty if nothing
    /// differs.
    pub(super) async fn dispatch_changes(
        &mut self,
        wanted: Dispatch,
    ) -> Result<Vec<Change>, NetlinkError> {
        let (family, table, name) = (wanted.family, wanted.table, wanted.name);
        let (prefix, mut present) = (format!("{name}-"), Comments::new());
        for rule in self.table_rules(family, table).await? {
            if rule.chain.chain.starts_with(&prefix) {
                present.entry(rule.chain.chain).or_default().push(rule.comment.unwrap_or_default());
            }
        }
        let is_current = present.len() == wanted.chains.len()
            && wanted.chains.iter().all(|(key, rules)| {
                let found = present.get(&wanted.chain_name(key));
                found.is_some_and(|found| found.iter().eq(rules.iter().map(|rule| &rule.0)))
            });
        if is_current && self.count_elements(family, table, name).await? == present.len() {
            return Ok(Vec::new());
        }
        Ok([rule::flush_set(family, table, name)].into_iter().chain(wanted.fill(present)).collect())
    }

    /// Counts the elements of a map or set, which need not exist.
    pub(super) async fn count_elements(
        &mut self,
        family: Family,
        table: &str,
        map: &str,
    ) -> Result<usize, NetlinkError> {
        const ELEMENTS: u16 = 3;
        let mut elements = SortedSet::new();
        // While the kernel resizes a map, a listing can repeat or miss elements.
        for _ in 0..LISTINGS_MAX {
            let named = Attributes::default().text(1, table).text(2, map);
            let request = NftMessage::new(Verb::GetElement, family, named);
            let found = match self.0.dump(|| format!("list map `{map}`"), request).await {
                Err(error) if error.is(Errno::ENOENT) => Vec::new(),
                found => found?,
            };
            let before = elements.len();
            let listed = found.iter().filter_map(|one| one.attribute(ELEMENTS)).flat_map(each);
            elements.extend(listed.map(|(_, element)| element.to_vec()));
            if elements.len() == before {
                break;
            }
        }
        Ok(elements.len())
    }
}
