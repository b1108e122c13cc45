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

/// Copies the allow rules with `same` or a name prefix from the policy that a learned one replaces.
/// The deny rules are copied too, because they may narrow those allow rules. Returns whether there
/// was such a rule.
pub fn keep_general_rules(old: &Policy, learned: &mut Policy) -> bool {
    let kept = Vec::from_iter(old.allow.iter().filter(|rule| rule.is_general()).cloned());
    if kept.is_empty() {
        return false;
    }
    learned.allow.splice(..0, kept);
    learned.deny.clone_from(&old.deny);
    true
}

/// Removes the learned rules for flows within a project that `same` or a name prefix defines. Flows
/// name Compose services without their projects, so such a rule would connect all projects.
///
/// Returns the rules that were removed because the project of a stopped service is unknown.
pub fn omit_project_flows(all: &[&Policy], learned: &mut Policy, topology: &Topology) -> Vec<Rule> {
    let general = all.iter().flat_map(|policy| &policy.allow).filter(|rule| rule.is_general());
    let (general, mut unknown) = (Vec::from_iter(general), Vec::new());
    if general.is_empty() {
        return unknown;
    }
    let running = Vec::from_iter(topology.members.iter().map(Member::party));
    learned.allow.retain_mut(|rule| {
        let mut is_unknown = false;
        let [clients, servers] = [&rule.from, &rule.to].map(|selectors| {
            let matching = running.iter().filter(|it| it.matches_any(selectors) == Match::Yes);
            let mut all = Vec::from_iter(matching.cloned());
            if all.is_empty() {
                let is_shared =
                    |it: &_| matches!(it, Selector::Service(_) | Selector::Label { .. });
                is_unknown |= selectors.iter().any(is_shared);
                let others = selectors.iter().flat_map(|it| topology.other_parties(it));
                all.extend(others.map(|it| it.1));
            }
            all
        });
        if is_unknown {
            unknown.push(rule.clone());
            return false;
        }
        let pairs = || clients.iter().flat_map(|from| servers.iter().map(move |to| (from, to)));
        rule.ports.retain(|&Ports { protocol, first: number, .. }| {
            let passes = |rule: &Rule, ends| matches(rule, ends, Port { protocol, number });
            !general.iter().any(|rule| pairs().any(|ends| passes(rule, ends) == Match::Yes))
        });
        !rule.ports.is_empty()
    });
    unknown
}
