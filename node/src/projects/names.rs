//! The names that each project has, also while its containers do not run.
//!
//! These are cluster-wide records, because a node that reboots while a peer is down cannot get that
//! peer's tables. They belong to no network: a project's `db` on a private network must keep the
//! project's clients from another project's `db` in a shared one.

use std::time::Instant;

use weft_api::NodeId;
use weft_collections::SortedMap;
use weft_names::{Project, ProjectNames};
use weft_networkdb::FactError;

use crate::Node;
use crate::access::{BY_NAME, read, records, write_limited};

/// A record's key is [`BY_NAME`], this byte, the id of the [`Source`], and the project's name.
pub(crate) const TAG: u8 = b'p';

/// What has reported a project's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// The engine of this node, for its containers.
    Engine(NodeId),
    /// Any manager, for the Swarm's services.
    Swarm,
}

impl Source {
    fn key(self, project: &Project) -> Vec<u8> {
        let id = match self {
            Self::Engine(id) => id,
            Self::Swarm => NodeId::default(),
        };
        [id.as_bytes(), project.as_str().as_bytes()].concat()
    }

    /// Whether the source's node has left the cluster.
    pub fn is_gone(self, node: &Node) -> bool {
        matches!(self, Self::Engine(id) if node.db().member(id).is_none_or(|it| it.state.is_gone()))
    }
}

/// Parses the part of a record's key after [`TAG`].
pub(crate) fn parse_key(key: &[u8]) -> Option<(Source, Project)> {
    let (id, project) = key.split_first_chunk()?;
    let id = Some(NodeId::from_bytes(*id)).filter(|id| *id != NodeId::default());
    Some((
        id.map_or(Source::Swarm, Source::Engine),
        std::str::from_utf8(project).ok()?.parse().ok()?,
    ))
}

/// Lists all records.
pub fn all(node: &Node) -> SortedMap<(Source, Project), ProjectNames> {
    let all = records(node, TAG).filter(|(network, ..)| *network == BY_NAME);
    all.filter_map(|(_, key, names)| Some((parse_key(key)?, names))).collect()
}

/// Returns one source's record of a project.
pub fn get(node: &Node, source: Source, project: &Project) -> ProjectNames {
    read(node, (BY_NAME, TAG, &source.key(project))).unwrap_or_default()
}

/// Combines the records of a project.
pub(crate) fn merged(node: &Node, project: &Project) -> ProjectNames {
    let members = node.db().members().filter(|it| !it.state.is_gone());
    let mut names = get(node, Source::Swarm, project);
    members.for_each(|member| names.merge(&get(node, Source::Engine(member.id), project)));
    names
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
) -> Result<(), FactError> {
    let value = Some(names).filter(|names| !names.all.is_empty());
    write_limited(node, (BY_NAME, TAG, &source.key(project)), value, now)
}
