//! Collects what `weft doctor` reports about the identities of a network's containers.

use weft_agent_diagnostics::doctor::policy::NetworkObservation;
use weft_node::State;
use weft_policy::{Labels, Member, Mode, ambiguous_names};

use super::enforcer::Enforced;

/// Returns the observation without its gaps and unmatched selectors, which need a survey.
pub(super) fn observe(state: &State, network: &Enforced) -> NetworkObservation {
    let (members, policies) = (&network.topology.members, Vec::from_iter(network.policies()));
    let located = |member: &Member| (state.member_name(member.node), member.name.clone());
    let names = |selects: &dyn Fn(&Member) -> bool| {
        members.iter().filter(|it| selects(it)).map(|it| it.name.clone()).collect()
    };
    let marked =
        |it: &Member, has: fn(&Labels) -> bool| it.identity.iter().any(|it| has(&it.labels));
    let uses_labels = network.policies().flat_map(|it| it.selectors()).any(|it| it.needs_manager());
    let ambiguous = ambiguous_names(&policies, &network.topology).into_iter();
    NetworkObservation {
        name: network.name.clone(),
        is_enforced: policies.iter().any(|policy| policy.mode == Mode::Enforce),
        error: network.error.clone(),
        containers: names(&|it| it.node == state.id()),
        unidentified: members.iter().filter(|it| it.identity.is_none()).map(located).collect(),
        unlabelled: names(&|it| uses_labels && marked(it, Labels::is_incomplete)),
        with_too_many_names: names(&|it| marked(it, Labels::has_too_many_names)),
        ambiguous: ambiguous
            .map(|(selector, all)| (selector.to_string(), all.into_iter().map(located).collect()))
            .collect(),
        ..NetworkObservation::default()
    }
}
