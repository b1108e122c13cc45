//! The names that each project has, also while its containers do not run.
//!
//! These are cluster-wide records, because a node that reboots while a peer is down cannot get that
//! peer's tables. They cover all networks: a project's `db` on a private network must keep the
//! project's clients from another project's `db` in a shared one.

use weft_collections::{SortedMap, SortedSet};
use weft_names::{Project, ProjectNames};
use weft_networkdb::MemberState;

use crate::hostnames::is_hostname;
pub use crate::records::NamesSource as Source;
use crate::records::Writes;
use crate::state::State;

/// The most that JSON adds to a name.
const JSON_BYTES: usize = 15;
/// The room for the names in one record.
const RECORD_BYTES_MAX: usize = 14 << 10;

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

/// Returns the write that gives a source's record these names, unless it has them. Without names,
/// the record is removed.
///
/// `omitted` counts the names that did not fit at the last call, and is updated. A further such
/// name leaves the value unchanged, but causes a write, so that the node reports it.
pub fn set(
    state: &State,
    key: &(Source, Project),
    mut names: ProjectNames,
    omitted: &mut usize,
) -> Writes {
    names.all.retain(|name| is_hostname(name));
    let (count, names) = (names.all.len(), truncated(names));
    let has_more_omissions = std::mem::replace(omitted, count - names.all.len()) < *omitted;
    let (table, names) =
        (&state.records.project_names, Some(&names).filter(|it| !it.all.is_empty()));
    let write = (has_more_omissions || table.get(key) != names).then(|| table.put(key, names));
    Writes::from_iter(write.map(|it| it.limited().exceeding("ProjectNames", *omitted > 0)))
}

/// Keeps the shortest names if not all fit into a record. A service's name is usually among them.
fn truncated(mut names: ProjectNames) -> ProjectNames {
    let copies = |name: &String| names.networks.values().filter(|it| it.contains_key(name)).count();
    let size = |name: &String| (name.len() + JSON_BYTES) * (1 + copies(name));
    if names.all.iter().map(size).sum::<usize>() > RECORD_BYTES_MAX {
        let by_length: SortedSet<_> = names.all.iter().map(|it| (size(it), it.clone())).collect();
        let mut total = 0;
        for (size, name) in by_length {
            total += size;
            if total > RECORD_BYTES_MAX {
                names.all.remove(&name);
            }
        }
    }
    for unique in names.networks.values_mut() {
        unique.retain(|name, _| names.all.contains(name));
    }
    names
}
