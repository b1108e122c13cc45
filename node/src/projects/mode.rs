//! Decides whether a network's names belong to projects.
//!
//! The mode is stored under the network's name, so that a re-created network keeps it (ADR 50). A
//! name without a record has the cluster's default. Before that default changes, each existing
//! network's name gets a record with its current mode.

use std::collections::BTreeSet;

use weft_api::{Definition, NetworkId};
use weft_names::NameMode;

use crate::conflicts::named;
use crate::origin::has_generated_name;
use crate::records::{ModeRecord, RecordWrite, Writes};
use crate::state::State;

/// Returns the mode of a network name, and the network for which it was chosen.
fn stored(state: &State, name: &str) -> Option<(NameMode, Option<NetworkId>)> {
    match *state.records.name_modes.get(&name.to_owned())? {
        ModeRecord::Named { mode, network } => Some((mode, network)),
        ModeRecord::Default { .. } => None,
    }
}

fn store(state: &State, name: &str, mode: NameMode, network: Option<NetworkId>) -> RecordWrite {
    state.records.name_modes.put(&name.to_owned(), Some(&ModeRecord::Named { mode, network }))
}

/// Returns the default, and the Lamport time of the first network that gets it.
fn cluster_default(state: &State) -> (NameMode, u64) {
    match state.records.name_modes.get(&String::new()) {
        Some(&ModeRecord::Default { mode, since }) => (mode, since),
        Some(ModeRecord::Named { .. }) | None => (NameMode::Shared, 0),
    }
}

/// Gives project names to the networks from this Lamport time on.
pub(crate) fn default_to_projects(state: &State, since: u64) -> RecordWrite {
    let default = ModeRecord::Default { mode: NameMode::Project, since };
    state.records.name_modes.put(&String::new(), Some(&default))
}

fn option(network: &Definition) -> Option<NameMode> {
    network.options.get(NameMode::OPTION)?.parse().ok()
}

/// Returns the mode that is stored under a network's name.
pub fn of_name(state: &State, network: &str) -> Option<NameMode> {
    stored(state, network).map(|(mode, _)| mode)
}

/// Returns a network's mode.
pub fn of(state: &State, network: &Definition) -> NameMode {
    match (stored(state, &network.name), option(network)) {
        (Some((_, chosen_for)), Some(option)) if chosen_for != Some(network.id) => option,
        (Some((mode, _)), _) | (None, Some(mode)) => mode,
        (None, None) => match cluster_default(state) {
            (mode, since) if network.stamp.lamport >= since => mode,
            (NameMode::Project, _) => NameMode::Shared,
            (NameMode::Shared, _) => NameMode::Project,
        },
    }
}

/// Lists the networks in the mode [`NameMode::Project`].
pub(crate) fn project_networks(state: &State) -> BTreeSet<NetworkId> {
    let all = state.definitions().filter(|it| of(state, it) == NameMode::Project);
    all.map(|network| network.id).collect()
}

/// Switches a network, and the later networks of its name.
pub fn set(state: &State, network: &Definition, mode: NameMode) -> Writes {
    vec![store(state, &network.name, mode, Some(network.id)).limited()]
}

/// Stores the options of this node's networks under their names. Also gives project names to the
/// new networks of a cluster that is older than those names, once this node knows all networks.
pub(crate) fn repairs(state: &State) -> Writes {
    let mut writes = Writes::new();
    for network in state.definitions().filter(|it| it.stamp.node == state.id()) {
        if let Some(mode) = option(network)
            && !has_generated_name(network)
            && stored(state, &network.name).is_none_or(|(_, id)| id != Some(network.id))
            && named(state, &network.name).is_some_and(|it| it.id == network.id)
        {
            writes.push(store(state, &network.name, mode, Some(network.id)));
        }
    }
    if has_shared_default(state) && knows_all_networks(state) {
        // All nodes write these records at about the same time. A concurrent command must win.
        for network in state.definitions().filter(|it| stored(state, &it.name).is_none()) {
            writes.push(store(state, &network.name, of(state, network), None).at_version(0));
        }
        let since = state.definitions().map(|it| it.stamp.lamport.saturating_add(1)).max();
        writes.push(default_to_projects(state, since.unwrap_or_default()));
    }
    writes
}

/// Returns whether [`repairs`] waits for the moment at which it can change the default.
pub(crate) fn awaits_members(state: &State) -> bool {
    has_shared_default(state) && !knows_all_networks(state)
}

fn has_shared_default(state: &State) -> bool {
    cluster_default(state).0 == NameMode::Shared
}

/// A network that this node does not know would change its mode with the default.
fn knows_all_networks(state: &State) -> bool {
    let mut peers = state.members().filter(|it| it.id != state.id() && !it.state.is_gone());
    state.records.has_ranges && peers.all(|it| it.state.is_live() && state.records_synced(it.id))
}
