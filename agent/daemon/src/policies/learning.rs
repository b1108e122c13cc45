//! Selects the name of a learned policy, and describes what that policy lacks.

use weft_policy::{Mode, Policy, Selector, Topology, unmatched};

/// The name of a learned policy that replaces no other.
pub(super) const LEARNED: &str = "learned";

/// Returns the policy whose name a learned policy gets, so that applying the result replaces it:
/// the audit, or else the result of an earlier audit, or else the network's only policy.
pub(super) fn replaced_by_learning(mut all: Vec<&Policy>) -> Option<&Policy> {
    all.retain(|it| it.name != Policy::ICC);
    let preferences: [&dyn Fn(&Policy) -> bool; 5] = [
        &|it| it.mode == Mode::Audit,
        &|it| it.name == LEARNED,
        &|it| it.name.strip_prefix("audit-").is_some_and(|number| number.parse::<u8>().is_ok()),
        &|it| it.name == it.network,
        &|_| all.len() == 1,
    ];
    preferences.iter().find_map(|fits| all.iter().copied().find(|it| fits(it)))
}

/// Warns if the replaced policy has restrictions that learning does not reproduce.
pub(super) fn describe_loss(old: &Policy, learned: &Policy) -> Option<String> {
    let loses_egress = learned.isolate.egress.is_empty() && !old.isolate.egress.is_empty();
    let parts = [
        (old.deny != learned.deny, "deny rules"),
        (loses_egress, "egress isolation"),
        (!old.tests.is_empty(), "tests"),
    ];
    let lost = Vec::from_iter(parts.into_iter().filter(|it| it.0).map(|it| it.1)).join(" and ");
    let name = &old.name;
    (!lost.is_empty()).then(|| {
        format!(
            "the result replaces policy `{name}`, but lacks its {lost}; \
             `weft policy inspect {name}` shows them"
        )
    })
}

/// Warns that the result allows more than the recorded flows.
pub(super) fn describe_kept(Policy { name, .. }: &Policy) -> String {
    format!(
        "the result keeps the allow rules of policy `{name}` that have `same` or a name prefix, \
         so it allows more than the recorded flows"
    )
}

/// Warns of a flow that gets no rule, because the rule could connect different projects.
pub(super) fn describe_omitted(rule: &weft_policy::Rule) -> String {
    let [from, to] =
        [&rule.from, &rule.to].map(|all| String::from_iter(all.iter().map(Selector::to_string)));
    format!(
        "no rule was written from `{from}` to `{to}`: one has stopped, so its project is unknown"
    )
}

/// Warns of the rules that name an exited container, whose next run may have another name.
pub(super) fn describe_exited(learned: &Policy, topology: &Topology) -> Vec<String> {
    let names = learned
        .all_selectors()
        .filter(|it| matches!(it, Selector::Name(_)) && it.prefix().is_none());
    let describe = |selector| {
        format!(
            "`{selector}` has exited; if its next run has another name, give it a label, and \
             select that label instead"
        )
    };
    unmatched(names, topology).into_iter().map(describe).collect()
}
