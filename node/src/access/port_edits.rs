//! Detects concurrent commands that changed a service's published ports.
//!
//! The service's record keeps only the winner. Each node therefore also records its last edit, with
//! a version vector. Labels need none, because all nodes rank them in the same way.

use crdts::{CmRDT, VClock};
use weft_api::{NetworkId, NodeId};
use weft_collections::SortedMap;

use super::Published;
use crate::records::{PortEdit, RecordWrite};
use crate::state::State;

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

/// Lists each service's last edit by each member.
fn by_service(state: &State) -> SortedMap<(NetworkId, String), SortedMap<NodeId, &PortEdit>> {
    let mut all = SortedMap::<_, SortedMap<_, _>>::new();
    for ((network, author, name), edit) in state.records.port_edits.iter(state) {
        if state.member(*author).is_some_and(|member| !member.state.is_gone()) {
            all.entry((*network, name.clone())).or_default().insert(*author, edit);
        }
    }
    all
}

/// Records that this node replaces a service's published ports.
pub(super) fn next(
    state: &State,
    service @ (network, name): &(NetworkId, String),
    new: Option<&Published>,
) -> Option<RecordWrite> {
    let (edits, old) = (&state.records.port_edits, state.records.published.get(service));
    if old.into_iter().chain(new).all(|one| one.labels_of.is_some()) {
        return None;
    }
    let mut clock = VClock::new();
    for author in state.members().filter(|member| !member.state.is_gone()).map(|it| it.id) {
        if let Some(edit) = edits.get(&(*network, author, name.clone())) {
            clock.apply(edit.clock.dot(author));
        }
    }
    clock.apply(clock.inc(state.id()));
    let edit = PortEdit { clock, publication: new.map(|one| one.publication.clone()) };
    Some(edits.put(&(*network, state.id(), name.clone()), Some(&edit)))
}

/// Lists the services whose last edits conflict.
pub fn overruled(state: &State) -> Vec<Overruled> {
    let conflicts = by_service(state).into_iter().filter_map(|(key, edits)| {
        let current = state.records.published.get(&key).map(|one| one.publication.clone());
        let mut latest = edits.iter().filter(|&(author, edit)| {
            let mut others = edits.iter().filter(|(other, _)| *other != author);
            others.all(|(_, other)| other.clock.get(author) < edit.clock.get(author))
        });
        let winner = *latest.clone().find(|(_, edit)| edit.publication == current)?.0;
        let loser = *latest.find(|(_, edit)| edit.publication != current)?.0;
        let (network, service) = key;
        Some(Overruled { network, service, winner, loser })
    });
    conflicts.collect()
}
