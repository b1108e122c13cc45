//! Writes a policy that allows exactly the observed flows.

use weft_collections::{SortedMap, SortedSet};

use crate::decide::matches;
use crate::policy::{Isolation, Policy, Rule};
use crate::ports::{Port, Ports};
use crate::selector::Selector;
use crate::topology::{Match, Member, Topology, Zone};

/// Returns a policy, without its name and network, that isolates as given and allows the `flows`
/// that this isolation would deny. Each flow is a client, a server and a port.
///
/// Outside clients become `outside`, because their addresses vary. Outside servers keep their
/// addresses.
pub fn learn(
    isolate: Isolation,
    topology: &Topology,
    flows: impl IntoIterator<Item = (Selector, Selector, Port)>,
) -> Policy {
    let is_external = |selector: &Selector| {
        let Selector::Cidr(range) = selector else {
            return matches!(selector, Selector::Host | Selector::Outside);
        };
        topology.zone_of(*range) != Zone::Container
    };
    let mut ports: SortedMap<(Selector, Selector), SortedSet<Ports>> = SortedMap::new();
    for (from, to, port) in flows {
        if !is_external(&to) || !isolate.egress.is_empty() {
            let is_outside = from != Selector::Host && is_external(&from);
            let from = if is_outside { Selector::Outside } else { from };
            ports.entry((from, to)).or_default().insert(port.into());
        }
    }
    let rule = |((from, to), ports): (_, SortedSet<_>)| Rule {
        from: vec![from],
        to: vec![to],
        ports: ports.into_iter().collect(),
        ..Rule::default()
    };
    Policy { isolate, allow: ports.into_iter().map(rule).collect(), ..Policy::default() }
}

/// Copies the allow rules with `same` or a name prefix from the policy that a learned one replaces,
/// and removes the learned rules that they cover. The deny rules are copied too, because they may
/// narrow those allow rules. Returns whether there was such a rule.
#[doc(hidden)]
pub fn keep_general_rules(old: &Policy, learned: &mut Policy, topology: &Topology) -> bool {
    let kept = Vec::from_iter(old.allow.iter().filter(|rule| rule.is_general()).cloned());
    if kept.is_empty() {
        return false;
    }
    let running = Vec::from_iter(topology.members.iter().map(Member::party));
    let parties = |selectors: &[Selector]| {
        let matching = running.iter().filter(|party| party.matches_any(selectors) == Match::Yes);
        let mut all = Vec::from_iter(matching.cloned());
        if all.is_empty() {
            all.extend(selectors.iter().flat_map(|it| topology.other_parties(it)).map(|it| it.1));
        }
        all
    };
    learned.allow.retain_mut(|rule| {
        let (clients, servers) = (parties(&rule.from), parties(&rule.to));
        let pairs = || clients.iter().flat_map(|from| servers.iter().map(move |to| (from, to)));
        // Flows name Compose services without their projects. One pair suffices for `same`, because
        // a rule from `service:web` to `service:db` would connect all projects.
        let covers = |general: &Rule, port| {
            let passes = |ends| matches(general, ends, port) == Match::Yes;
            pairs().any(passes) && (general.same().is_some() || pairs().all(passes))
        };
        rule.ports.retain(|&Ports { protocol, first: number, .. }| {
            !kept.iter().any(|general| covers(general, Port { protocol, number }))
        });
        !rule.ports.is_empty()
    });
    learned.allow.splice(..0, kept);
    learned.deny.clone_from(&old.deny);
    true
}
