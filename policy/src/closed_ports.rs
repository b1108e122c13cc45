//! Finds the published ports that no client can use, because their backends are isolated.

use weft_collections::{SortedMap, SortedSet};

use crate::compile::boundaries;
use crate::decide::{Verdict, decide};
use crate::perimeter::Publisher;
use crate::policy_set::{PolicySet, Scope};
use crate::ports::{Port, Ports};
use crate::reason::Cause;
use crate::selector::Selector;
use crate::site::Site;
use crate::topology::{Match, Member, Party, Topology, Zone};

const COMPOSE_PROJECT: &str = "com.docker.compose.project";

/// Published ports at which an enforced policy denies all clients.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClosedPort {
    /// The host's ports.
    pub ports: Ports,
    /// The first of the backends' ports, which is the one that rules name.
    pub target: Port,
    /// Selects the ports' usual clients.
    pub clients: Selector,
    /// Selects the backends. `None` if they can belong to several services or projects.
    pub backends: Option<Selector>,
}

/// Lists Weft's published ports that lack an allow rule for any host or outside address. A deny
/// rule closes a port on purpose. So does the isolation of a port that Docker publishes, which
/// often comes from a third party's Compose file.
pub fn closed_ports(policies: &PolicySet<'_>, site: &Site) -> Vec<ClosedPort> {
    let (policies, topology) = (policies.enforced(), &site.topology);
    let boundaries = boundaries(&policies);
    let members: SortedMap<_, _> = topology.members.iter().map(|it| (it.endpoint, it)).collect();
    let mut closed = SortedSet::new();
    for port in site.perimeter.ports.iter().filter(|it| it.binding.publisher == Publisher::Weft) {
        let is_local = port.binding.address.is_some_and(|address| address.is_loopback());
        let clients = if is_local { Selector::Host } else { Selector::Outside };
        let backends = Vec::from_iter(port.backends.iter().filter_map(|id| members.get(id)));
        for (ports, target) in port.binding.split(&boundaries) {
            let is_closed =
                |it: &Member| denies_all(&policies, site, &clients, &it.party(), target);
            if !backends.is_empty() && backends.iter().all(|member| is_closed(member)) {
                let all: SortedSet<_> = backends.iter().map(|it| selector(topology, it)).collect();
                let backends = all.first().filter(|_| all.len() == 1).cloned().flatten();
                closed.insert(ClosedPort { ports, target, clients: clients.clone(), backends });
            }
        }
    }
    closed.into_iter().collect()
}

/// Returns whether isolation denies the `usual` clients, and no rule admits another one.
fn denies_all(
    policies: &PolicySet<'_>,
    site: &Site,
    usual: &Selector,
    server: &Party,
    port: Port,
) -> bool {
    let judgements = |selector: &Selector| {
        let parties = site.topology.other_parties(selector).into_iter();
        parties.filter(|(_, client)| client.zone != Zone::Container).map(|(_, client)| {
            decide((policies, Scope::Network), &site.perimeter, (&client, server), port)
        })
    };
    let rules = policies.all().flat_map(|policy| &policy.allow);
    let rules = rules
        .filter(|it| it.has_port(port) && server.matches_end(&it.to, &it.except_to) == Match::Yes);
    let ranges = rules.flat_map(|rule| &rule.from).filter(|it| matches!(it, Selector::Cidr(_)));
    let others = ranges.filter(|_| *usual == Selector::Outside).chain([&Selector::Host]);
    !server.is_unidentified()
        && judgements(usual).any(|it| matches!(it.reason.cause, Cause::Isolated { .. }))
        && others.flat_map(judgements).all(|it| it.verdict == Verdict::Denied)
}

/// Prefers a Compose service's unique name, because other projects can have its short name.
fn selector(topology: &Topology, member: &Member) -> Option<Selector> {
    let (selector, identity) = (topology.selector_of(member)?, member.identity.as_ref()?);
    let Selector::Service(short) = &selector else { return Some(selector) };
    let unique = identity.names.iter().find(|name| {
        let project = name.strip_suffix(short.as_str()).and_then(|it| it.strip_suffix('_'));
        project.is_some_and(|it| identity.labels.has_trusted(COMPOSE_PROJECT, it))
    });
    Some(unique.cloned().map_or(selector, Selector::Service))
}
