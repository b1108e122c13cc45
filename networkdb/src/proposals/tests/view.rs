//! The rest of the database, as a test node's proposals see it.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::{Definition, NetworkId, NodeId, Vni};
use weft_collections::{SortedMap, SortedSet};

use crate::keys::{Fingerprint, RingJoin};
use crate::proposals::definition_record::{Change, DefinitionJoin, Definitions, DeletedJoin};
use crate::proposals::{RotationStatus, Standing, View};
use crate::records::{Join, Joined, RecordKind};

pub(super) type RecordKey = (RecordKind, Vec<u8>);

/// A test node's stand-in for the rest of the database. All of this state survives a crash.
#[derive(Default)]
pub(super) struct TestView {
    pub(super) members: SortedMap<NodeId, Standing>,
    pub(super) mesh_nodes: SortedSet<NodeId>,
    pub(super) definitions: Definitions,
    pub(super) attached: SortedMap<NetworkId, BTreeSet<NodeId>>,
    pub(super) records: SortedMap<RecordKey, Vec<u8>>,
    /// The first rotation's key, once it has taken effect.
    pub(super) rotated: Option<Fingerprint>,
    /// New keys that this node has not received.
    pub(super) lacks_key: SortedSet<Fingerprint>,
    pub(super) kept: SortedSet<Fingerprint>,
}

impl View for TestView {
    fn forbids(&self, _: &Definition) -> bool {
        false
    }

    fn live(&self) -> Vec<NodeId> {
        let live = self.members.iter().filter(|(_, standing)| **standing == Standing::Live);
        live.map(|(node, _)| *node).collect()
    }

    fn members(&self) -> Vec<NodeId> {
        let gone = |standing: &Standing| *standing == Standing::Gone;
        self.members.iter().filter(|(_, s)| !gone(s)).map(|(node, _)| *node).collect()
    }

    fn is_mesh_node(&self, node: NodeId) -> bool {
        self.mesh_nodes.contains(&node)
    }

    fn standing(&self, node: NodeId) -> Standing {
        self.members.get(&node).copied().unwrap_or(Standing::Unknown)
    }

    fn definitions(&self) -> Box<dyn Iterator<Item = &Definition> + '_> {
        Box::new(self.definitions.iter())
    }

    fn is_defined(&self, network: NetworkId) -> bool {
        self.definitions.is_defined(network)
    }

    fn is_deleted(&self, network: NetworkId) -> bool {
        self.definitions.is_deleted(network)
    }

    fn has_room(&self) -> bool {
        true
    }

    fn was_deleted_with(&self, vni: Vni) -> bool {
        self.definitions.was_deleted_with(vni)
    }

    fn attached(&self, network: NetworkId) -> Vec<NodeId> {
        self.attached.get(&network).into_iter().flatten().copied().collect()
    }

    fn rotation_status(&self, _: u64, key: Fingerprint, _: Fingerprint) -> RotationStatus {
        match self.rotated {
            None if self.lacks_key.contains(&key) => RotationStatus::Early,
            None => RotationStatus::Ready,
            Some(rotated) if rotated == key => RotationStatus::Done,
            Some(_) => RotationStatus::Superseded,
        }
    }

    fn is_in_force(&self, key: Fingerprint) -> bool {
        self.rotated == Some(key)
    }

    fn next_rotation_at(&self) -> Option<Instant> {
        None
    }
}

impl TestView {
    pub(super) fn join(&mut self, (kind, subject): &RecordKey, value: &[u8]) -> Change {
        let key = (*kind, subject.clone());
        let current = self.records.get(&key).map(Vec::as_slice);
        let joined = if *kind == RecordKind::DEFINITION {
            DefinitionJoin.join(current, value)
        } else if *kind == RecordKind::KEYS {
            RingJoin.join(current, value)
        } else {
            DeletedJoin.join(current, value)
        };
        match joined.expect("tests create only valid records") {
            Joined::Unchanged => Change::None,
            Joined::Changed(bytes) => {
                let change = self.definitions.on_record(*kind, subject, &bytes);
                self.records.insert(key, bytes);
                change
            }
        }
    }
}
