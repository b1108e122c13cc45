//! Compact storage for the cluster-wide records that mark nodes as departed or removed with
//! `weft forget`. These records accumulate for the lifetime of the cluster and carry no data, so
//! each is stored as just its kind and the node id.

use weft_collections::SortedSet;

use super::RecordKind;
use crate::proposals::TOMBSTONE;

/// Maximum number of removed nodes: 2,097,152, so that one hash bucket of them fits in a frame.
/// Beyond it, nodes cannot be removed and stay listed as failed.
pub(crate) const GONE_MAX: usize = 1 << 21;

type Id = [u8; 16];

/// The nodes that left the cluster or were removed with `weft forget`.
#[derive(Debug, Default)]
pub(crate) struct Gone(SortedSet<(RecordKind, Id)>);

impl Gone {
    /// Returns whether a cluster-wide record marks a node as removed, and so can be stored here as
    /// just a node id. Other records are stored in full.
    pub(crate) fn takes(kind: RecordKind, subject: &[u8], state: &[u8]) -> bool {
        let of_gone = kind == RecordKind::LEFT || kind == RecordKind::FORGOTTEN;
        of_gone && subject.len() == size_of::<Id>() && state == TOMBSTONE
    }

    /// Stores a cluster-wide record that marks a node as removed. [`Self::takes`] must be true for
    /// the record.
    pub(crate) fn insert(&mut self, kind: RecordKind, subject: &[u8]) {
        let Ok(id) = subject.try_into() else { return };
        self.0.insert((kind, id));
    }

    pub(crate) fn get(&self, kind: RecordKind, subject: &[u8]) -> Option<&'static [u8]> {
        let id: Id = subject.try_into().ok()?;
        let is_removal = kind == RecordKind::LEFT || kind == RecordKind::FORGOTTEN;
        (is_removal && self.0.contains(&(kind, id))).then_some(TOMBSTONE.as_slice())
    }

    /// Returns whether a node is removed.
    pub(crate) fn has(&self, subject: &[u8]) -> bool {
        [RecordKind::LEFT, RecordKind::FORGOTTEN]
            .iter()
            .any(|kind| self.get(*kind, subject).is_some())
    }

    pub(crate) fn of_kind(&self, kind: RecordKind) -> impl Iterator<Item = (&[u8], &[u8])> + '_ {
        let all = self.0.range((kind, [0; 16])..=(kind, [u8::MAX; 16]));
        all.map(|(_, id)| (id.as_slice(), TOMBSTONE.as_slice()))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (RecordKind, &[u8], &[u8])> + '_ {
        self.0.iter().map(|(kind, id)| (*kind, id.as_slice(), TOMBSTONE.as_slice()))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}
