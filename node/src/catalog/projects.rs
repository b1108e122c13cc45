//! The catalog's part about projects (ADR 93).

use std::collections::BTreeSet;
use std::sync::Arc;

use weft_api::NetworkId;
use weft_collections::SortedMap;
use weft_names::{Project, ProjectNames, ProjectUpdate};

use super::differences;

/// The networks whose names belong to projects, and each project's names.
#[derive(Debug, Clone, Default)]
pub(crate) struct Projects {
    pub(super) networks: Arc<BTreeSet<NetworkId>>,
    pub(super) names: Arc<SortedMap<Project, Arc<ProjectNames>>>,
}

impl Projects {
    pub(super) fn is_unchanged_since(&self, earlier: &Self) -> bool {
        Arc::ptr_eq(&self.networks, &earlier.networks) && Arc::ptr_eq(&self.names, &earlier.names)
    }

    /// Returns the networks that were added or removed.
    pub(crate) fn set_networks(&mut self, new: BTreeSet<NetworkId>) -> Vec<NetworkId> {
        let changed = Vec::from_iter(self.networks.symmetric_difference(&new).copied());
        if !changed.is_empty() {
            self.networks = new.into();
        }
        changed
    }

    pub(crate) fn set_names(&mut self, project: Project, new: ProjectNames) {
        let new = Some(new).filter(|names| !names.all.is_empty());
        if self.names.get(&project).map(Arc::as_ref) != new.as_ref() {
            let all = Arc::make_mut(&mut self.names);
            all.remove(&project);
            all.extend(new.map(|names| (project, names.into())));
        }
    }

    /// Returns the updates for a resolver that has an earlier state, or with `None` any state.
    pub(super) fn updates(&self, earlier: Option<&Self>) -> Vec<ProjectUpdate> {
        let names = |project: Project| {
            let names = self.names.get(&project).map(|it| ProjectNames::clone(it));
            (project, names.unwrap_or_default())
        };
        let mut updates = match earlier {
            Some(earlier) if Arc::ptr_eq(&self.names, &earlier.names) => Vec::new(),
            Some(earlier) => {
                let changed = differences(&earlier.names, &self.names).into_iter().map(names);
                changed.map(|(project, names)| ProjectUpdate::Names(project, names)).collect()
            }
            None => vec![ProjectUpdate::AllNames(self.names.keys().cloned().map(names).collect())],
        };
        if earlier.is_none_or(|earlier| !Arc::ptr_eq(&earlier.networks, &self.networks)) {
            updates.push(ProjectUpdate::Networks(BTreeSet::clone(&self.networks)));
        }
        updates
    }
}
