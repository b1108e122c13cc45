//! The lookup tables of one network, as the data path stores them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use weft_api::Mac;
use weft_collections::{SortedMap, SortedSet};
use xxhash_rust::xxh3::Xxh3;

use crate::compile::{
    Class, Derivation, ENTRIES_MAX, Exceeded, Flags, Pair, PortPrefix, Rules, TooLarge, compile,
};
use crate::decide::Verdict;
use crate::perimeter::Perimeter;
use crate::policy::{Isolation, Mode, Policy};
use crate::ports::Port;
use crate::scoped::{Interfaces, PolicySet, Scope};
use crate::selector::Selector;
use crate::topology::{Member, Topology};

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
    preferred: Option<PreferredTable>,
}

/// A table from an earlier agent that the data path keeps if it still has it.
#[doc(hidden)]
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
    /// The tables would be too large.
    pub fn compile(policies: &[&Policy], topology: &Topology) -> Result<Self, TooLarge> {
        Self::build(&PolicySet::unscoped(policies), topology, &Perimeter::default())
            .map_err(|_| TooLarge)
    }

    /// Like [`Self::compile`].
    ///
    /// # Errors
    /// The limit that the tables would exceed.
    #[doc(hidden)]
    pub fn build(
        policies: &PolicySet<'_>,
        topology: &Topology,
        perimeter: &Perimeter,
    ) -> Result<Self, Exceeded> {
        let mut ranges = ranges(policies, topology);
        ranges.extend(&perimeter.bridge_subnets);
        if ranges.len() > ENTRIES_MAX {
            return Err(Exceeded::Entries("address ranges"));
        }
        let mut parties = vec![topology.any_container(), topology.mesh_client()];
        parties.extend(ranges.iter().map(|range| topology.range(*range)));
        parties.extend(topology.members.iter().map(Member::party));
        let (classes, mut draft) = compile(policies, perimeter, &parties)?;
        let (unknown, (of_ranges, of_members)) = (classes[0], classes[2..].split_at(ranges.len()));
        let mut rules = draft.rules()?;
        let members = topology.members.iter().map(|member| member.endpoint);
        let members = members.zip(of_members.iter().copied()).collect();
        let (samples, outside) = (classes.iter().copied().zip(&parties).collect(), classes[1]);
        Derivation { policies, perimeter, rules: &rules, samples, members, outside }
            .add_to(&mut draft)?;
        if draft.has_derived_rules() {
            rules = draft.rules()?;
        }
        let ends = of_ranges.iter().map(|class| End { class: *class, owner: None });
        let mut addresses: BTreeMap<_, _> = ranges.into_iter().zip(ends).collect();
        let (mut macs, mut allocated) = (BTreeMap::new(), SortedMap::new());
        let merge =
            |known: &mut Class, class| *known = if *known == class { class } else { unknown };
        for (member, &class) in topology.members.iter().zip(of_members) {
            merge(macs.entry(member.mac).or_insert(class), class);
            for address in &member.addresses {
                let end = End { class, owner: Some(member.mac) };
                merge(&mut allocated.entry((*address).into()).or_insert(end).class, class);
            }
        }
        addresses.extend(allocated);
        let is_enforcing = policies.all().any(|policy| policy.mode == Mode::Enforce);
        let (version, covers_all) = (version(policies), policies.engine_mode().is_some());
        let preferred = None;
        Ok(Self { version, is_enforcing, unknown, macs, addresses, rules, covers_all, preferred })
    }

    /// Returns a table that denies every connection, or in audit mode would deny it.
    pub fn closed(topology: &Topology, mode: Mode) -> Self {
        Self::closed_on(topology, mode, None)
    }

    /// Like [`Self::closed`], and also for Docker's interfaces if they have a mode.
    #[doc(hidden)]
    pub fn closed_on(topology: &Topology, mode: Mode, engine_mode: Option<Mode>) -> Self {
        let isolate = Isolation { ingress: vec![Selector::All], egress: vec![Selector::All] };
        let hosts = BTreeSet::new();
        let bare = Topology { pools: topology.pools.clone(), hosts, ..Topology::default() };
        let policy = |mode| Policy { mode, isolate: isolate.clone(), ..Policy::default() };
        let (network, engine) = (policy(mode), engine_mode.map(policy));
        let mut policies = PolicySet::unscoped(&[&network]);
        policies.0.extend(engine.iter().map(|policy| (policy, Interfaces::All)));
        Self::build(&policies, &bare, &Perimeter::default()).expect("it has no rules")
    }

    /// Whether Docker's interfaces need the filter too.
    #[doc(hidden)]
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

    /// Makes this table a fallback for a data path that has no table of `policies`, unless it was
    /// itself compiled from them.
    #[doc(hidden)]
    pub fn prefer_installed(&mut self, policies: &PolicySet<'_>, members: SortedSet<Mac>) {
        let version = version(policies);
        self.preferred = (version != self.version).then_some(PreferredTable { version, members });
    }

    /// Returns the table for which this one is a fallback.
    #[doc(hidden)]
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

    /// Lists the verdicts for a container's connections to each range that is no known container.
    #[doc(hidden)]
    pub fn verdicts_from(
        &self,
        from: Class,
        port: Port,
        on_engine_interface: bool,
    ) -> Vec<(IpNetwork, Verdict)> {
        let scope = if on_engine_interface { Scope::Engine } else { Scope::Network };
        let ranges = self.addresses.iter().filter(|(_, end)| end.owner.is_none());
        ranges
            .map(|(range, end)| (*range, self.rules.verdict(from, end.class, port, scope)))
            .collect()
    }

    fn class_at(&self, address: IpAddr) -> Class {
        let found = (0..=128).rev().find_map(|length| {
            let first = IpNetwork::new(address, length).ok()?.network();
            self.addresses.get(&IpNetwork::new(first, length).ok()?)
        });
        found.expect("the table covers both address families").class
    }
}

/// Returns the ranges at whose boundaries an address's class can change.
fn ranges(policies: &PolicySet<'_>, topology: &Topology) -> BTreeSet<IpNetwork> {
    let families = [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()];
    let families = families.into_iter().filter_map(|ip| IpNetwork::new(ip, 0).ok());
    let selectors = policies.all().flat_map(|policy| policy.selectors());
    let selected = selectors.filter_map(|selector| {
        let Selector::Cidr(range) = selector else { return None };
        Some(*range)
    });
    let hosts = topology.hosts.iter().copied().map(IpNetwork::from);
    families.chain(topology.pools.iter().copied()).chain(hosts).chain(selected).collect()
}

fn version(policies: &PolicySet<'_>) -> u32 {
    let mut hash = Xxh3::new();
    for (policy, interfaces) in &policies.0 {
        hash.update(&policy.to_json());
        if *interfaces == Interfaces::All {
            hash.update(b"all");
        }
    }
    (hash.digest() >> 32) as u32
}
