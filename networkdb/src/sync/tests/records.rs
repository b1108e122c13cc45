//! Tests of the replication and storage of cluster-wide records.

use std::time::Duration;

use super::cluster::{Cluster, NET, config, id};
use crate::records::{RecordError, RecordKind};
use crate::sync::*;
use crate::table::Cause;

const KIND: RecordKind = RecordKind::RANGES;

#[test]
fn a_record_reaches_every_member_attached_or_not() {
    let mut cluster = Cluster::of(4);
    cluster.run(100);
    cluster.put(0, KIND, b"s", &[3, 1]);
    cluster.run(5);
    for node in &cluster.nodes {
        assert_eq!(node.sync.record(KIND, b"s"), Some([1, 3].as_slice()));
    }
}

#[test]
fn a_lost_record_is_found_by_hash() {
    let mut cluster = Cluster::of(3);
    cluster.run(100);
    cluster.put(0, KIND, b"s", &[1]);
    cluster.run(1);
    cluster.isolate(2);
    cluster.put(0, KIND, b"s", &[2]);
    cluster.put(2, KIND, b"s", &[9]);
    cluster.run(50);
    cluster.heal();
    cluster.run(2_500);
    for node in &cluster.nodes {
        assert_eq!(node.sync.record(KIND, b"s"), Some([1, 2, 9].as_slice()));
        assert_eq!(node.sync.records.root(), node.sync.records.recomputed_root());
    }
}

#[test]
fn many_records_reach_a_newcomer_and_then_it_is_synced_with_everybody() {
    let mut cluster = Cluster::of(4);
    cluster.isolate(3);
    for index in 0..2_000u16 {
        cluster.put(usize::from(index % 3), KIND, &index.to_be_bytes(), &[7; 40]);
    }
    cluster.run(2_000);
    assert!(!cluster.nodes[3].sync.records_synced(id(0)));
    cluster.heal();
    cluster.run(2_500);
    assert_eq!(cluster.nodes[3].sync.records(KIND).count(), 2_000);
    for other in 0..3 {
        assert!(cluster.nodes[3].sync.records_synced(id(other)), "with {other}");
    }
}

#[test]
fn records_survive_a_restart_and_are_synced_again() {
    let mut cluster = Cluster::of(2);
    cluster.put(0, KIND, b"s", &[1]);
    cluster.run(2_000);
    cluster.restart(1);
    assert_eq!(cluster.nodes[1].sync.record(KIND, b"s"), Some([1].as_slice()));
    assert!(!cluster.nodes[1].sync.records_synced(id(0)));
    cluster.run(1_500);
    assert!(cluster.nodes[1].sync.records_synced(id(0)));
}

#[test]
fn malformed_records_change_nothing_and_are_counted() {
    let mut cluster = Cluster::of(2);
    let now = cluster.now;
    let sync = &mut cluster.nodes[0].sync;
    assert!(matches!(sync.put_record(KIND, b"s", &[0xff], now), Err(RecordError::Malformed(_))));
    assert_eq!(
        sync.put_record(RecordKind(99), b"s", &[1], now),
        Err(RecordError::Kind(RecordKind(99)))
    );
    let record = message::WireRecord { kind: KIND, subject: vec![], state: vec![0xff] };
    let message = Message::PushRecords { relay: message::Relay::New, records: vec![record] };
    cluster.deliver(1, 0, message);
    assert_eq!(cluster.nodes[0].sync.counters().malformed_fact, 1);
    assert_eq!(cluster.nodes[0].sync.records(KIND).count(), 0);
}

#[test]
fn records_beyond_the_limit_are_refused_and_reported() {
    let mut cluster = Cluster::with(2, |index| {
        let mut config = config(index);
        config.limits.cluster_records = if index == 0 { 100 } else { 1 };
        config
    });
    cluster.put(0, KIND, b"a", &[1]);
    cluster.put(0, KIND, b"b", &[1]);
    cluster.run(100);
    assert_eq!(cluster.nodes[1].sync.records(KIND).count(), 1);
    assert!(cluster.nodes[1].others.contains(&Output::Overflow(Bound::ClusterRecords)));
}

#[test]
fn entries_of_a_node_that_left_are_dropped_permanently() {
    let mut cluster = Cluster::attached(3);
    cluster.create(2, "k", "v");
    cluster.run(10);
    cluster.isolate(2);
    cluster.put(0, RecordKind::LEFT, id(2).as_bytes(), &[1]);
    cluster.run(10);
    for index in 0..2 {
        assert_eq!(cluster.value(index, "k"), None);
        assert_eq!(cluster.nodes[index].events.last().unwrap().cause, Cause::Left);
        assert_eq!(cluster.nodes[index].sync.attached(NET), [id(0), id(1)]);
    }
    cluster.heal();
    cluster.up(0, 2);
    cluster.update(2, "k", "again");
    cluster.run(3_000);
    assert_eq!(cluster.value(0, "k"), None);
    assert!(cluster.nodes[0].sync.counters().gone_owner > 0);
    cluster.restart(0);
    cluster.run(2_000);
    assert_eq!(cluster.nodes[0].sync.attached(NET), [id(0), id(1)]);
}

#[test]
fn records_of_a_failed_member_stay() {
    let mut cluster = Cluster::of(2);
    cluster.put(1, KIND, b"s", &[1]);
    cluster.run(100);
    cluster.isolate(1);
    cluster.declare(0, 1, MemberChange::Failed);
    cluster.run(u64::try_from(Duration::from_secs(60).as_millis()).unwrap());
    assert_eq!(cluster.nodes[0].sync.record(KIND, b"s"), Some([1].as_slice()));
}
