//! Decides whether a network's names belong to projects.
//!
//! The mode is stored under the network's name, so that a re-created network keeps it (ADR 50). A
//! name without a record has the cluster's default. Before that default changes, each existing
//! network's name gets a record with its current mode.

use std::collections::BTreeSet;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_api::{Definition, NetworkId};
use weft_names::NameMode;
use weft_networkdb::{RecordError, RecordKind};

use crate::Node;
use crate::access::{BY_NAME, first_version, is_docker_id, next_version, read, write_limited};
use crate::capabilities::{self, Capability};
use crate::conflicts::named;

/// A record's key is [`BY_NAME`], this byte, and the network's name. The name is empty in the
/// record of the default.
pub(crate) const TAG: u8 = b'm';

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Record {
    mode: NameMode,
    /// The network for which the mode was chosen. A later network's option overrides the record.
    network: Option<NetworkId>,
}

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct ClusterDefault {
    mode: NameMode,
    /// The Lamport time of the first network that gets `mode`. The records of the earlier networks
    /// can arrive after this one.
    since: u64,
}

fn record(node: &Node, network: &Definition) -> Option<Record> {
    read(node, (BY_NAME, TAG, network.name.as_bytes()))
}

fn cluster_default(node: &Node) -> ClusterDefault {
    read(node, (BY_NAME, TAG, &[])).unwrap_or_default()
}

fn option(network: &Definition) -> Option<NameMode> {
    network.options.get(NameMode::OPTION)?.parse().ok()
}

/// Returns the mode that is stored under a network's name.
pub fn of_name(node: &Node, network: &str) -> Option<NameMode> {
    read(node, (BY_NAME, TAG, network.as_bytes())).map(|record: Record| record.mode)
}

/// Returns a network's mode.
pub fn of(node: &Node, network: &Definition) -> NameMode {
    match (record(node, network), option(network)) {
        (Some(record), Some(option)) if record.network != Some(network.id) => option,
        (Some(record), _) => record.mode,
        (None, Some(option)) => option,
        (None, None) => match cluster_default(node) {
            default if network.stamp.lamport >= default.since => default.mode,
            ClusterDefault { mode: NameMode::Project, .. } => NameMode::Shared,
            ClusterDefault { mode: NameMode::Shared, .. } => NameMode::Project,
        },
    }
}

/// Lists the networks in the mode [`NameMode::Project`].
pub(crate) fn project_networks(node: &Node) -> BTreeSet<NetworkId> {
    let all = node.db().definitions().filter(|it| of(node, it) == NameMode::Project);
    all.map(|network| network.id).collect()
}

/// Switches a network, and the later networks of its name.
///
/// # Errors
/// The replicated database refused the record.
pub fn set(
    node: &mut Node,
    network: &Definition,
    mode: NameMode,
    now: Instant,
) -> Result<(), RecordError> {
    let record = Record { mode, network: Some(network.id) };
    write_limited(node, (BY_NAME, TAG, network.name.as_bytes()), Some(record), now)
}

/// Returns the records with which a cluster starts, so that its first network has project names.
pub(crate) fn of_new_cluster(node: &Node) -> Vec<(Vec<u8>, Vec<u8>)> {
    let default = ClusterDefault { mode: NameMode::Project, since: 0 };
    Vec::from_iter(next_version(node, (BY_NAME, TAG, &[]), Some(default)))
}

/// Returns the subject and the state of each record that this node must write. `None` while it may
/// not know all networks and members, so that it must try again.
pub(crate) fn repairs(node: &Node) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
    let (db, mut records) = (node.db(), Vec::new());
    for network in db.definitions().filter(|it| it.stamp.node == node.id()) {
        if let Some(mode) = option(network)
            && !is_docker_id(&network.name)
            && record(node, network).is_none_or(|it| it.network != Some(network.id))
            && named(node, &network.name).is_some_and(|it| it.id == network.id)
        {
            let (key, record) =
                (network.name.as_bytes(), Record { mode, network: Some(network.id) });
            records.extend(next_version(node, (BY_NAME, TAG, key), Some(record)));
        }
    }
    let mode = if capabilities::members_lacking(node, Capability::ProjectNames).next().is_some() {
        NameMode::Shared
    } else if capabilities::members_without(node, Capability::ProjectNames).next().is_none() {
        NameMode::Project
    } else {
        return Some(records);
    };
    if mode == cluster_default(node).mode {
        return Some(records);
    }
    if !knows_all_networks(node, mode) {
        return None;
    }
    // All nodes write these records at about the same time. A concurrent command must win.
    for network in db.definitions().filter(|it| record(node, it).is_none()) {
        let record = Record { mode: of(node, network), network: None };
        records.push(first_version((BY_NAME, TAG, network.name.as_bytes()), record));
    }
    let since = db.definitions().map(|it| it.stamp.lamport.saturating_add(1)).max();
    let default = ClusterDefault { mode, since: since.unwrap_or_default() };
    records.extend(next_version(node, (BY_NAME, TAG, &[]), Some(default)));
    Some(records)
}

/// Whether this node may change the default to `mode`. A network that it does not know would change
/// its mode too. Project names can wait for all members, but a failed member of an earlier release
/// may never return.
fn knows_all_networks(node: &Node, mode: NameMode) -> bool {
    let (db, mut members, mut synced) = (node.db(), 0, 0);
    for member in db.members().filter(|it| !it.state.is_gone()) {
        let is_synced = member.id == node.id() || db.records_synced(member.id);
        if member.state.is_live() && !is_synced {
            return false;
        }
        (members, synced) = (members + 1, synced + usize::from(member.state.is_live()));
    }
    // A node that is about to join is its only member, but knows no address ranges.
    db.records(RecordKind::RANGES).next().is_some()
        && if mode == NameMode::Project { synced == members } else { synced * 2 > members }
}
