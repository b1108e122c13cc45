//! Tracks which flows to published services and virtual IPs a NAT update may have made invalid.
//!
//! Each address family has its own table and transaction, so an update can succeed for only one of
//! them. A flow is therefore checked against the table of its own family.

use std::net::IpAddr;

use weft_collections::{SortedMap, SortedSet};

use super::access::{Destination, ValidFlows};
use super::message::Family;

#[derive(Debug, Default)]
pub(crate) struct StaleFlows {
    /// What each table translates. A family is missing until its table has been read.
    tables: SortedMap<Family, SortedMap<Destination, ValidFlows>>,
    /// The destinations whose conntrack entries must be checked.
    pending: SortedSet<(Family, Destination)>,
}

impl StaleFlows {
    pub(super) fn has_table(&self, family: Family) -> bool {
        self.tables.contains_key(&family)
    }

    /// Records destinations that a table may have, with unknown backends.
    pub(super) fn add_unknown(&mut self, family: Family, found: impl Iterator<Item = Destination>) {
        let table = self.tables.entry(family).or_default();
        found.for_each(|destination| _ = table.entry(destination).or_default());
    }

    /// Records a table's new contents, and returns its previous destinations.
    pub(super) fn replace(
        &mut self,
        family: Family,
        now: SortedMap<Destination, ValidFlows>,
    ) -> Vec<Destination> {
        let before = self.tables.remove(&family).unwrap_or_default();
        for destination in before.keys().chain(now.keys()) {
            let both = before.get(destination).zip(now.get(destination));
            if !both.is_some_and(|(before, now)| now.includes(before)) {
                self.pending.insert((family, *destination));
            }
        }
        self.tables.insert(family, now);
        before.into_keys().collect()
    }

    /// Makes all destinations pending, for flows that started while rules were missing.
    pub(crate) fn mark_all(&mut self) {
        for (family, table) in &self.tables {
            self.pending.extend(table.keys().map(|destination| (*family, *destination)));
        }
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(crate) fn clear_pending(&mut self) {
        self.pending.clear();
    }

    /// Whether a pending destination rejects a flow's client or backend. `goes_to` selects the
    /// destinations that match the flow.
    pub(super) fn contains(
        &self,
        client: IpAddr,
        backend: IpAddr,
        goes_to: impl Fn(&Destination) -> bool,
    ) -> bool {
        let family = Family::of(client);
        let Some(table) = self.tables.get(&family) else { return false };
        self.pending.iter().any(|(pending_family, destination)| {
            *pending_family == family
                && goes_to(destination)
                && !table.get(destination).is_some_and(|valid| valid.contains(client, backend))
        })
    }
}
