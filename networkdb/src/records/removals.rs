//! An index of the deleted networks and of the archive's pages, which snapshots can share.

use std::sync::Arc;

use weft_api::NetworkId;
use weft_collections::{SortedMap, SortedSet};

use super::store::key_hash;
use super::{RecordKind, archive};

#[derive(Debug, Clone, Default)]
pub(crate) struct Removals {
    /// The networks whose deletion is not archived yet.
    deleted: SortedSet<NetworkId>,
    network_pages: SortedMap<Vec<u8>, Arc<[u8]>>,
    record_pages: SortedMap<Vec<u8>, Arc<[u8]>>,
}

impl Removals {
    /// The kinds of record that the index covers.
    pub(super) const KINDS: [RecordKind; 3] =
        [RecordKind::DELETED, RecordKind::ARCHIVED_NETWORKS, RecordKind::ARCHIVED_RECORDS];

    /// Follows a change of a record of one of [`Self::KINDS`]. `None` means that it was dropped.
    pub(super) fn set(&mut self, kind: RecordKind, subject: &[u8], state: Option<Arc<[u8]>>) {
        if kind == RecordKind::DELETED {
            let Ok(network) = subject.try_into().map(NetworkId::from_bytes) else { return };
            self.deleted.remove(&network);
            return self.deleted.extend(state.map(|_| network));
        }
        let is_of_networks = kind == RecordKind::ARCHIVED_NETWORKS;
        let pages = if is_of_networks { &mut self.network_pages } else { &mut self.record_pages };
        pages.remove(subject);
        pages.extend(state.map(|page| (subject.to_vec(), page)));
    }

    pub(crate) fn is_deleted(&self, network: NetworkId) -> bool {
        self.deleted.contains(&network) || self.has_archived_network(network, &[])
    }

    pub(super) fn has_archived_network(&self, network: NetworkId, vnis: &[[u8; 4]]) -> bool {
        let page = self.network_pages.get(&archive::network_page(network)[..]);
        page.is_some_and(|page| archive::has_network(page, network, vnis))
    }

    pub(crate) fn removed_version(
        &self,
        network: NetworkId,
        kind: RecordKind,
        subject: &[u8],
    ) -> Option<u64> {
        let key = key_hash(kind, subject);
        archive::removed_version(self.record_pages.get(&archive::record_page(network, key))?, key)
    }
}
