//! The lookup tables of one network, as the data path stores them.

mod compiler;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnetwork::IpNetwork;
use weft_api::Mac;
use weft_collections::SortedSet;
use xxhash_rust::xxh3::Xxh3;

pub use self::compiler::Compiler;
use crate::compile::{Class, Exceeded, Flags, Pair, PortPrefix, Rules};
use crate::decide::Verdict;
use crate::perimeter::Perimeter;
use crate::policy::{Interfaces, Isolation, Mode, Policy};
use crate::policy_set::{PolicySet, Scope};
use crate::ports::{Port, Protocol};
use crate::selector::Selector;
use crate::topology::{Member, Topology, Zone};

/// What an address stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct End {
    /// The class.
    pub class: Class,
    /// The container that has the address. A flow belongs to the containers that opened it.
    pub owner: Option<Mac>,
}

/// The compiled policies of a network. Equal inputs give equal tables on every node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    /// A hash of the policies. The ids of classes are valid only within one version.
    pub version: u32,
    /// Whether any policy drops packets.
    pub is_enforcing: bool,
    /// The class of a MAC address that is not in `macs`, and of broadcasts.
    pub unknown: Class,
    /// The containers. Frames from or to a container are judged by its MAC address, so an address
    /// that it adds or forwards for gains it nothing.
    pub macs: BTreeMap<Mac, Class>,
    /// The ends of routed packets, by longest prefix.
    pub addresses: BTreeMap<IpNetwork, End>,
    rules: Rules,
    covers_all: bool,
    detour_scope: Scope,
    preferred: Option<PreferredTable>,
}

/// A table from an earlier agent that the data path keeps if it still has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreferredTable {
    /// Its [`Table::version`].
    pub version: u32,
    /// The containers that keep their class. All others become unidentified.
    pub members: SortedSet<Mac>,
}

impl Table {
    /// Compiles the policies of a network. Containers that share an address count as unidentified.
    ///
    /// # Errors
    /// The limit that the tables would exceed.
    pub fn build(
        policies: &PolicySet<'_>,
        topology: &Topology,
        perimeter: &Perimeter,
    ) -> Result<Self, Exceeded> {
        Compiler::new(policies, topology, perimeter).map(|(_, table)| table)
    }

    /// Returns a table that denies every connection, or in audit mode would deny it. The table also
    /// covers Docker's interfaces if they have a mode.
    pub fn closed(topology: &Topology, mode: Mode, engine_mode: Option<Mode>) -> Self {
        let isolate = Isolation { ingress: vec![Selector::All], egress: vec![Selector::All] };
        let hosts = BTreeSet::new();
        let bare = Topology { pools: topology.pools.clone(), hosts, ..Topology::default() };
        let policy = |mode, interfaces| Policy {
            mode,
            isolate: isolate.clone(),
            interfaces,
            ..Policy::default()
        };
        let network = policy(mode, Interfaces::Network);
        let engine = engine_mode.map(|mode| policy(mode, Interfaces::All));
        let policies = [&network].into_iter().chain(&engine).collect();
        Self::build(&policies, &bare, &Perimeter::default()).expect("it has no rules")
    }

    /// Whether Docker's interfaces need the filter too.
    pub const fn covers_all(&self) -> bool {
        self.covers_all
    }

    /// Returns this table with some containers made unidentified, so that a container that reuses
    /// one of their addresses inherits nothing.
    #[must_use]
    pub fn without<'a>(&self, members: impl IntoIterator<Item = &'a Member>) -> Self {
        let mut table = self.clone();
        for member in members {
            table.macs.remove(&member.mac);
            let end = End { class: self.unknown, owner: Some(member.mac) };
            table.addresses.extend(member.addresses.iter().map(|ip| ((*ip).into(), end)));
        }
        table
    }

    /// Returns this table without the entries that another table of the same version has too.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        let pairs = difference(&self.rules.pairs, &other.rules.pairs);
        Self {
            macs: difference(&self.macs, &other.macs),
            addresses: difference(&self.addresses, &other.addresses),
            rules: Rules { pairs, ports: difference(&self.rules.ports, &other.rules.ports) },
            preferred: None,
            ..*self
        }
    }

    /// Makes this table a fallback for a data path that has no table of `policies`, unless it was
    /// itself compiled from them.
    pub fn prefer_installed(&mut self, policies: &PolicySet<'_>, members: SortedSet<Mac>) {
        let version = version(policies);
        self.preferred = (version != self.version).then_some(PreferredTable { version, members });
    }

    /// Returns the table for which this one is a fallback.
    pub const fn preferred(&self) -> Option<&PreferredTable> {
        self.preferred.as_ref()
    }

    /// The rules from one class or zone to another.
    pub const fn pairs(&self) -> &BTreeMap<(u64, u64), Pair> {
        &self.rules.pairs
    }

    /// The port sets that the pairs refer to.
    pub const fn ports(&self) -> &BTreeMap<PortPrefix, Flags> {
        &self.rules.ports
    }

    /// Looks up the verdict for a routed packet that opens a connection.
    pub fn verdict(&self, from: IpAddr, to: IpAddr, port: Port) -> Verdict {
        self.rules.verdict(self.class_at(from), self.class_at(to), port, Scope::Network)
    }

    /// Looks up the verdict for a container's connections to a class.
    pub fn verdict_between(
        &self,
        (from, to): (Class, Class),
        port: Port,
        on_engine_interface: bool,
    ) -> Verdict {
        let scope = if on_engine_interface { Scope::Engine } else { Scope::Network };
        self.rules.verdict(from, to, port, scope)
    }

    /// Whether some container may not reach this TCP server through a published port.
    pub fn denies_a_container(&self, server: SocketAddr) -> bool {
        let port = Port { protocol: Protocol::TCP, number: server.port() };
        let Some(to) = self.addresses.get(&server.ip().into()).filter(|it| it.owner.is_some())
        else {
            return false;
        };
        let verdict = |from: &Class| self.rules.verdict(*from, to.class, port, self.detour_scope);
        self.macs.values().any(|from| verdict(from) == Verdict::Denied)
    }

    /// Whether an address matches the selector `host`.
    pub fn is_host(&self, address: IpAddr) -> bool {
        self.class_at(address).zone == Zone::Host
    }

    fn class_at(&self, address: IpAddr) -> Class {
        let found = (0..=128).rev().find_map(|length| {
            let first = IpNetwork::new(address, length).ok()?.network();
            self.addresses.get(&IpNetwork::new(first, length).ok()?)
        });
        found.expect("the table covers both address families").class
    }
}

/// Returns the entries that `other` lacks, or has with another value.
fn difference<K: Ord + Copy, V: PartialEq + Copy>(
    entries: &BTreeMap<K, V>,
    other: &BTreeMap<K, V>,
) -> BTreeMap<K, V> {
    let mut other = other.iter().peekable();
    let differing = entries.iter().filter(|entry| {
        while other.next_if(|(key, _)| *key < entry.0).is_some() {}
        other.peek() != Some(entry)
    });
    differing.map(|(key, value)| (*key, *value)).collect()
}

fn version(policies: &PolicySet<'_>) -> u32 {
    let mut hash = Xxh3::new();
    for policy in policies.all() {
        hash.update(&policy.version_input());
    }
    (hash.digest() >> 32) as u32
}
