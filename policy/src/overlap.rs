//! Finds the policies whose allow rules add to those of another policy.

use weft_collections::SortedSet;

use crate::policy::{Mode, Policy, Rule};
use crate::selector::Selector;
use crate::topology::{Match, Member, Party, Topology};

/// Limits the containers that are imagined for the selectors of one policy.
const IMAGINED_MAX: usize = 1000;

/// Whether an enforced `other` allows connections to a container that `policy` isolates or has an
/// allow rule for, or from a container whose egress `policy` isolates. Containers that a selector
/// names count even if they do not run.
pub fn adds_to(other: &Policy, policy: &Policy, topology: &Topology) -> bool {
    let imagined = |policy: &Policy| {
        let selectors: SortedSet<_> = policy.all_selectors().collect();
        let all = selectors.into_iter().filter(|it| it.is_identity()).take(IMAGINED_MAX);
        let all = all.chain([&Selector::Containers]).flat_map(|it| topology.other_parties(it));
        Vec::from_iter(all.map(|(_, party)| party))
    };
    let can_share = |party: &Party, rule: &Rule| {
        rule.same_selector().is_none_or(|it| party.matches(it) == Match::Yes)
    };
    let is_server = |party: &Party, rules: &[Rule]| {
        let mut rules = rules.iter().filter(|rule| can_share(party, rule));
        rules.any(|rule| party.matches_end(&rule.to, &rule.except_to) == Match::Yes)
    };
    let is_client = |party: &Party, rules: &[Rule]| {
        rules.iter().any(|rule| can_share(party, rule) && party.matches_client(rule) == Match::Yes)
    };
    let is_shared = |party: &Party| {
        let isolates = |selectors: &[Selector]| party.matches_any(selectors) == Match::Yes;
        (is_server(party, &other.allow)
            && (isolates(&policy.isolate.ingress) || is_server(party, &policy.allow)))
            || (isolates(&policy.isolate.egress) && is_client(party, &other.allow))
    };
    // An allow rule in audit mode never permits what an enforced policy denies.
    if other.mode == Mode::Audit || other.allow.is_empty() {
        return false;
    }
    let running = topology.members.iter().map(Member::party);
    running.chain(imagined(policy)).chain(imagined(other)).any(|party| is_shared(&party))
}
