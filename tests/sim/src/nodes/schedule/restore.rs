//! Restores a host from a backup behind a partition, and keeps it working before it meets a peer.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::millis;
use super::turn::Scheduler;
use crate::nodes::Crash;
use crate::nodes::disk::Snapshot;

impl Scheduler<'_> {
    /// Runs one restore. Some peers miss the host's last writes, and are the first that it meets.
    /// The partition ends before this returns.
    pub(super) fn restore(&mut self, host: usize, backup: &Snapshot) {
        let others = (0..self.nodes.len()).filter(|other| *other != host);
        let (uninformed, informed): (Vec<_>, Vec<_>) =
            others.partition(|_| self.rng.random_bool(0.3));
        self.nodes.split(&uninformed, &[&informed[..], &[host]].concat());
        self.work(host, 4);
        if !self.nodes.members().any(|member| member == host) {
            return self.nodes.heal();
        }
        self.nodes.split(&[host], &informed);
        self.nodes.roll_back(host, backup);
        self.work(host, 8);
        self.nodes.heal();
        self.nodes.split(&[&uninformed[..], &[host]].concat(), &informed);
        self.work(host, 4);
        self.nodes.heal();
    }

    /// Attaches, detaches and restarts on a host, up to `most` times.
    fn work(&mut self, host: usize, most: u32) {
        for _ in 0..self.rng.random_range(0..=most) {
            if !self.nodes.members().any(|member| member == host) {
                return;
            }
            match self.rng.random_range(0..6) {
                0 => {
                    self.nodes.crash(host, Crash::Now);
                    self.nodes.restart(host);
                }
                1 => {
                    if let Some((endpoint, _)) = self.nodes.endpoints(host).choose(self.rng) {
                        self.nodes.detach(host, *endpoint);
                    }
                }
                _ => {
                    if let Some(network) = self.network(host) {
                        self.nodes.attach(host, network);
                    }
                }
            }
            // A restarted node allocates nothing until it has tried to reach each peer.
            self.nodes.run(Duration::from_secs(1) + millis(self.rng.random_range(0..4000)));
        }
    }
}
