//! Compiles a network's table, and updates it when containers come and go (ADR 84).
//!
//! The rules between two classes depend on those two classes alone. So a new class needs only the
//! rules that name it, and a removed class only loses its pairs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use weft_api::{EndpointId, Mac};
use weft_collections::{SortedMap, SortedSet};

use super::{End, Table, version};
use crate::compile::{
    Class, Classes, Derivation, Draft, ENTRIES_MAX, Exceeded, MATCHES_MAX, Rules, match_rules,
};
use crate::perimeter::Perimeter;
use crate::policy::Mode;
use crate::policy_set::PolicySet;
use crate::selector::Selector;
use crate::topology::{Member, Party, Topology};

/// The state from which a [`Table`] can be updated.
#[derive(Debug)]
pub struct Compiler {
    classes: Classes,
    /// The parties other than members: any container, the mesh's clients, and the address ranges.
    fixed: Vec<(Class, Party)>,
    members: SortedMap<EndpointId, (Class, Mac)>,
    /// What the classes of `fixed` and the rules for host ports were compiled from.
    surroundings: Surroundings,
    /// At least the number of combinations that a full compilation would count.
    matches: usize,
    /// Some entry stands for two parties, so removing one of them would need the other.
    has_shared_entries: bool,
}

/// A topology without members, a perimeter without backends, and the backends' classes.
type Surroundings = (Topology, Perimeter, Vec<SortedSet<Class>>);

impl Compiler {
    /// Compiles a whole table. Containers that share an address count as unidentified.
    ///
    /// # Errors
    /// The limit that the table would exceed.
    pub fn new(
        policies: &PolicySet<'_>,
        topology: &Topology,
        perimeter: &Perimeter,
    ) -> Result<(Self, Table), Exceeded> {
        let mut ranges = ranges(policies, topology);
        ranges.extend(&perimeter.bridge_subnets);
        if ranges.len() > ENTRIES_MAX {
            return Err(Exceeded::Entries("address ranges"));
        }
        let mut parties = vec![topology.any_container(), topology.mesh_client()];
        parties.extend(ranges.iter().map(|range| topology.range(*range)));
        parties.extend(topology.members.iter().map(Member::party));
        let mut classes = Classes::new(policies);
        let (all, _) = classes.add_all(policies, perimeter, &parties);
        let (unknown, (of_ranges, of_members)) = (all[0], all[2..].split_at(ranges.len()));
        let new = Vec::from_iter(of_members.iter().copied().zip(parties.drain(ranges.len() + 2..)));
        let members = topology.members.iter().zip(of_members);
        let mut compiler = Self {
            classes,
            fixed: all.iter().copied().zip(parties).collect(),
            members: members.clone().map(|(it, class)| (it.endpoint, (*class, it.mac))).collect(),
            surroundings: Surroundings::default(),
            matches: 0,
            has_shared_entries: false,
        };
        compiler.surroundings = compiler.surroundings(policies, topology, perimeter);
        let mut draft = match_rules(policies, &compiler.classes, &|_| true)?;
        let rules = draft.rules()?;
        let rules =
            compiler.derive((policies, perimeter), &rules, &new, &mut draft)?.unwrap_or(rules);
        let ends = of_ranges.iter().map(|class| End { class: *class, owner: None });
        let mut addresses: BTreeMap<_, _> = ranges.into_iter().zip(ends).collect();
        let (mut macs, mut allocated, mut entries) = (BTreeMap::new(), SortedMap::new(), 0);
        let merge =
            |known: &mut Class, class| *known = if *known == class { class } else { unknown };
        for (member, &class) in members {
            merge(macs.entry(member.mac).or_insert(class), class);
            for address in &member.addresses {
                let end = End { class, owner: Some(member.mac) };
                merge(&mut allocated.entry((*address).into()).or_insert(end).class, class);
            }
            entries += 1 + member.addresses.len();
        }
        addresses.extend(allocated);
        compiler.has_shared_entries = macs.len() + addresses.len() != entries + of_ranges.len();
        let table = Table {
            version: version(policies),
            is_enforcing: policies.all().any(|policy| policy.mode == Mode::Enforce),
            covers_all: policies.engine_mode().is_some(),
            detour_scope: policies.detour_scope(),
            preferred: None,
            unknown,
            macs,
            addresses,
            rules,
        };
        Ok((compiler, table))
    }

    /// Whether no two parties share an entry of the table, so that updates are possible.
    pub const fn can_update(&self) -> bool {
        !self.has_shared_entries
    }

    /// Applies changes of members to this compiler's last table, and returns the table that
    /// [`Self::new`] would. `policies` must be unchanged, and the members of `topology` are not
    /// read. Returns `None` if a full compilation is needed.
    pub fn update(
        mut self,
        table: &Table,
        changes: &[(EndpointId, Option<Member>)],
        (policies, topology, perimeter): (&PolicySet<'_>, &Topology, &Perimeter),
    ) -> Option<(Self, Table)> {
        let mut table = table.clone();
        let removed = changes.iter().filter_map(|(id, _)| self.members.remove(id));
        let (mut unused, macs): (SortedSet<_>, SortedSet<_>) =
            removed.map(|(class, mac)| (class.id, mac)).unzip();
        table.macs.retain(|mac, _| !macs.contains(mac));
        table.addresses.retain(|_, end| end.owner.is_none_or(|mac| !macs.contains(&mac)));
        let added = Vec::from_iter(changes.iter().filter_map(|(_, member)| member.as_ref()));
        let parties = Vec::from_iter(added.iter().map(|member| member.party()));
        let (classes, ids) = self.classes.add_all(policies, perimeter, &parties);
        for (member, &class) in added.iter().zip(&classes) {
            self.members.insert(member.endpoint, (class, member.mac));
            self.has_shared_entries |= table.macs.insert(member.mac, class).is_some();
            for address in &member.addresses {
                let end = End { class, owner: Some(member.mac) };
                self.has_shared_entries |= table.addresses.insert((*address).into(), end).is_some();
            }
        }
        if self.has_shared_entries
            || self.surroundings != self.surroundings(policies, topology, perimeter)
        {
            return None;
        }
        for class in self.members.values().map(|it| it.0).chain(self.fixed.iter().map(|it| it.0)) {
            unused.remove(&class.id);
        }
        unused.iter().for_each(|id| self.classes.remove(*id));
        if !ids.is_empty() {
            let selects = self.classes.rules_naming(&ids);
            let mut draft = match_rules(policies, &self.classes, &selects).ok()?;
            table.rules.take_pairs(draft.rules().ok()?, &ids);
            let new = Vec::from_iter(classes.into_iter().zip(parties));
            let derived =
                self.derive((policies, perimeter), &table.rules, &new, &mut draft).ok()?;
            table.rules.take_pairs(derived.unwrap_or_default(), &ids);
        }
        table.rules.remove_pairs(&unused);
        // Near a limit, the full compilation decides, so that all nodes get the same result.
        let entries = table.rules.pairs.len().max(table.rules.ports.len());
        (self.matches <= MATCHES_MAX && entries <= ENTRIES_MAX / 2).then_some((self, table))
    }

    /// Adds the rules for host ports that concern the `new` parties to the draft of `rules`.
    /// Returns the draft's rules if that has changed them.
    fn derive(
        &mut self,
        (policies, perimeter): (&PolicySet<'_>, &Perimeter),
        rules: &Rules,
        new: &[(Class, Party)],
        draft: &mut Draft<'_>,
    ) -> Result<Option<Rules>, Exceeded> {
        let samples = self.fixed.iter().chain(new).map(|(class, party)| (*class, party)).collect();
        let (members, outside) = (&self.members, self.fixed[1].0);
        Derivation { policies, perimeter, rules, samples, members, outside }.add_to(draft)?;
        self.matches += draft.matches;
        draft.has_derived_rules().then(|| draft.rules()).transpose()
    }

    fn surroundings(
        &self,
        policies: &PolicySet<'_>,
        Topology { pools, hosts, .. }: &Topology,
        perimeter: &Perimeter,
    ) -> Surroundings {
        let mut perimeter = perimeter.clone();
        let backends = perimeter.ports.iter_mut().map(|port| std::mem::take(&mut port.backends));
        let classes = backends.filter(|_| policies.restricts_host_ports()).map(|backends| {
            backends.iter().filter_map(|id| Some(self.members.get(id)?.0)).collect()
        });
        let classes = classes.collect();
        let topology =
            Topology { pools: pools.clone(), hosts: hosts.clone(), ..Topology::default() };
        (topology, perimeter, classes)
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
