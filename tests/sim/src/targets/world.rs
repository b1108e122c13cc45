//! Helpers for the scenarios: cluster setup, writes, and observation of their propagation.

use std::ops::Range;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use weft_api::{NetworkId, NodeId};
use weft_collections::SortedMap;
use weft_networkdb::{Change, MemberEvent, Output};

use super::Tally;
use crate::cluster::Cluster;

/// The network that all hosts are attached to.
pub(super) const NET: NetworkId = NetworkId::from_bytes([1; 16]);
/// The name of the table in which the scenarios write their entries.
pub(super) const TABLE: &str = "peers";
/// The cluster size at which the reference figures of Docker's `NetworkDB` were measured.
pub(super) const NODES: usize = 25;
/// Each host's uplink rate in bytes per second, which equals 1 Gbit/s.
const RATE: u64 = 125_000_000;
/// The size in bytes of each written value. It is close to the size of a real endpoint's record.
const VALUE: usize = 64;

pub(super) fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

pub(super) fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Creates a scenario's random number generator, which is independent of the cluster's generator.
pub(super) fn scenario_rng(seed: u64) -> ChaCha8Rng {
    ChaCha8Rng::seed_from_u64(seed ^ 0x7461_7267_6574_7321)
}

/// Creates an idle LAN cluster: 0.2 to 0.3 ms one way, and 1 Gbit/s per uplink. All hosts are
/// attached to [`NET`], and know each other's attachments.
pub(super) fn local(seed: u64, hosts: usize) -> Cluster {
    let mut cluster = Cluster::new(seed);
    cluster.network.rate = Some(RATE);
    cluster.form(hosts);
    attach(&mut cluster, 0..hosts);
    cluster.run(seconds(3));
    cluster
}

/// Attaches hosts to [`NET`], and waits until all know each other's attachments.
pub(super) fn attach(cluster: &mut Cluster, hosts: Range<usize>) {
    for host in hosts.clone() {
        cluster.act(host, |db, now| db.attach(NET, now)).expect("a host attaches");
    }
    every(cluster, millis(20), seconds(60), "all know who is attached", |c| {
        hosts.clone().all(|host| c.db(host).attached(NET).len() == hosts.len())
    });
}

/// Writes a new entry.
pub(super) fn write(cluster: &mut Cluster, host: usize, key: &str) {
    let value = vec![7; VALUE];
    cluster.act(host, |db, now| db.create_entry(NET, TABLE, key, value, now)).expect("a new key");
}

/// Runs until a condition holds, checking it every `pause`. Returns the time taken.
pub(super) fn every(
    cluster: &mut Cluster,
    pause: Duration,
    timeout: Duration,
    what: &str,
    holds: impl Fn(&Cluster) -> bool,
) -> Duration {
    let begin = cluster.elapsed();
    while !holds(cluster) {
        let took = cluster.elapsed() - begin;
        assert!(took < timeout, "not within {timeout:?}: {what}");
        cluster.run(pause);
    }
    cluster.elapsed() - begin
}

/// Returns whether all running hosts consider each other alive.
pub(super) fn all_alive(cluster: &Cluster) -> bool {
    let running = cluster.running().count();
    cluster.running().all(|host| cluster.alive(host).len() == running)
}

/// Tracks how many hosts have received each entry, and when the last one did.
#[derive(Debug, Default)]
pub(super) struct Observations {
    written: SortedMap<String, Duration>,
    seen: SortedMap<String, (usize, Duration)>,
    /// Failure detections, as (observer, subject, time).
    pub(super) failures: Vec<(usize, usize, Duration)>,
}

impl Observations {
    /// Writes an entry, and tracks its propagation.
    pub(super) fn write(&mut self, cluster: &mut Cluster, host: usize, key: &str) {
        write(cluster, host, key);
        self.written.insert(key.to_owned(), cluster.elapsed());
    }

    /// Processes and consumes the hosts' outputs.
    pub(super) fn look(&mut self, cluster: &mut Cluster, hosts: Range<usize>) {
        let index: SortedMap<_, _> = hosts.clone().map(|host| (cluster.node(host), host)).collect();
        for host in hosts {
            for (at, output) in cluster.take_outputs(host) {
                self.see(host, at, &output, &index);
            }
        }
    }

    /// Processes the hosts' outputs without consuming them.
    pub(super) fn peek(&mut self, cluster: &Cluster, hosts: Range<usize>) {
        let index = SortedMap::new();
        for host in hosts {
            for (at, output) in cluster.outputs(host) {
                self.see(host, *at, output, &index);
            }
        }
    }

    fn see(
        &mut self,
        host: usize,
        at: Duration,
        output: &Output,
        index: &SortedMap<NodeId, usize>,
    ) {
        if let Output::Table(event) = output {
            if event.change == Change::Create && self.written.contains_key(&*event.key) {
                let (count, last) = self.seen.entry(event.key.to_string()).or_default();
                *count += 1;
                *last = at.max(*last);
            }
        } else if let Output::Member(MemberEvent::Failed(node)) = output
            && let Some(subject) = index.get(node)
        {
            self.failures.push((host, *subject, at));
        }
    }

    /// Records each entry's time to reach all `hosts` hosts.
    pub(super) fn note(&self, tally: &mut Tally, of: &'static str, hosts: usize) {
        for (key, written) in &self.written {
            match self.seen.get(key) {
                Some((count, last)) if *count >= hosts => tally.time(of, *last - *written),
                Some(_) | None => tally.count("entries that did not reach all", 1),
            }
        }
    }
}

/// Returns how many records these hosts have received in total, including duplicates.
pub(super) fn copies(cluster: &Cluster, hosts: Range<usize>) -> u64 {
    hosts.map(|host| cluster.db(host).sync_counters().records_in).sum()
}

/// A random duration between two bounds, with microsecond resolution.
pub(super) fn between(rng: &mut ChaCha8Rng, least: Duration, most: Duration) -> Duration {
    let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    Duration::from_micros(rng.random_range(micros(least)..=micros(most)))
}
