//! Deletes the allocations, table entries and attachments that a crash left without an endpoint.
//!
//! Allocations are released immediately. Entries and attachments are deleted only after the tables
//! are synced with the peers. If the disk was rolled back, peers have later writes of this node
//! that the disk lacks, and deletions would be mistaken for those lost writes. The sync detects
//! such a rollback, after which the node is no longer a member and writes nothing.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::{EndpointId, NetworkId};
use weft_ipam::{Purpose, ReturnReason};
use weft_networkdb::Entry;
use weft_planner::PEER_TABLE;

use crate::declaration::{DECLARATIONS_TABLE, STOPPING_TABLE};
use crate::endpoints::Reply;
use crate::node::Node;
use crate::{HOSTNAMES_TABLE, NAMES_TABLE};

/// The tables whose keys are endpoint ids. A leftover entry would keep this node attached to the
/// network, which could then never be deleted.
const ENDPOINT_TABLES: [&str; 4] =
    [PEER_TABLE, HOSTNAMES_TABLE, DECLARATIONS_TABLE, STOPPING_TABLE];

impl Node {
    /// Deletes this node's replicated table entries that no endpoint needs, and detaches from
    /// unused networks. Call it once the tables are synced.
    pub fn delete_strays(&mut self, now: Instant) {
        for network in self.db.own_attachments() {
            self.delete_orphans_of(network, now);
            if !self.state.endpoints.usages.contains_key(&network) {
                self.detach_if_unused(network, None, Ok(Reply::Done), now);
            }
        }
        self.settle(now);
    }

    /// Removes an endpoint that has no sandbox after a restart from this node's catalog, and
    /// schedules the deletion of its table entries.
    pub(crate) fn note_lost(&mut self, network: NetworkId, id: EndpointId) {
        if self.state.catalog().container(network, id).is_some() {
            self.state.tracker.remove(&self.db, network, id);
            self.lost.entry(network).or_default().insert(id);
        }
    }

    /// Reverts [`Self::note_lost`] for an endpoint that has joined a new sandbox.
    pub(crate) fn note_rejoined(&mut self, network: NetworkId, id: EndpointId) {
        if self.lost.get_mut(&network).is_some_and(|lost| lost.remove(&id)) {
            self.state.tracker.reload(&self.db, network, |endpoint, _| endpoint == id);
        }
    }

    /// Deletes the lost endpoints' entries in each network whose tables have been compared with a
    /// peer's. Returns whether there was such a network.
    pub(crate) fn withdraw_lost(&mut self, now: Instant) -> bool {
        let synced: Vec<_> = self.lost.extract_if(.., |id, _| self.db.is_compared(*id)).collect();
        for (network, lost) in &synced {
            lost.iter().for_each(|id| self.withdraw(*network, *id, now));
        }
        !synced.is_empty()
    }

    /// Deletes the entries that announce an endpoint to the peers.
    pub(crate) fn withdraw(&mut self, network: NetworkId, id: EndpointId, now: Instant) {
        let entries = ENDPOINT_TABLES.map(|table| (table.to_owned(), id.to_string()));
        self.unpublish(network, entries.into(), now);
    }

    pub(crate) fn delete_orphans_of(&mut self, network: NetworkId, now: Instant) {
        for table in ENDPOINT_TABLES.into_iter().chain([NAMES_TABLE]) {
            let entries = self.db.walk_counting(network, table).into_iter();
            let orphans = entries.filter(|entry| self.is_orphan(entry));
            let keys = orphans.map(|entry| (table.to_owned(), entry.key.to_string())).collect();
            self.unpublish(network, keys, now);
        }
    }

    /// Whether this node wrote the entry for an endpoint that no longer exists or no longer needs
    /// the entry.
    pub(crate) fn is_orphan(&self, entry: &Entry) -> bool {
        let is_named = &*entry.table == NAMES_TABLE;
        let id = if is_named {
            std::str::from_utf8(&entry.value).ok().and_then(|text| text.parse().ok())
        } else {
            entry.key.parse().ok()
        };
        let is_needed = |id: EndpointId| {
            self.state.endpoints.life(id).is_some_and(|life| {
                // An endpoint with a command in progress may be about to join a sandbox, and would
                // then need the table entry. So keep its entry too.
                let joins = life.endpoint.sandbox.is_some() || life.transition.is_some();
                is_named || joins
            })
        };
        entry.owner == self.id && !id.is_some_and(is_needed)
    }

    /// Releases the addresses, subnet pools and VNIs that were allocated for endpoints and networks
    /// whose creation did not complete.
    pub(crate) fn release_orphans(&mut self, now: Instant) {
        let reserved: BTreeSet<EndpointId> =
            self.state.endpoints.bookings().map(|booking| booking.endpoint).collect();
        for (space, address, purpose) in self.ipam.endpoint_allocations() {
            let Purpose::Endpoint(id) = &purpose else { continue };
            if self.state.endpoints.life(*id).is_none() && !reserved.contains(id) {
                self.ipam.release(space, address, &purpose, now);
            }
        }
        for block in self.ipam.pending_blocks() {
            self.ipam.return_block(block, ReturnReason::Unused, now);
        }
    }
}
