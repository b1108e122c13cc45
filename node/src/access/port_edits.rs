//! Detects concurrent commands that changed a service's published ports.
//!
//! The service's record keeps only the winner. Each node therefore also records its last edit, with
//! a version vector. Labels need none, because all nodes rank them in the same way.

use serde::{Deserialize, Serialize};
use weft_api::access::Publication;
use weft_api::{NetworkId, NodeId};
use weft_collections::SortedMap;

use super::{Published, SERVICE, next_version, read, records};
use crate::Node;

/// The tag of an [`Edit`]. Its key is the author's id and the service's name.
pub(super) const EDIT: u8 = b'e';

#[derive(Serialize, Deserialize)]
struct Edit {
    /// The number of edits by each member that the author knew, including this edit.
    clock: SortedMap<NodeId, u64>,
    /// `None` for a removal.
    publication: Option<Publication>,
}

/// Concurrent edits with different results. The next edit ends the conflict.
#[derive(Debug)]
pub struct Overruled {
    /// The service's network.
    pub network: NetworkId,
    /// The service's name.
    pub service: String,
    /// The author of the edit that is in force.
    pub winner: NodeId,
    /// The author of an edit that was lost.
    pub loser: NodeId,
}

fn by_service(node: &Node) -> SortedMap<(NetworkId, &[u8]), SortedMap<NodeId, Edit>> {
    let mut all = SortedMap::<_, SortedMap<_, _>>::new();
    for (network, key, edit) in records::<Edit>(node, EDIT) {
        let Some((author, name)) = key.split_first_chunk() else { continue };
        let author = NodeId::from_bytes(*author);
        if node.db().member(author).is_some_and(|member| !member.state.is_gone()) {
            all.entry((network, name)).or_default().insert(author, edit);
        }
    }
    all
}

/// Returns the subject and state that record this node's replacement of a service's record.
pub(super) fn next(
    node: &Node,
    (network, name): (NetworkId, &[u8]),
    new: Option<&Published>,
) -> Option<(Vec<u8>, Vec<u8>)> {
    let old: Option<Published> = read(node, (network, SERVICE, name));
    if old.iter().chain(new).all(|one| one.labels_of.is_some()) {
        return None;
    }
    let members = node.db().members().filter(|member| !member.state.is_gone());
    let counts = members.filter_map(|member| {
        let edit: Edit = read(node, (network, EDIT, &[member.id.as_bytes(), name].concat()))?;
        Some((member.id, *edit.clock.get(&member.id)?))
    });
    let mut clock: SortedMap<_, _> = counts.collect();
    let own = node.id();
    let count = clock.entry(own).or_default();
    *count = u64::saturating_add(*count, 1);
    let edit = Edit { clock, publication: new.map(|one| one.publication.clone()) };
    next_version(node, (network, EDIT, &[own.as_bytes(), name].concat()), Some(edit))
}

/// Lists the services whose last edits conflict.
pub fn overruled(node: &Node) -> Vec<Overruled> {
    let conflicts = by_service(node).into_iter().filter_map(|((network, name), edits)| {
        let current = read::<Published>(node, (network, SERVICE, name)).map(|one| one.publication);
        let mut latest = edits.iter().filter(|&(author, edit)| {
            let mut others = edits.iter().filter(|(other, _)| *other != author);
            others.all(|(_, other)| other.clock.get(author) < edit.clock.get(author))
        });
        let winner = *latest.clone().find(|(_, edit)| edit.publication == current)?.0;
        let loser = *latest.find(|(_, edit)| edit.publication != current)?.0;
        let service = String::from_utf8_lossy(name).into_owned();
        Some(Overruled { network, service, winner, loser })
    });
    conflicts.collect()
}
