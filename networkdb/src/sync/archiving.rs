//! Moves old removal markers into the archive, and drops the records that it replaces (ADR 74).

use std::collections::VecDeque;

use super::message::WireRecord;
use super::output::Output;
use crate::proposals::TOMBSTONE;
use crate::records::store::Store;
use crate::records::{RecordKind, archive};

/// Selects the removal markers that are old enough for the archive.
#[derive(Debug, Default)]
pub(super) struct Archiver {
    /// The markers at the previous garbage collection, sorted.
    previous: Vec<(RecordKind, archive::Item)>,
}

impl Archiver {
    /// Returns the additions to pages for the markers that are unchanged since the previous call.
    pub(super) fn take_due(&mut self, store: &Store) -> Vec<WireRecord> {
        if !store.is_archiving() {
            return Vec::new();
        }
        let (due, recent): (Vec<_>, _) =
            store.markers().into_iter().partition(|it| self.previous.binary_search(it).is_ok());
        self.previous = recent;
        let mut pages: Vec<WireRecord> = Vec::new();
        for (kind, (subject, entry)) in due {
            match pages.last_mut().filter(|page| page.kind == kind && page.subject == subject) {
                Some(page) => page.state.extend(entry),
                None => pages.push(WireRecord { kind, subject, state: entry }),
            }
        }
        pages
    }
}

/// Drops the records that a merged page replaces. If this node has missed a removal, that removal
/// is reported like a received marker. Records of other kinds have no effect.
pub(super) fn apply_page(store: &mut Store, page: &WireRecord, outputs: &mut VecDeque<Output>) {
    if page.kind == RecordKind::ARCHIVED_NETWORKS {
        for (network, _) in archive::networks(&page.state) {
            let parts = store.drop_parts(network);
            let was_missed = !parts.is_empty();
            let writes = parts.into_iter().chain(store.drop_archived_deletion(network));
            outputs.extend(writes.map(Output::Persist));
            if was_missed {
                let (subject, state) = (network.as_bytes().to_vec(), TOMBSTONE.to_vec());
                outputs.push_back(Output::Record { kind: RecordKind::DELETED, subject, state });
            }
        }
    } else if page.kind == RecordKind::ARCHIVED_RECORDS {
        let (writes, missed) = store.drop_archived_records(&page.subject);
        outputs.extend(writes.into_iter().map(Output::Persist));
        for (kind, subject) in missed {
            outputs.push_back(Output::Record { kind, subject: subject.into(), state: Vec::new() });
        }
    }
}
