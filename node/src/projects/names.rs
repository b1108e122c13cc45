//! The names that each project has, also while its containers do not run.
//!
//! These are cluster-wide records, because a node that reboots while a peer is down cannot get that
//! peer's tables. They cover all networks: a project's `db` on a private network must keep the
//! project's clients from another project's `db` in a shared one.

use weft_collections::SortedMap;
use weft_names::{Project, ProjectNames};
use weft_networkdb::MemberState;

pub use crate::records::NamesSource as Source;
use crate::records::Writes;
use crate::state::State;

/// Whether a source's node is known to have left the cluster.
pub fn is_gone(state: &State, source: Source) -> bool {
    matches!(source, Source::Engine(id) if state.standing(id).is_some_and(MemberState::is_gone))
}

/// Lists all records.
pub fn all(state: &State) -> SortedMap<(Source, Project), ProjectNames> {
    state.records.project_names.iter(state).map(|(key, it)| (key.clone(), it.clone())).collect()
}

/// Combines the records of each project, except those of nodes that are no members.
pub(crate) fn merge_all(state: &State) -> SortedMap<Project, ProjectNames> {
    let mut merged = SortedMap::<_, ProjectNames>::new();
    for ((source, project), names) in all(state) {
        let is_member = |id| state.member(id).is_some_and(|it| !it.state.is_gone());
        if !matches!(source, Source::Engine(id) if !is_member(id)) {
            merged.entry(project).or_default().merge(&names);
        }
    }
    merged
}

/// Like [`merge_all`], for one project.
pub(crate) fn merge(state: &State, project: &Project) -> ProjectNames {
    let members = state.members().filter(|it| !it.state.is_gone());
    let swarms = state.definitions().map(|network| Source::Swarm(network.id));
    let mut merged = ProjectNames::default();
    for source in members.map(|member| Source::Engine(member.id)).chain(swarms) {
        if let Some(names) = state.records.project_names.get(&(source, project.clone())) {
            merged.merge(names);
        }
    }
    merged
}

/// Replaces one source's record of a project. Without names, the record is removed.
pub fn set(state: &State, (source, project): (Source, &Project), names: &ProjectNames) -> Writes {
    let names = Some(names).filter(|it| !it.all.is_empty());
    vec![state.records.project_names.put(&(source, project.clone()), names).limited()]
}
