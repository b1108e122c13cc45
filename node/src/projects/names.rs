//! The names that each project has, also while its containers do not run.
//!
//! These are cluster-wide records, because a node that reboots while a peer is down cannot get that
//! peer's tables. They cover all networks: a project's `db` on a private network must keep the
//! project's clients from another project's `db` in a shared one.

use std::time::Instant;

use weft_api::{NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_names::{Project, ProjectNames};
use weft_networkdb::{MemberState, RecordError};

use crate::Node;
use crate::access::{BY_NAME, read, records, write_limited};

/// A record's key is the [`Source`]'s network or else [`BY_NAME`], this byte, the source's node if
/// it has one, and the project's name.
const TAG: u8 = b'P';

/// What has reported a project's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The engine of this node, for its containers.
    Engine(NodeId),
    /// Any manager of the Swarm that uses this network, for its stacks there. The record is dropped
    /// with the network.
    Swarm(NetworkId),
}

impl Source {
    fn key(self, project: &Project) -> (NetworkId, Vec<u8>) {
        let project = project.as_str().as_bytes();
        match self {
            Self::Engine(id) => (BY_NAME, [id.as_bytes(), project].concat()),
            Self::Swarm(network) => (network, project.to_vec()),
        }
    }

    /// Whether the source's node is known to have left the cluster.
    pub fn is_gone(self, node: &Node) -> bool {
        matches!(self, Self::Engine(id) if node.db().standing(id).is_some_and(MemberState::is_gone))
    }
}

fn parse_key(network: NetworkId, key: &[u8]) -> Option<(Source, Project)> {
    let (source, project) = if network == BY_NAME {
        let (id, project) = key.split_first_chunk()?;
        (Source::Engine(NodeId::from_bytes(*id)), project)
    } else {
        (Source::Swarm(network), key)
    };
    Some((source, std::str::from_utf8(project).ok()?.parse().ok()?))
}

/// Returns the project of a record of this module.
pub(super) fn project_of(subject: &[u8]) -> Option<Project> {
    let (network, rest) = subject.split_first_chunk()?;
    Some(parse_key(NetworkId::from_bytes(*network), rest.strip_prefix(&[TAG])?)?.1)
}

/// Lists all records.
pub fn all(node: &Node) -> SortedMap<(Source, Project), ProjectNames> {
    records(node, TAG).filter_map(|(of, key, names)| Some((parse_key(of, key)?, names))).collect()
}

/// Combines the records of each project, except those of nodes that are no members.
pub(super) fn merge_all(node: &Node) -> SortedMap<Project, ProjectNames> {
    let mut merged = SortedMap::<_, ProjectNames>::new();
    for ((source, project), names) in all(node) {
        let is_member = |id| node.db().member(id).is_some_and(|it| !it.state.is_gone());
        if !matches!(source, Source::Engine(id) if !is_member(id)) {
            merged.entry(project).or_default().merge(&names);
        }
    }
    merged
}

/// Like [`merge_all`], for one project.
pub(super) fn merge(node: &Node, project: &Project) -> ProjectNames {
    let members = node.db().members().filter(|it| !it.state.is_gone());
    let swarms = node.db().definitions().map(|network| Source::Swarm(network.id));
    let mut merged = ProjectNames::default();
    for source in members.map(|member| Source::Engine(member.id)).chain(swarms) {
        let (network, key) = source.key(project);
        merged.merge(&read(node, (network, TAG, &key)).unwrap_or_default());
    }
    merged
}

/// Replaces one source's record of a project. Without names, the record is removed.
///
/// # Errors
/// The replicated database refused the record.
pub fn set(
    node: &mut Node,
    (source, project): (Source, &Project),
    names: &ProjectNames,
    now: Instant,
) -> Result<(), RecordError> {
    let (network, key) = source.key(project);
    write_limited(node, (network, TAG, &key), Some(names).filter(|it| !it.all.is_empty()), now)
}
