//! Keeps the catalog's projects, the networks' modes and the unique names up to date.

use std::time::Instant;

use weft_api::NetworkId;
use weft_collections::{SortedMap, SortedSet};
use weft_names::Project;
use weft_networkdb::{MemberEvent, Output, RecordKind};

use super::{mode, names, names_of};
use crate::access::BY_NAME;
use crate::{Effect, Node};

/// What must be derived again.
#[derive(Debug)]
pub(crate) struct Outdated {
    mode_records: bool,
    modes: bool,
    /// `None` stands for all projects.
    projects: Option<SortedSet<Project>>,
}

impl Default for Outdated {
    fn default() -> Self {
        Self { mode_records: true, modes: true, projects: None }
    }
}

impl Outdated {
    pub(crate) fn observe(&mut self, output: &Output) {
        if let Output::Record { kind: RecordKind::ACCESS, subject, .. } = output {
            let key = subject.strip_prefix(BY_NAME.as_bytes()).unwrap_or_default();
            if key.first() == Some(&mode::TAG) {
                (self.modes, self.mode_records) = (true, true);
            } else if let Some(all) = &mut self.projects {
                all.extend(names::project_of(subject));
            }
        }
        let is_network = matches!(output, Output::Defined(_) | Output::Deleted(_));
        self.modes |= is_network;
        self.mode_records |= is_network
            || matches!(
                output,
                Output::Member(_) | Output::Record { kind: RecordKind::TUNNEL_END, .. }
            );
        // A record can arrive before its node or its network is known.
        if is_network
            || matches!(
                output,
                Output::Member(
                    MemberEvent::Up(_) | MemberEvent::Left(_) | MemberEvent::Forgotten(_)
                )
            )
        {
            self.projects = None;
        }
    }
}

/// Writes the missing records of modes. Returns whether it wrote any.
pub(crate) fn repair_modes(node: &mut Node, now: Instant) -> bool {
    let Some(records) = node.outdated_projects.mode_records.then(|| mode::repairs(node)).flatten()
    else {
        return false;
    };
    node.outdated_projects.mode_records = false;
    write_modes(node, records, now)
}

/// Writes records of modes in order, up to the first failure. Returns whether there was a change.
pub(crate) fn write_modes(node: &mut Node, records: Vec<(Vec<u8>, Vec<u8>)>, now: Instant) -> bool {
    let mut is_written = false;
    for (subject, state) in records {
        if let Err(error) = node.db.put_record(RecordKind::ACCESS, &subject, &state, now) {
            // The default comes last, and must not change without the other records.
            let text = format!("cannot store the mode of a network's names: {error}");
            node.outputs.push_back(Effect::Alarm(text));
            return false;
        }
        is_written = true;
    }
    is_written
}

/// Updates the catalog. Returns the networks whose mode has changed.
pub(crate) fn update_catalog(node: &mut Node, now: Instant) -> Vec<NetworkId> {
    let changed: SortedMap<_, _> = match node.outdated_projects.projects.replace(SortedSet::new()) {
        Some(some) => some.iter().map(|it| (it.clone(), names::merge(node, it))).collect(),
        None => {
            let mut all = names::merge_all(node);
            for (project, _) in node.catalog().project_names() {
                all.entry(project.clone()).or_default();
            }
            all
        }
    };
    for (project, names) in changed {
        node.tracker.catalog.projects.set_names(project, names);
    }
    if !std::mem::take(&mut node.outdated_projects.modes) {
        return Vec::new();
    }
    let networks = mode::project_networks(node);
    let changed = node.tracker.catalog.projects.set_networks(networks);
    for network in &changed {
        publish_unique_names(node, *network, now);
    }
    changed
}

/// An endpoint in transition publishes its names when it has joined its sandbox.
fn publish_unique_names(node: &mut Node, network: NetworkId, now: Instant) {
    let outdated = node.endpoints.of(network).filter(|endpoint| {
        let published = node.catalog().container(network, endpoint.id);
        published.is_some_and(|it| it.project().is_some() && it.names != names_of(node, endpoint))
            && node.endpoints.life(endpoint.id).is_some_and(|life| life.transition.is_none())
    });
    for id in Vec::from_iter(outdated.map(|endpoint| endpoint.id)) {
        node.publish_hostnames(id, now);
    }
}
