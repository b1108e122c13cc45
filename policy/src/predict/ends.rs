//! Resolves selectors to groups of clients or servers that have the same class and the same paths.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use weft_api::{EndpointId, NodeId};
use weft_collections::{SortedMap, SortedSet};

use crate::compile::{Class, Exceeded, Rules, compile};
use crate::policy_set::PolicySet;
use crate::selector::Selector;
use crate::site::{Site, Via};
use crate::topology::{Match, Member, Party, Topology, Zone};

const OUTSIDE_VARIANTS_MAX: usize = 64;

/// A group, described by its first member.
#[derive(Debug, Clone)]
pub(super) struct End {
    pub(super) names: Vec<String>,
    pub(super) class: Class,
    pub(super) container: Option<(EndpointId, NodeId)>,
    pub(super) address: Option<IpAddr>,
    /// The container's interface that the selector names.
    pub(super) via: Via,
}

impl End {
    pub(super) fn is_container(&self) -> bool {
        self.class.zone == Zone::Container
    }
}

pub(super) struct Ends {
    groups: SortedMap<Selector, Vec<End>>,
    /// One party of each class.
    pub(super) samples: SortedMap<Class, Party>,
    pub(super) members: SortedMap<EndpointId, End>,
    pub(super) hosts: SortedMap<IpAddr, End>,
    /// The class of the routing mesh's clients.
    pub(super) outside: Class,
    /// The outside addresses that rules or routes distinguish, unless there are too many.
    pub(super) outside_variants: Option<Vec<End>>,
    /// The indexes of each container's published ports.
    pub(super) ports: SortedMap<EndpointId, Vec<usize>>,
    /// The host addresses of each published port that differ in their verdicts or paths.
    pub(super) entries: SortedMap<usize, Vec<End>>,
}

/// Returns the running containers that a selector names, each with the named interface.
fn containers(site: &Site, parties: &[Party], selector: &Selector) -> Vec<(EndpointId, Via)> {
    let members = site.topology.members.iter().zip(parties);
    let matching = members.filter(|(_, party)| party.matches(selector) == Match::Yes);
    let mut found: Vec<_> = matching.map(|(it, _)| (it.endpoint, Via::Network)).collect();
    if let Selector::Cidr(range) = selector
        && *range == range.ip().into()
        && found.is_empty()
    {
        let backends = site.virtual_ips.get(&range.ip()).into_iter().flatten();
        found.extend(backends.map(|id| (*id, Via::Network)));
        found.extend(site.interfaces.iter().filter_map(|(id, all)| {
            Some((*id, all.iter().find(|it| it.addresses.contains(&range.ip()))?.via))
        }));
        found.retain(|(id, _)| site.topology.members.iter().any(|it| it.endpoint == *id));
    }
    found
}

/// Returns the outside ranges that policies name. IPv6 is one more, because it has its own routes.
fn outside_variants(policies: &PolicySet<'_>, topology: &Topology) -> Option<Vec<Party>> {
    let has_ipv6 = topology.pools.iter().any(|pool| pool.is_ipv6());
    let ipv6 = has_ipv6.then(|| IpAddr::from(Ipv6Addr::UNSPECIFIED).into());
    let named = policies.all().flat_map(|policy| policy.selectors()).filter_map(|selector| {
        if let Selector::Cidr(range) = selector { Some(*range) } else { None }
    });
    let ranges = named.chain(ipv6).filter(|range| topology.zone_of(*range) == Zone::Outside);
    let ranges = SortedSet::from_iter(ranges);
    (ranges.len() <= OUTSIDE_VARIANTS_MAX)
        .then(|| ranges.into_iter().map(|range| topology.range(range)).collect())
}

impl Ends {
    pub(super) fn compile(
        policies: &PolicySet<'_>,
        site: &Site,
        mut selectors: BTreeSet<&Selector>,
    ) -> Result<(Self, Rules), Exceeded> {
        let Site { topology, perimeter, .. } = site;
        let mut parties: Vec<_> = topology.members.iter().map(Member::party).collect();
        selectors.insert(&Selector::Host);
        let mut resolved = Vec::new();
        for selector in selectors {
            let running = containers(site, &parties, selector);
            let mut others = Vec::new();
            if running.is_empty() || *selector == Selector::All {
                for (name, party) in topology.other_parties(selector) {
                    // No container sees a host's loopback address, so `host` does not include it.
                    let is_loopback = party.ranges.iter().any(|range| range.ip().is_loopback());
                    if !is_loopback || matches!(selector, Selector::Cidr(_)) {
                        others.push((name, parties.len()));
                        parties.push(party);
                    }
                }
            }
            resolved.push((selector, running, others));
        }
        let variants = outside_variants(policies, topology).map(|variants| {
            let first = parties.len();
            parties.extend(variants);
            first..parties.len()
        });
        parties.push(topology.mesh_client());
        let (classes, draft) = compile(policies, perimeter, &parties)?;
        let end = |name: String, index: usize, container| {
            let address = parties[index].ranges.first().map(|range| range.ip());
            End { names: vec![name], class: classes[index], container, address, via: Via::Network }
        };
        let members = topology.members.iter().enumerate().map(|(index, it)| {
            (it.endpoint, end(it.name.clone(), index, Some((it.endpoint, it.node))))
        });
        let mut ends = Self {
            groups: SortedMap::new(),
            samples: classes.iter().copied().zip(parties.iter().cloned()).collect(),
            members: members.collect(),
            hosts: SortedMap::new(),
            outside: classes[parties.len() - 1],
            outside_variants: variants
                .map(|all| all.map(|it| end(String::new(), it, None)).collect()),
            ports: SortedMap::new(),
            entries: SortedMap::new(),
        };
        for (index, port) in perimeter.ports.iter().enumerate() {
            port.backends.iter().for_each(|id| ends.ports.entry(*id).or_default().push(index));
        }
        for (selector, running, others) in resolved {
            let running = running.iter().map(|&(id, via)| End { via, ..ends.members[&id].clone() });
            let others = others.into_iter().map(|(name, index)| end(name, index, None));
            let all: Vec<_> = running.chain(others).collect();
            if *selector == Selector::Host {
                ends.hosts = all.iter().filter_map(|it| Some((it.address?, it.clone()))).collect();
            }
            let grouped = ends.grouped(site, all);
            ends.groups.insert(selector.clone(), grouped);
        }
        for host in &ends.groups[&Selector::Host] {
            for (index, _) in host.address.into_iter().flat_map(|ip| perimeter.ports_at(ip)) {
                ends.entries.entry(index).or_default().push(host.clone());
            }
        }
        Ok((ends, draft.rules()?))
    }

    fn grouped(&self, site: &Site, all: Vec<End>) -> Vec<End> {
        let mut groups = SortedMap::<_, End>::new();
        for end in all {
            let paths = end.container.map(|(id, node)| {
                let interfaces = site.interfaces_of(id).iter().map(|it| (it.via, &it.routes));
                let interfaces: Vec<_> = interfaces.collect();
                let has_node = !site.perimeter.ports.is_empty()
                    || site.doubts.contains_key(&node)
                    || interfaces.iter().any(|(via, _)| *via == Via::Unfiltered);
                (interfaces, self.ports.get(&id), has_node.then_some(node))
            });
            let kind = end.address.filter(|_| !end.is_container()).map(|ip| {
                let is_gateway = site.topology.pools.iter().any(|pool| pool.contains(ip));
                let local = site.host_local.contains(&ip).then_some(ip);
                (ip.is_ipv4(), is_gateway, local, site.exposed.contains(&ip))
            });
            let group = groups.entry((end.class, end.via, paths, kind));
            group.and_modify(|group| group.names.extend(end.names.clone())).or_insert(end);
        }
        groups.into_values().collect()
    }

    pub(super) fn of(&self, selector: &Selector) -> &[End] {
        self.groups.get(selector).map_or(&[], Vec::as_slice)
    }
}
