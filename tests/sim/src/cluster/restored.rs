//! Starts hosts from prepared disks, which are damaged or already list all members.

use weft_api::{Space, Write};
use weft_networkdb::NetworkDb;

use super::{Cluster, Disk};
use rand::Rng;

impl Cluster {
    /// Creates a cluster of `n` hosts that start at once, as after a power failure. Each host's
    /// disk already lists all members. To save memory, the disks discard all later writes.
    pub fn restored(seed: u64, n: usize) -> Self {
        Self::restored_in_part(Self::new(seed), n, n)
    }

    /// Like `restored`, but fills an empty cluster and starts only the first `running` hosts.
    pub fn restored_in_part(mut cluster: Self, n: usize, running: usize) -> Self {
        let mut lines = Vec::new();
        for _ in 0..n {
            let host = cluster.add();
            let disk = &cluster.hosts[host].disk;
            lines.extend(disk.of(Space::Members).map(|(key, value)| Write {
                space: Space::Members,
                key: key.to_vec(),
                value: Some(value.to_vec()),
            }));
            cluster.crash(host);
        }
        cluster.forgets = true;
        for host in 0..running {
            lines.iter().for_each(|line| cluster.hosts[host].disk.apply(line.clone()));
            cluster.start(host);
            cluster.hosts[host].disk = Disk::default();
        }
        cluster
    }

    /// Starts a stopped host. Returns false if its disk cannot be loaded.
    pub fn starts(&mut self, host: usize) -> bool {
        let mut seed = [0; 32];
        self.rng.fill_bytes(&mut seed);
        let nonce = self.rng.next_u64();
        let config = self.hosts[host].boot(self.cluster, nonce, seed, &self.limits, &self.timing);
        let records = self.hosts[host].disk.records();
        let Ok(db) = NetworkDb::new(config, records, self.now) else { return false };
        self.hosts[host].db = Some(db);
        self.drain(host);
        true
    }
}
