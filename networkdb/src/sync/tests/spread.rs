//! Tests of the time until all peers acknowledge a write, as measured by its owner.

use std::time::Duration;

use super::cluster::Cluster;

/// Writes an entry on node 0. Returns how many new samples of the time until all peers acknowledge
/// a write were recorded, and their sum.
fn spread(cluster: &mut Cluster, key: &str, then: impl Fn(&mut Cluster)) -> (u64, Duration) {
    let before = cluster.nodes[0].sync.write_spread().clone();
    cluster.create(0, key, "1");
    then(cluster);
    let after = cluster.nodes[0].sync.write_spread();
    (after.count() - before.count(), after.sum() - before.sum())
}

#[test]
fn write_latency_ends_with_the_last_acknowledgement() {
    let mut cluster = Cluster::attached(4);
    let (count, took) = spread(&mut cluster, "a", |cluster| cluster.run(500));
    assert_eq!(count, 1);
    assert!((100..125).contains(&took.as_millis()), "asked after 100 ms, they answer: {took:?}");
    let (count, took) = spread(&mut cluster, "b", |cluster| {
        cluster.isolate(2);
        cluster.run(2_000);
        assert!(cluster.value(2, "b").is_none() && cluster.value(3, "b").is_some());
        cluster.heal();
        cluster.run(3_000);
    });
    assert_eq!(count, 1, "retries do not count the write again");
    assert!((2_000..3_500).contains(&took.as_millis()), "{took:?}");
}
