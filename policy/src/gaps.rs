//! Finds the services and ports that a network's policies leave open.

use std::borrow::Cow;
use std::collections::BTreeSet;

use weft_collections::SortedSet;

use crate::compile::{TooLarge, boundaries};
use crate::perimeter::Publisher;
use crate::policy::Policy;
use crate::policy_set::PolicySet;
use crate::predict::Predictor;
use crate::selector::Selector;
use crate::site::{Site, Via};
use crate::topology::Member;

/// The number of denied sources that are tried against each published port.
const SOURCES_MAX: usize = 8;

/// Traffic that evades a policy. Each item names a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Gaps {
    /// The policies that isolate or deny, and lack `interfaces: all`.
    pub partial_policies: Vec<String>,
    /// The ports and the egress that these policies do not filter.
    pub uncovered: BTreeSet<String>,
    /// The ports and the egress in networks without a policy.
    pub foreign: BTreeSet<String>,
    /// The ports that admit denied clients, because Docker hides their addresses.
    pub masqueraded: BTreeSet<String>,
    /// The services whose ports in the routing mesh are unknown.
    pub unreported: BTreeSet<String>,
}

impl Gaps {
    /// Examines the containers whose interfaces the site lists.
    ///
    /// # Errors
    /// The tables would be too large.
    pub fn find(policies: &PolicySet<'_>, site: &Site) -> Result<Self, TooLarge> {
        let partial = policies
            .all()
            .filter(|it| !it.covers_all() && it.name != Policy::ICC && it.restricts());
        let partial_policies = partial.map(|policy| policy.name.clone()).collect();
        let mut gaps = Self { partial_policies, ..Self::default() };
        site.topology.members.iter().for_each(|member| gaps.add_interfaces(site, member));
        if gaps.partial_policies.is_empty() {
            gaps.uncovered.clear();
            gaps.add_masqueraded(policies, site)?;
        }
        Ok(gaps)
    }

    fn add_interfaces(&mut self, site: &Site, member: &Member) {
        let service = service_of(site, member);
        if member.identity.is_some() && site.lacks_mesh_ports(member.endpoint) {
            self.unreported.insert(service.clone());
        }
        for interface in site.interfaces_of(member.endpoint) {
            let list = match interface.via {
                Via::Bridge | Via::Mesh => &mut self.uncovered,
                Via::Unfiltered => &mut self.foreign,
                Via::Network | Via::OtherPolicy => continue,
            };
            let ports = site.perimeter.ports.iter().filter(|port| match port.binding.publisher {
                Publisher::Weft => false,
                Publisher::Engine => interface.is_default(),
                Publisher::Mesh => interface.via == Via::Mesh,
            });
            for port in ports.filter(|port| port.backends.contains(&member.endpoint)) {
                list.insert(format!("published port {} of `{service}`", port.binding.ports()));
            }
            list.extend(interface.is_default().then(|| format!("the egress of `{service}`")));
            if interface.via == Via::Unfiltered {
                let subnet = interface.routes.iter().find(|route| route.prefix() > 0);
                let place = subnet.map_or_else(|| "another network".into(), ToString::to_string);
                list.insert(format!("the ports of `{service}` in {place}"));
            }
        }
    }

    fn add_masqueraded(&mut self, policies: &PolicySet<'_>, site: &Site) -> Result<(), TooLarge> {
        let denied = policies.all().flat_map(|policy| {
            let excepted = policy.allow.iter().flat_map(|rule| &rule.except_from);
            policy.deny.iter().flat_map(|rule| &rule.from).chain(excepted)
        });
        let denied = denied.filter(|it| matches!(it, Selector::Host | Selector::Cidr(_)));
        let sources: SortedSet<_> = denied.take(SOURCES_MAX).chain([&Selector::Outside]).collect();
        let (boundaries, mut servers) = (boundaries(policies), Vec::new());
        for member in &site.topology.members {
            let interfaces = site.interfaces_of(member.endpoint);
            let is_covered = interfaces.iter().any(|it| it.via == Via::Bridge);
            let Some(address) = member.addresses.first().filter(|_| is_covered) else { continue };
            let own =
                site.perimeter.ports.iter().filter(|it| it.backends.contains(&member.endpoint));
            let targets = own.flat_map(|port| port.binding.split(&boundaries));
            servers.extend(targets.map(|(_, it)| (member, Selector::Cidr((*address).into()), it)));
        }
        if servers.is_empty() {
            return Ok(());
        }
        let selectors = servers.iter().map(|(_, it, _)| it).chain(sources.clone()).collect();
        let predictor = Predictor::new(policies.clone(), Cow::Borrowed(site), selectors)?;
        for (member, server, port) in &servers {
            for source in &sources {
                let mut open = predictor.select((source, server), *port, |it| {
                    it.bypass.is_some() && it.doubt.is_none()
                });
                self.masqueraded.extend(open.next().and_then(|it| it.bypass).map(|path| {
                    let service = service_of(site, member);
                    format!("`{source}` may not reach {port} of `{service}`, but {path}")
                }));
            }
        }
        Ok(())
    }
}

fn service_of(site: &Site, member: &Member) -> String {
    match site.topology.selector_of(member) {
        Some(Selector::Service(name)) => name,
        _ => member.name.clone(),
    }
}
