//! Tests that only the tombstone of a deleted network remains.

use weft_api::{NetworkId, Space};

use super::cluster::{Cluster, NET, PART, id};
use super::faults::eager_collection;
use crate::records::RecordKind;
use crate::sync::*;

/// Returns the key of a cluster-wide record that belongs to the test network [`NET`].
fn part(number: u8) -> Vec<u8> {
    [NET.as_bytes().as_slice(), &[number]].concat()
}

/// The cluster-wide records of the network [`NET`] on a node's disk, including its deletion record.
fn records_on_disk(cluster: &Cluster, node: usize) -> usize {
    let disk = cluster.nodes[node].disk.keys();
    disk.filter(|(space, key)| *space == Space::Records && key[1..].starts_with(NET.as_bytes()))
        .count()
}

fn delete(cluster: &mut Cluster, node: usize) {
    cluster.put(node, RecordKind::DELETED, NET.as_bytes(), &[1]);
}

#[test]
fn records_of_a_deleted_network_are_dropped_permanently_on_every_node() {
    let mut cluster = Cluster::of(3);
    cluster.run(100);
    cluster.put(0, PART, &part(1), &[1]);
    let other = NetworkId::from_bytes([8; 16]);
    cluster.put(0, PART, other.as_bytes(), &[1]);
    cluster.run(50);
    // An isolated node misses the deletion, and adds another cluster-wide record of the deleted
    // network.
    cluster.isolate(2);
    cluster.put(2, PART, &part(2), &[2]);
    delete(&mut cluster, 0);
    cluster.run(50);
    cluster.heal();
    cluster.run(2_500);
    cluster.put(1, PART, &part(3), &[3]);
    cluster.restart(2);
    cluster.run(2_500);
    for (index, node) in cluster.nodes.iter().enumerate() {
        let parts: Vec<_> = node.sync.records(PART).map(|(subject, _)| subject.to_vec()).collect();
        assert_eq!(parts, [other.as_bytes().to_vec()], "node {index}");
        assert_eq!(records_on_disk(&cluster, index), 1, "node {index}: the tombstone alone");
        assert_eq!(node.sync.records.root(), node.sync.records.recomputed_root());
    }
    assert_eq!(cluster.nodes[0].sync.records.root(), cluster.nodes[2].sync.records.root());
}

#[test]
fn records_of_a_deleted_network_are_dropped_at_startup() {
    let mut cluster = Cluster::of(1);
    delete(&mut cluster, 0);
    let key = [&[PART.0], part(1).as_slice()].concat();
    cluster.nodes[0].disk.insert((Space::Records, key), vec![1]);
    cluster.restart(0);
    cluster.put(0, RecordKind::RANGES, b"s", &[1]);
    assert_eq!(cluster.nodes[0].sync.records(PART).count(), 0);
    assert_eq!(records_on_disk(&cluster, 0), 1);
}

#[test]
fn logs_of_a_deleted_network_are_dropped_without_a_rollback_alarm() {
    let mut cluster = Cluster::with(2, eager_collection);
    (0..2).for_each(|index| cluster.attach(index));
    cluster.create(0, "a", "1");
    cluster.run(3_000);
    cluster.isolate(1);
    cluster.detach(0);
    delete(&mut cluster, 0);
    cluster.run(10_000);
    let of_net = |cluster: &Cluster| {
        let logs = cluster.nodes[0].disk.keys().filter(|(space, _)| *space == Space::Logs);
        logs.filter(|(_, key)| key.windows(16).any(|part| part == NET.as_bytes())).count()
    };
    assert!(!cluster.nodes[0].sync.replicas.contains_key(&NET));
    assert_eq!(of_net(&cluster), 0);
    let lamport = cluster.nodes[0].sync.lamport;
    cluster.restart(0);
    assert!(cluster.nodes[0].sync.lamport >= lamport, "the Lamport time is preserved");
    assert!(cluster.nodes[1].sync.replicas[&NET].log(id(0)).is_some(), "node 1 was isolated");
    cluster.heal();
    cluster.run(5_000);
    let alarmed = |output: &Output| matches!(output, Output::OwnRecordUnknown);
    assert!(!cluster.nodes[0].others.iter().any(alarmed));
}
