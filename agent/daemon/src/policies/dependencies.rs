//! Finds the other policies that recorded flows need beside a new or a learned policy.

use weft_policy::{Mode, Policy, Site, TooLarge, adds_to};

use super::dry_run::Edit;
use super::effect::{Change, FlowEnds, enforced, list_flows, lost_restrictions};
use super::recording::Recording;

const FLOWS_LISTED_MAX: usize = 3;

/// Lists the other policies that allow traffic of the same containers as the edit's new policy.
pub(super) fn overlapping<'a>(edit: &'a Edit, site: &Site) -> Vec<&'a Policy> {
    let Some(policy) = &edit.policy else { return Vec::new() };
    edit.others().filter(|other| adds_to(other, policy, &site.topology)).collect()
}

/// Warns of each overlapping policy. Mentions its removal only if a complete recording shows that
/// no flow needs it, and if its restrictions would remain.
/// `recording` is `None` if it could not be read.
pub(super) fn describe_overlaps(
    edit: &Edit,
    site: &Site,
    recording: Option<&Recording>,
) -> Vec<String> {
    let flows = recording.map(Recording::ends).unwrap_or_default();
    let is_complete = recording.is_some_and(|it| it.gaps.is_empty());
    let describe = |other: &Policy| {
        let Policy { name, network, .. } = other;
        let remaining = edit.others().filter(|it| it.name != *name).chain(&edit.policy);
        let lost = lost_restrictions(other, &Vec::from_iter(remaining));
        let advice = match needing(other, edit, site, &flows) {
            Ok(needing) if !needing.is_empty() => {
                format!("recorded flows need it: {}", list_flows(needing, FLOWS_LISTED_MAX))
            }
            _ if lost.is_some() => lost.unwrap_or_default(),
            Ok(_) if is_complete => format!(
                "no recorded flow needs it, so if it is outdated, start with `weft policy rm \
                 --dry-run {name} --network {network}`"
            ),
            Ok(_) | Err(TooLarge) => {
                "the recorded flows do not show whether it is needed".to_owned()
            }
        };
        format!(
            "policy `{name}` also allows traffic of the same containers, and stays in force; \
             {advice}"
        )
    };
    overlapping(edit, site).into_iter().map(describe).collect()
}

/// Returns the flows that need `other` after the edit, now or once the new policy is enforced.
fn needing<'f>(
    other: &Policy,
    edit: &Edit,
    site: &Site,
    flows: &'f [FlowEnds],
) -> Result<Vec<&'f FlowEnds>, TooLarge> {
    let later = edit.policy.as_ref().filter(|it| it.mode == Mode::Audit).map(enforced);
    for policy in edit.policy.iter().chain(&later) {
        let before = Vec::from_iter(edit.others().chain([policy]));
        let after = before.iter().copied().filter(|it| it.name != other.name).collect();
        let harmed = Change { before, after }.harmed(site, flows)?;
        if !harmed.is_empty() {
            return Ok(harmed);
        }
    }
    Ok(Vec::new())
}

/// Returns the names of the `others` that allow some `flows` that `learned` lacks a rule for, each
/// with a warning. Each is judged alone, because two policies can allow the same flow.
pub(super) fn of_learned(
    learned: &Policy,
    others: &[&Policy],
    site: &Site,
    flows: &[FlowEnds],
) -> Result<Vec<(String, String)>, TooLarge> {
    let mut all = Vec::new();
    for other in others.iter().filter(|it| !it.allow.is_empty()) {
        let in_force = enforced(other);
        let change = Change { before: vec![learned, &in_force], after: vec![learned] };
        let needing = change.harmed(site, flows)?;
        if needing.is_empty() {
            continue;
        }
        let advice = match other.mode {
            Mode::Enforce => "keep that policy, or copy its allow rules into the result",
            Mode::Audit => {
                "that policy is in audit mode, so enforce it first, or copy its allow rules into \
                 the result"
            }
        };
        let (name, listed) = (&other.name, list_flows(needing, FLOWS_LISTED_MAX));
        let warning = format!(
            "the result depends on policy `{name}`, and has no rule of its own for {listed}; \
             {advice}"
        );
        all.push((name.clone(), warning));
    }
    Ok(all)
}
