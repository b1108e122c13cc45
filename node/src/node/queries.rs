//! What the [`State`](crate::State) does not have: secrets, statistics that change with every
//! packet, and the undecoded tables of drivers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use weft_api::{NetworkId, NodeId};
use weft_networkdb::{
    Counters, DurationHistogram, Entry, Key, KeyRing, KeyStatus, Probing, Symptoms,
};

use super::{Node, counters};
use crate::limits;

impl Node {
    /// Returns the counters of the replicated database and of the address allocator, by name.
    pub fn counters(&self) -> std::collections::BTreeMap<String, u64> {
        counters::of(&self.db, &self.ipam)
    }

    /// Returns the use of each cluster-wide limit.
    pub fn usage(&self) -> [limits::Usage; 5] {
        limits::usage(&self.state, &self.db, &self.ipam)
    }

    /// Returns a table as a network driver needs it: with the entries of failed nodes, and with
    /// those from the stored catalog. [`crate::Effect::Table`] reports the changes to all of them.
    pub fn driver_entries(&self, network: NetworkId, table: &str) -> Vec<Entry> {
        self.state.tracker.entries(&self.db, network, table)
    }

    /// Returns the cluster's keys.
    pub fn key_ring(&self) -> &KeyRing {
        self.db.key_ring()
    }

    /// Returns which members have each key.
    pub fn keys(&self) -> Vec<KeyStatus> {
        self.db.keys()
    }

    /// Returns the address of the peer that reported this node's removal or rollback.
    pub fn told_by(&self) -> Option<SocketAddr> {
        self.db.told_by()
    }

    /// Returns the numbers of recent gossip probes that were sent and missed.
    pub fn probes(&self) -> (u32, u32) {
        self.db.probes()
    }

    /// Returns the statistics of gossip's probes.
    pub fn probing(&self) -> &Probing {
        self.db.probing()
    }

    /// Returns how long this node's writes took to reach the peers.
    pub fn write_spread(&self) -> &DurationHistogram {
        self.db.write_spread()
    }

    /// Returns how often a member has returned recently, if it is flapping.
    pub fn flapping(&self, node: NodeId, symptoms: Symptoms, now: Instant) -> Option<u32> {
        self.db.flapping(node, symptoms, now)
    }

    /// Returns whether a node was just refused because its address is unreachable.
    pub fn has_failed_dial_back(&self) -> bool {
        self.db.has_failed_dial_back()
    }

    /// Returns the names of a network's tables.
    pub fn tables(&self, network: NetworkId) -> Vec<Arc<str>> {
        self.db.tables(network)
    }

    /// Returns an entry, unless its node has failed.
    pub fn entry(&self, network: NetworkId, table: &str, key: &str) -> Option<Entry> {
        self.db.entry(network, table, key)
    }

    /// Returns a table's entries, without those of failed nodes.
    pub fn walk(&self, network: NetworkId, table: &str) -> impl Iterator<Item = Entry> + '_ {
        self.db.walk(network, table)
    }

    /// Returns a table's entries, with those of failed nodes.
    pub fn walk_counting(&self, network: NetworkId, table: &str) -> Vec<Entry> {
        self.db.walk_counting(network, table)
    }

    /// Returns the operator's key, if a join has shown that this node must be readmitted with it.
    pub fn readmission_key(&self) -> Option<&Key> {
        weft_networkdb::readmission_key(&self.db)
    }

    /// Returns the counters of gossip's packets.
    pub fn gossip_counters(&self) -> &Counters {
        self.db.counters()
    }

    /// Returns the number of table records that peers have sent.
    pub fn records_received(&self) -> u64 {
        self.db.sync_counters().records_in
    }
}
