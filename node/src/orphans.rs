//! What a crash left without an endpoint: allocations, own entries and attachments.
//!
//! Allocations are given back at once. Entries and attachments wait until the tables are in step:
//! on a disk that was rolled back they are not the latest that this node wrote, and what it wrote
//! now would pass for that. By then it has heard what it lacks, and is a member no more.

use std::collections::BTreeSet;
use std::time::Instant;

use weft_api::{EndpointId, NetworkId};
use weft_ipam::{Fate, Purpose};
use weft_networkdb::Entry;
use weft_overlay::PEER_TABLE;

use crate::endpoints::Reply;
use crate::node::Node;
use crate::{HOSTNAMES_TABLE, NAMES_TABLE};

impl Node {
    /// Deletes what no endpoint needs. To be called when the tables are in step.
    pub fn delete_strays(&mut self, now: Instant) {
        for network in self.db.own_attachments() {
            self.delete_strays_of(network, now);
            if !self.endpoints.usages.contains_key(&network) {
                self.part_with(network, None, Ok(Reply::Done), now);
            }
        }
        self.settle(now);
    }

    pub(crate) fn delete_strays_of(&mut self, network: NetworkId, now: Instant) {
        for table in [PEER_TABLE, HOSTNAMES_TABLE, NAMES_TABLE] {
            let entries = self.db.walk_counting(network, table).into_iter();
            let strays: Vec<Entry> = entries.filter(|entry| self.is_stray(entry)).collect();
            for entry in strays {
                // It stands, and is this node's.
                drop(self.db.delete_entry(network, table, &entry.key, now));
            }
        }
    }

    /// Tells whether this node wrote an entry for an endpoint that does not need it.
    pub(crate) fn is_stray(&self, entry: &Entry) -> bool {
        let is_named = &*entry.table == NAMES_TABLE;
        let id = if is_named {
            std::str::from_utf8(&entry.value).ok().and_then(|text| text.parse().ok())
        } else {
            entry.key.parse().ok()
        };
        let is_needed = |id: EndpointId| {
            self.endpoints.life(id).is_some_and(|life| {
                // One that joins finds its entry there.
                let joins = life.endpoint.sandbox.is_some() || life.doing.is_some();
                is_named || joins
            })
        };
        entry.owner == self.id && !id.is_some_and(is_needed)
    }

    /// Gives back addresses of endpoints that never came to be, and blocks of such networks.
    pub(crate) fn release_orphans(&mut self, now: Instant) {
        let booked: BTreeSet<EndpointId> =
            self.endpoints.bookings().map(|booking| booking.endpoint).collect();
        for (space, address, purpose) in self.ipam.endpoint_allocations() {
            let Purpose::Endpoint(id) = &purpose else { continue };
            if self.endpoints.life(*id).is_none() && !booked.contains(id) {
                self.ipam.release(space, address, &purpose, now);
            }
        }
        for block in self.ipam.pending_blocks() {
            self.ipam.return_block(block, Fate::Unused, now);
        }
    }
}
