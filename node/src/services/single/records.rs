//! The cluster-wide records of single services, and their order.
//!
//! One record has the owner. Concurrent writes to it leave no trace, so each write also adds a
//! claim for its owner, and removes the other claims that the writer knows. Several remaining
//! claims therefore show that the service has had several owners at once.

use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_api::{Definition, NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_networkdb::{RecordError, RecordKind};

use crate::Node;
use crate::access::{self, BY_NAME, is_docker_id, next_version, records, with_version};
use crate::services::scoped::Scope;

/// The tag of an [`Ownership`]. Its key is the network's name, a NUL byte and the service's key.
pub(super) const OWNERSHIP: u8 = b'i';
/// The tag of a claim. Its key is a node's id and the ownership's key, and its value that node's
/// name.
const CLAIM: u8 = b'j';
/// A node that misses records adds at most two versions: a declaration without an owner, and then
/// the first host. An operator's write must outrank both.
const OPERATOR_STEP: u64 = 3;
/// Keeps the record below the size limit.
const NAMES_MAX: usize = 16;

/// Identifies a declaration.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id {
    pub(super) network: String,
    pub(super) service: String,
    pub(super) scope: Scope,
    /// [`BY_NAME`], or the network's id if no later network will have its name.
    stored_in: NetworkId,
}

impl Id {
    pub(super) fn new(network: &Definition, service: &str, scope: Scope) -> Self {
        let stored_in = if is_docker_id(&network.name) { network.id } else { BY_NAME };
        Self { network: network.name.clone(), service: service.to_owned(), scope, stored_in }
    }

    fn parse(stored_in: NetworkId, key: &[u8]) -> Option<Self> {
        let (network, key) = std::str::from_utf8(key).ok()?.split_once('\0')?;
        let (service, scope) = Scope::parse_key(key)?;
        Some(Self { network: network.to_owned(), service: service.to_owned(), scope, stored_in })
    }

    fn key(&self) -> Vec<u8> {
        format!("{}\0{}", self.network, self.scope.key(&self.service)).into_bytes()
    }
}

/// The state of a declaration. It is never removed, so that an outdated write cannot revive it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ownership {
    /// The number of nodes on the writer's side of a partition, with a fixed width. Records of the
    /// same version are ordered by their bytes, so this must be the first field.
    pub(super) side: String,
    pub(super) owner: Option<NodeId>,
    pub(super) owner_name: String,
    pub(super) container_names: Vec<String>,
    /// `weft service rm` has ended the declaration.
    pub(super) has_ended: bool,
}

impl Ownership {
    pub(super) fn of(node: &Node, owner: NodeId, names: &[String]) -> Self {
        Self {
            owner: Some(owner),
            owner_name: node.member_name(owner),
            container_names: names.iter().take(NAMES_MAX).map(|it| it.to_lowercase()).collect(),
            ..Self::default()
        }
    }
}

/// The cause of a write, which decides its rank among concurrent ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writer {
    /// The service has no owner, as far as this node knows.
    FirstHost,
    /// A command overrides the known owner.
    Operator,
}

pub(super) fn read(node: &Node, id: &Id) -> Option<Ownership> {
    access::read(node, (id.stored_in, OWNERSHIP, &id.key()))
}

/// Orders the declarations of one service as concurrent writes to one record would be ordered.
pub(super) fn rank<'o>(node: &Node, id: &Id, ownership: &'o Ownership) -> (bool, u64, &'o str) {
    let version = access::version_of(node, (id.stored_in, OWNERSHIP, &id.key()));
    (ownership.owner.is_some(), version, &ownership.side)
}

/// Lists the declarations that have not ended.
pub(super) fn declared(node: &Node) -> SortedMap<Id, Ownership> {
    let all = records::<Ownership>(node, OWNERSHIP).filter(|(.., it)| !it.has_ended);
    all.filter_map(|(network, key, it)| Some((Id::parse(network, key)?, it))).collect()
}

/// Lists the nodes that have a claim, with their names.
pub(super) fn claims(node: &Node, id: &Id) -> Vec<(NodeId, String)> {
    let own = id.key();
    let all = records::<String>(node, CLAIM).filter_map(|(_, key, name)| {
        let (claimant, key) = key.split_first_chunk()?;
        (key == own).then(|| (NodeId::from_bytes(*claimant), name))
    });
    all.collect()
}

/// Replaces an ownership and its claims. A full cluster accepts them too, because a database
/// without the record would be unprotected.
pub(super) fn write(
    node: &mut Node,
    id: &Id,
    mut ownership: Ownership,
    writer: Writer,
    now: Instant,
) -> Result<(), RecordError> {
    let key = id.key();
    let known = access::version_of(node, (id.stored_in, OWNERSHIP, &key));
    let version = match writer {
        Writer::FirstHost => known.saturating_add(1),
        Writer::Operator => known.max(node.db().lamport()).saturating_add(OPERATOR_STEP),
    };
    ownership.side = format!("{:06}", if ownership.owner.is_some() { side(node) } else { 0 });
    let claim = |claimant: NodeId, name: Option<&String>| {
        next_version(node, (id.stored_in, CLAIM, &[claimant.as_bytes(), &key[..]].concat()), name)
    };
    let owner = ownership.owner.filter(|_| !ownership.has_ended);
    let others = claims(node, id).into_iter().filter(|(other, _)| Some(*other) != owner);
    let mut writes = vec![with_version((id.stored_in, OWNERSHIP, &key), version, &ownership)];
    writes.extend(others.filter_map(|(other, _)| claim(other, None)));
    writes.extend(owner.and_then(|owner| claim(owner, Some(&ownership.owner_name))));
    node.with_db(now, |db| {
        let mut all = writes.iter();
        all.try_for_each(|(subject, state)| db.put_record(RecordKind::ACCESS, subject, state, now))
    })
}

/// Counts the nodes that would have known of an owner. A node that has just started may still list
/// unreachable peers as alive, so it counts only itself until it has received a peer's records.
fn side(node: &Node) -> usize {
    let db = node.db();
    let peers = || db.members().filter(|it| it.id != node.id() && it.state.is_live());
    if peers().any(|it| db.records_synced(it.id)) { 1 + peers().count() } else { 1 }
}
