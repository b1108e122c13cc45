use super::cluster::{Cluster, id};
use super::*;
use crate::proposals::MemberChange;
use crate::proposals::definition_record::{DefinitionJoin, Definitions, DeletedJoin};
use crate::proposals::record::encode;
use crate::records::{Join, Joined, RecordKind};

/// Returns a partitioned cluster whose sides {1, 2} and {3, 4} have declared each other failed.
fn partitioned() -> Cluster {
    let mut cluster = Cluster::new(4, 1);
    cluster.cut(&[1, 2], &[3, 4]);
    for (a, b) in [(1, 3), (1, 4), (2, 3), (2, 4)] {
        cluster.declare(a, b, MemberChange::Failed);
        cluster.declare(b, a, MemberChange::Failed);
    }
    cluster
}

fn merge(cluster: &mut Cluster) {
    cluster.heal();
    for n in 1..=4 {
        cluster.declare_to_all(n, UP);
    }
    cluster.run_for(SECOND);
}

#[test]
fn a_healed_partition_freezes_the_conflicting_network_with_the_higher_stamp() {
    let mut cluster = partitioned();
    let left = given(&mut cluster, 1, asked(1, "blue", "10.1.0.0/16"));
    let right = given(&mut cluster, 3, asked(2, "blue", "10.2.0.0/16"));
    let pool = given(&mut cluster, 4, asked(3, "red", "10.1.0.0/24"));
    merge(&mut cluster);
    for n in 1..=4 {
        let known = &cluster.node(n).view.definitions.networks;
        assert_eq!(known.by_name("blue").unwrap().id, left, "node {n}");
        assert!(known.frozen_by(left).is_none(), "node {n}");
        assert!(known.frozen_by(right).is_some() && known.get(right).is_some(), "node {n}");
        assert!(known.frozen_by(pool).is_some(), "node {n}");
        assert_eq!(known.frozen_by(pool).unwrap().id, left);
    }
}

#[test]
fn one_of_two_networks_with_the_same_vni_is_frozen() {
    let mut cluster = partitioned();
    let left = given(&mut cluster, 1, asked(1, "blue", "10.1.0.0/16"));
    let mut twice = definition(2, "red", "10.2.0.0/16");
    twice.subnets[0].vni = definition(1, "blue", "10.1.0.0/16").subnets[0].vni;
    let body = ProposalBody::Define { definition: twice, origins: vec![Origin::Asked] };
    let right = given(&mut cluster, 3, body);
    merge(&mut cluster);
    for n in 1..=4 {
        let known = &cluster.node(n).view.definitions.networks;
        assert!(known.frozen_by(left).is_none() && known.frozen_by(right).is_some(), "node {n}");
    }
}

#[test]
fn tombstones_merge_their_vnis() {
    let [one, two] = [1, 2].map(|n| definition(n, "blue", "10.1.0.0/16").subnets[0].vni.get());
    let value = |vnis: &[u32]| {
        let vnis = vnis.iter().flat_map(|vni| vni.to_be_bytes());
        [1].into_iter().chain(vnis).collect::<Vec<u8>>()
    };
    let (a, b, both) = (value(&[one]), value(&[two]), value(&[one, two]));
    assert_eq!(DeletedJoin.join(Some(&a), &b), Ok(Joined::Changed(both.clone())));
    assert_eq!(DeletedJoin.join(Some(&b), &a), Ok(Joined::Changed(both.clone())));
    assert_eq!(DeletedJoin.join(Some(&both), &a), Ok(Joined::Unchanged));
    for malformed in [&[1, 0][..], &[2], &[1, 0, 0, 0, 0]] {
        assert!(DeletedJoin.join(None, malformed).is_err(), "{malformed:?}");
    }
    // A network's deletion record arrives without VNIs. A node that knew the network's definition
    // adds the VNIs to that record.
    let mut known = Definitions::default();
    let blue = definition(1, "blue", "10.1.0.0/16");
    known.on_record(RecordKind::DEFINITION, blue.id.as_bytes(), &encode(&blue));
    known.on_record(RecordKind::DELETED, blue.id.as_bytes(), &[1]);
    assert_eq!(known.tombstone(blue.id), a);
    assert_eq!(known.vnis().collect::<Vec<_>>(), [blue.subnets[0].vni]);
}

#[test]
fn a_delete_unfreezes_the_network_with_the_same_name() {
    let mut cluster = partitioned();
    let left = given(&mut cluster, 1, asked(1, "blue", "10.1.0.0/16"));
    let right = given(&mut cluster, 3, asked(2, "blue", "10.2.0.0/16"));
    merge(&mut cluster);
    let proposal = cluster.submit(4, ProposalBody::Delete(left));
    cluster.run_for(SECOND);
    assert_eq!(outcome(&cluster, 4, proposal), &Outcome::Deleted(left));
    for n in 1..=4 {
        let known = &cluster.node(n).view.definitions.networks;
        assert_eq!(known.by_name("blue").unwrap().id, right);
        assert!(known.frozen_by(right).is_none());
    }
}

#[test]
fn a_proposal_interrupted_by_a_partition_yields_to_the_other_side() {
    // Node 1 proposes during a partition, in which the other side defines the same name.
    let mut cluster = Cluster::new(4, 1);
    cluster.cut(&[1, 2], &[3, 4]);
    let proposal = cluster.submit(1, by_name(1, "blue"));
    cluster.run_for(100 * MS);
    for (a, b) in [(3, 1), (3, 2), (4, 1), (4, 2)] {
        cluster.declare(a, b, MemberChange::Failed);
    }
    let right = given(&mut cluster, 3, by_name(3, "blue"));
    merge(&mut cluster);
    assert_eq!(got(&cluster, 1, proposal), right);
    assert!((1..=4).all(|n| !cluster.node(n).view.definitions.networks.frozen_by(right).is_some()));
}

#[test]
fn a_tombstone_is_permanent_in_whatever_order_it_comes() {
    let gone = definition(1, "blue", "10.1.0.0/16");
    let subject = gone.id.as_bytes();
    for order in [
        [RecordKind::DELETED, RecordKind::DEFINITION],
        [RecordKind::DEFINITION, RecordKind::DELETED],
    ] {
        let mut known = Definitions::default();
        for kind in order {
            let value = if kind == RecordKind::DELETED { vec![1] } else { encode(&gone) };
            known.on_record(kind, subject, &value);
        }
        assert!(known.is_deleted(gone.id) && known.is_defined(gone.id));
        assert!(known.get(gone.id).is_none() && known.iter().next().is_none());
    }
}

#[test]
fn definitions_join_alike_in_any_order() {
    let one = encode(&definition(1, "blue", "10.1.0.0/16"));
    let mut later = definition(1, "blue", "10.1.0.0/16");
    later.stamp = Stamp { lamport: 3, node: id(1) };
    let two = encode(&later);
    let three = encode(&definition(1, "red", "10.1.0.0/16"));
    let join = |current: &[u8], incoming: &[u8]| match DefinitionJoin.join(Some(current), incoming)
    {
        Ok(Joined::Changed(bytes)) => bytes,
        Ok(Joined::Unchanged) => current.to_vec(),
        Err(error) => panic!("{error}"),
    };
    for (a, b) in [(&one, &two), (&one, &three), (&two, &three)] {
        assert_eq!(join(a, b), join(b, a));
        assert_eq!(join(a, a), *a);
        for c in [&one, &two, &three] {
            assert_eq!(join(&join(a, b), c), join(a, &join(b, c)));
        }
    }
    assert_eq!(DefinitionJoin.join(None, &one), Ok(Joined::Changed(one)));
}

#[test]
fn malformed_records_are_errors_and_a_definition_under_anothers_id_is_none() {
    let blue = encode(&definition(1, "blue", "10.1.0.0/16"));
    assert!(DefinitionJoin.join(None, b"nonsense").is_err());
    assert!(DefinitionJoin.join(Some(&blue), &blue[..9]).is_err());
    assert!(DeletedJoin.join(None, b"").is_err());
    assert_eq!(DeletedJoin.join(None, &[1]), Ok(Joined::Changed(vec![1])));
    assert_eq!(DeletedJoin.join(Some(&[1]), &[1]), Ok(Joined::Unchanged));
    let mut known = Definitions::default();
    known.on_record(RecordKind::DEFINITION, &[9; 16], &blue);
    known.on_record(RecordKind::DEFINITION, &[9; 3], &blue);
    assert_eq!(known.iter().count(), 0);
}
