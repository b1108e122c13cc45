//! Finds the allow rules that select a container by a name that another project has too.

use weft_collections::SortedSet;

use crate::labels::LabelValue;
use crate::policy::Policy;
use crate::selector::Selector;
use crate::topology::{Match, Member, Topology};

/// The labels that name a container's project.
const PROJECT_LABELS: [&str; 2] = ["com.docker.stack.namespace", "com.docker.compose.project"];

/// Lists the exact `name:` selectors of allow rules that match containers of several projects, each
/// with those containers. Containers without a project count as one project if their names are
/// spelled alike, such as a proxy on each host.
pub fn ambiguous_names<'a>(
    policies: &[&'a Policy],
    topology: &'a Topology,
) -> Vec<(&'a Selector, Vec<&'a Member>)> {
    let rules = policies.iter().flat_map(|policy| &policy.allow);
    let selectors = rules.flat_map(|rule| rule.from.iter().chain(&rule.to));
    let exact = selectors.filter(|it| matches!(it, Selector::Name(_)) && it.prefix().is_none());
    let mut all = Vec::new();
    for selector in exact.collect::<SortedSet<_>>() {
        let is_selected =
            |member: &&Member| member.identity.iter().any(|it| it.matches(selector) == Match::Yes);
        let selected = Vec::from_iter(topology.members.iter().filter(is_selected));
        if selected.iter().any(|member| !is_same_project(member, selected[0])) {
            all.push((selector, selected));
        }
    }
    all
}

fn is_same_project(one: &Member, other: &Member) -> bool {
    match (project_of(one), project_of(other)) {
        (Some(own), Some(other)) => own.matches(&other),
        (None, None) => one.name == other.name,
        (Some(_), None) | (None, Some(_)) => false,
    }
}

fn project_of(member: &Member) -> Option<LabelValue> {
    let labels = &member.identity.as_ref()?.labels;
    PROJECT_LABELS.into_iter().find_map(|key| labels.value_of(key))
}
