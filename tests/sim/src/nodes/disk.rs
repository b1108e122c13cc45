//! Disks that are lost, rolled back or cloned.

use weft_api::{Space, Write};

use super::host::Identity;
use super::{Mutation, Nodes};
use crate::cluster::Disk;

/// A copy of a disk's contents.
pub struct Snapshot {
    disk: Disk,
    identity: Option<Identity>,
}

impl Nodes {
    /// Returns a snapshot of a host's disk.
    pub fn snapshot(&self, host: usize) -> Snapshot {
        let there = &self.hosts[host];
        Snapshot { disk: there.disk.clone(), identity: there.identity }
    }

    /// Stops a host's agent, and wipes its disk and kernel state. The host may join as a new node.
    pub fn lose_disk(&mut self, host: usize) {
        self.note_on(host, "loses its disk");
        self.ledger.tally.disks_lost += 1;
        self.distrust(host);
        self.hosts[host].disk = Disk::default();
        self.hosts[host].identity = None;
        self.hosts[host].is_stale = false;
    }

    /// Restarts a host's agent from an earlier snapshot, including its boot counter.
    pub fn roll_back(&mut self, host: usize, before: &Snapshot) {
        self.note_on(host, "starts from an older disk");
        self.ledger.tally.disks_rolled_back += 1;
        self.distrust(host);
        // Behind a partition, the node can transfer address ranges a second time.
        self.ledger.allowance.forced |= self.is_split();
        let mut disk = before.disk.clone();
        if self.planted.is(Mutation::KeepsHistory) {
            let records = self.hosts[host].disk.of(Space::Node);
            for (key, value) in records.filter(|(key, _)| key.starts_with(b"history/own/")) {
                let (key, value) = (key.to_vec(), Some(value.to_vec()));
                disk.apply(Write { space: Space::Node, key, value });
            }
        }
        self.start_from(host, &Snapshot { disk, identity: before.identity });
    }

    /// Starts a non-member host from a copy of another host's disk.
    pub fn clone_disk(&mut self, from: usize, to: usize) {
        self.note_on(to, format!("starts from a copy of the disk of host {from}"));
        self.ledger.tally.disks_cloned += 1;
        let copy = self.snapshot(from);
        self.mistrust(from);
        self.distrust(to);
        self.start_from(to, &copy);
    }

    fn start_from(&mut self, host: usize, snapshot: &Snapshot) {
        let there = &mut self.hosts[host];
        there.disk = snapshot.disk.clone();
        there.identity = snapshot.identity;
        there.is_stale = true;
        self.ledger.copied.extend(there.id());
        self.restart(host);
    }

    /// Stops a host's agent, removes its kernel state, and excludes its disk from invariant checks.
    fn distrust(&mut self, host: usize) {
        if self.hosts[host].process.is_some() {
            self.drop_process(host);
        }
        self.mistrust(host);
        self.sweep(host);
    }

    fn mistrust(&mut self, host: usize) {
        self.ledger.allowance.disks_lost = true;
        self.ledger.allowance.ranges_left = true;
        // State that existed only on this disk is lost, so relax the checks as for a partition.
        self.partitioned();
        let bound = self.hosts[host].bound();
        self.ledger.discount(host, &bound);
        self.hosts[host].is_stale = true;
    }
}
