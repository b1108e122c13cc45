//! One node is isolated for 30 s while all nodes write, and is then reconnected.

use rand::RngExt;

use super::tally::{Finding, Tally};
use super::world::{
    NET, NODES, TABLE, all_alive, between, local, millis, scenario_rng, seconds, write,
};
use crate::cluster::Cluster;

const ISOLATION_SECONDS: u64 = 30;

pub(super) fn run(seed: u64) -> Tally {
    let mut rng = scenario_rng(seed);
    let mut tally = Tally::default();
    let mut cluster = local(seed, NODES);
    let isolated = rng.random_range(0..NODES);
    let others: Vec<usize> = (0..NODES).filter(|host| *host != isolated).collect();
    cluster.network.split(&[isolated], &others);
    let back = cluster.elapsed() + seconds(ISOLATION_SECONDS);
    let mut entries = 0;
    while cluster.elapsed() < back {
        let host = if entries % 4 == 0 { isolated } else { rng.random_range(0..NODES) };
        write(&mut cluster, host, &format!("key-{entries}"));
        entries += 1;
        cluster.run(between(&mut rng, millis(100), millis(300)));
    }
    let (contact, whole) = heal_and_wait(&mut cluster, |c| all_alive(c) && has_all(c, entries));
    tally.time("contact", contact);
    tally.time("whole", whole);
    tally
}

/// Returns whether every host has exactly `entries` entries.
pub(super) fn has_all(cluster: &Cluster, entries: usize) -> bool {
    cluster.running().all(|host| cluster.db(host).walk(NET, TABLE).count() == entries)
}

/// Ends the partition. Returns the time until the first packet crosses a restored link, and the
/// time from that packet until convergence.
pub(super) fn heal_and_wait(
    cluster: &mut Cluster,
    converged: impl Fn(&Cluster) -> bool,
) -> (std::time::Duration, std::time::Duration) {
    cluster.contact = None;
    cluster.network.heal();
    let healed = cluster.now();
    let end = cluster.elapsed() + seconds(180);
    while !(cluster.contact.is_some() && converged(cluster)) {
        assert!(cluster.elapsed() < end, "not converged three minutes after the heal");
        cluster.run(millis(5));
    }
    let contact = cluster.contact.unwrap_or(healed);
    (contact - healed, cluster.now() - contact)
}

pub(super) fn judge(tally: &Tally) -> Vec<Finding> {
    let spread = tally.spread("whole");
    vec![
        Finding::judged(
            "a node cut off for 30 s: whole again after first contact",
            "<= 2 s",
            "moby#53141: never; 30 s",
            spread.to_string(),
            spread.samples > 0 && spread.max <= seconds(2),
        ),
        Finding::told(
            "  of it, first contact after the heal",
            "",
            tally.spread("contact").to_string(),
        ),
    ]
}
