//! The decoded entries of the tables that the catalog does not cover.

use std::sync::Arc;

use weft_api::{EndpointId, NetworkId};
use weft_collections::{Shared, SortedMap, SortedSet};
use weft_networkdb::NetworkDb;

use crate::declaration::{DECLARATIONS_TABLE, RankedDeclaration, STOPPING_TABLE};

/// A declaration, and the bytes from which it was decoded.
type Decoded = Arc<(Arc<[u8]>, RankedDeclaration)>;

#[derive(Debug, Clone, Default)]
pub(crate) struct Entries(Shared<SortedMap<NetworkId, Arc<NetworkEntries>>>);

#[derive(Debug, Default)]
struct NetworkEntries {
    /// Includes the containers of failed nodes.
    declarations: SortedMap<EndpointId, Decoded>,
    stopping: SortedSet<EndpointId>,
}

impl Entries {
    /// The tables whose changes need a [`Self::reload`].
    pub(crate) const TABLES: [&str; 2] = [DECLARATIONS_TABLE, STOPPING_TABLE];

    pub(crate) fn is_unchanged_since(&self, earlier: &Self) -> bool {
        self.0.is_unchanged_since(&earlier.0)
    }

    /// Reads a network's tables again, and decodes the entries that have changed.
    pub(crate) fn reload(&mut self, db: &NetworkDb, network: NetworkId) {
        let known = self.0.remove(&network).unwrap_or_default();
        let mut new = NetworkEntries::default();
        for entry in db.walk_counting(network, DECLARATIONS_TABLE) {
            let Ok(id) = entry.key.parse() else { continue };
            let unchanged = known.declarations.get(&id).filter(|it| it.0 == entry.value).cloned();
            let decode = || {
                let value = serde_json::from_slice(&entry.value).ok()?;
                Some(Arc::new((entry.value.clone(), value)))
            };
            new.declarations.extend(unchanged.or_else(decode).map(|it| (id, it)));
        }
        let stopping = db.walk(network, STOPPING_TABLE);
        new.stopping = stopping.filter_map(|entry| entry.key.parse().ok()).collect();
        if !new.declarations.is_empty() || !new.stopping.is_empty() {
            self.0.insert(network, new.into());
        }
    }

    pub(crate) fn declarations(
        &self,
        network: NetworkId,
    ) -> impl Iterator<Item = (EndpointId, &RankedDeclaration)> {
        let all = self.0.get(&network).into_iter().flat_map(|it| &it.declarations);
        all.map(|(id, decoded)| (*id, &decoded.1))
    }

    pub(crate) fn declaration(
        &self,
        network: NetworkId,
        id: EndpointId,
    ) -> Option<&RankedDeclaration> {
        Some(&self.0.get(&network)?.declarations.get(&id)?.1)
    }

    pub(crate) fn is_stopping(&self, network: NetworkId, id: EndpointId) -> bool {
        self.0.get(&network).is_some_and(|it| it.stopping.contains(&id))
    }
}
