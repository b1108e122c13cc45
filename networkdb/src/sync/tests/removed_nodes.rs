//! Tests with far more removed nodes than the limit for other records.

use super::cluster::{Cluster, config, id};
use crate::records::RecordKind;
use crate::sync::*;

const GONE: u16 = 1_000;

/// Returns a configuration whose limits are far below `GONE`, the number of removed nodes in these
/// tests.
fn small(index: usize) -> SyncConfig {
    let mut config = config(index);
    config.limits.cluster_records = 150;
    config.limits.owners = 10;
    config
}

fn unknown_node(number: u16) -> NodeId {
    let mut bytes = [0xee; 16];
    bytes[..2].copy_from_slice(&number.to_be_bytes());
    NodeId::from_bytes(bytes)
}

fn leave(cluster: &mut Cluster, number: u16) {
    cluster.put(0, RecordKind::LEFT, unknown_node(number).as_bytes(), &[1]);
}

#[test]
fn removal_records_that_exceed_a_frame_are_sent_in_parts() {
    let mut cluster = Cluster::with(3, small);
    cluster.isolate(2);
    (0..GONE).for_each(|number| leave(&mut cluster, number));
    cluster.run(2_000);

    let nothing = vec![0; crate::records::store::BUCKETS];
    cluster.nodes[0].sync.take_buckets(id(2), &nothing);
    let digest = cluster.nodes[0].sync.poll_output();
    let Some(Output::Send { message: Message::RecordDigest { buckets, items }, .. }) = digest
    else {
        panic!("no digest but {digest:?}");
    };
    assert!((100..=150).contains(&items.len()), "{} items", items.len());
    assert_eq!(buckets.last(), Some(&u8::MAX), "the digest is marked as partial");

    cluster.heal();
    cluster.deliver(0, 2, Message::RecordDigest { buckets, items });
    for _ in 0..400 {
        cluster.run(10);
        let sync = &cluster.nodes[2].sync;
        let has_all = sync.records(RecordKind::LEFT).count() == usize::from(GONE);
        assert!(has_all || !sync.records_synced(id(0)), "synced before it has all records");
    }
    assert!(cluster.nodes[2].sync.records_synced(id(0)));
    cluster.assert_equal();
    cluster.restart(2);
    cluster.run(1_000);
    cluster.assert_equal();
}

#[test]
fn a_newcomer_that_asks_for_many_gets_them_part_by_part() {
    let mut cluster = Cluster::with(2, small);
    cluster.cut(0, 1);
    cluster.cut(1, 0);
    (0..GONE).for_each(|number| leave(&mut cluster, number));
    cluster.run(1_000);
    cluster.heal();
    // Send node 1's current bucket hashes to node 0 repeatedly. Node 1 is synchronised once no
    // bucket differs.
    for _ in 0..40 {
        let buckets = cluster.nodes[1].sync.records.buckets().to_vec();
        cluster.deliver(1, 0, Message::RecordBuckets { buckets });
        cluster.run(2);
    }
    assert_eq!(cluster.nodes[1].sync.records(RecordKind::LEFT).count(), usize::from(GONE));
    cluster.assert_equal();
}

#[test]
fn records_of_removed_nodes_are_dropped_above_the_limit() {
    for kind in [RecordKind::HOST_ROUTES, RecordKind::KEY_USE, RecordKind::TUNNEL_END] {
        assert_dropped_above_the_limit(kind);
    }
}

fn assert_dropped_above_the_limit(kind: RecordKind) {
    let mut cluster = Cluster::with(2, small);
    let stored = |cluster: &Cluster, index: usize| cluster.nodes[index].sync.records(kind).count();
    for number in 0..20 {
        cluster.put(0, kind, unknown_node(number).as_bytes(), &[7]);
    }
    (0..10).for_each(|number| leave(&mut cluster, number));
    cluster.run(100);
    assert_eq!((stored(&cluster, 0), stored(&cluster, 1)), (20, 20));

    leave(&mut cluster, 10);
    cluster.run(100);
    assert_eq!((stored(&cluster, 0), stored(&cluster, 1)), (9, 9));
    leave(&mut cluster, 11);
    cluster.put(1, kind, unknown_node(3).as_bytes(), &[8]);
    cluster.run(100);
    assert_eq!((stored(&cluster, 0), stored(&cluster, 1)), (8, 8));
    cluster.restart(1);
    assert_eq!(stored(&cluster, 1), 8);
    cluster.run(1_000);
    cluster.assert_equal();
}
