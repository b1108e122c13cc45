//! The node that runs `weft forget` takes over the address ranges of the removed members.

use std::time::Duration;

use weft_api::Vni;

use super::cluster::{Cluster, Crash, address, definition, id, pools};
use crate::Error;
use crate::request::{Block, BlockWant, Granted};
use crate::space::Space;

const SECOND: Duration = Duration::from_secs(1);

/// Simulates `weft forget`: stops the `victims` permanently, syncs the successor's replicated
/// records with all remaining nodes, and lets the successor take over the victims' ranges.
fn forget(cluster: &mut Cluster, successor: usize, victims: &[usize]) {
    for &victim in victims {
        cluster.destroy(victim);
    }
    for other in cluster.live() {
        cluster.sync(successor, other);
    }
    inherit(cluster, successor, victims);
}

fn inherit(cluster: &mut Cluster, successor: usize, victims: &[usize]) {
    let victims: Vec<_> = victims.iter().map(|victim| id(*victim)).collect();
    cluster.act(successor, |ipam, now| ipam.inherit(&victims, &[], now));
}

/// Three nodes, each of which owns a part of `pool`.
fn three(pool: &str) -> (Cluster, Space) {
    let mut cluster = Cluster::new(3, 1);
    let space = cluster.define(&definition(1, 0, pool));
    (cluster, space)
}

#[test]
fn successor_takes_over_all_ranges_with_a_reuse_delay() {
    let (mut cluster, space) = three("10.0.0.0/28");
    let used = address(&cluster.any(0, space, 1));
    forget(&mut cluster, 1, &[0]);
    let successor = &cluster.nodes[1].ipam.as_ref().unwrap().pools[&space];
    assert!(!successor.is_free(space.offset(used).unwrap()));
    cluster.run(SECOND * 61);
    cluster.assert_partition(space);
    assert!(!cluster.owners(2, space).contains_key(&id(0)));
    for e in 0..14 {
        cluster
            .any(1 + usize::from(e % 2 == 0), space, 10 + e)
            .unwrap_or_else(|error| panic!("{e}: {error}"));
    }
}

#[test]
fn ranges_granted_by_a_forgotten_node_stay_with_their_owner() {
    let (mut cluster, space) = three("10.0.0.0/24");
    cluster.no_push = true;
    // Node 2 gets this address from node 0 and stores the grant. No other node learns of the grant.
    cluster.exact(2, space, "10.0.0.3", 1).unwrap();
    forget(&mut cluster, 1, &[0]);
    cluster.assert_partition(space);
    let refused = cluster.exact(1, space, "10.0.0.3", 2);
    assert_eq!(refused, Err(Error::IpAlreadyAllocated));
}

#[test]
fn takeover_is_atomic_across_a_crash() {
    for (how, owners) in [(Crash::BeforeCommit, 3), (Crash::AfterCommit, 2)] {
        let (mut cluster, space) = three("10.0.0.0/28");
        cluster.kill(0);
        cluster.remove(0);
        cluster.nodes[1].crash = Some(how);
        inherit(&mut cluster, 1, &[0]);
        assert!(!cluster.is_live(1), "{how:?}");
        cluster.start(1);
        assert_eq!(cluster.owners(1, space).len(), owners, "{how:?}");
    }
}

#[test]
fn successor_takes_over_ranges_learnt_after_a_restart() {
    let (mut cluster, space) = three("10.0.0.0/28");
    cluster.isolated = Some([2].into());
    cluster.members_changed();
    forget(&mut cluster, 1, &[0]);
    cluster.kill(1);
    cluster.start(1);
    // The successor now learns of a network whose ranges the removed node 0 still owns, as if from
    // a node that was unreachable during the removal.
    let late = super::cluster::space_of(&definition(2, 0, "10.0.1.0/28"));
    let mut marks = crate::interval::IntervalMap::default();
    let (low, high) = late.bounds();
    marks.set(low, high, crate::ranges::Mark { version: 4, owner: id(0) });
    let bytes = crate::ranges::encode_marks(&marks);
    let kind = crate::RecordKind::Ranges;
    cluster.act(1, |ipam, now| ipam.handle_record(kind, &late.subject(), &bytes, now));
    assert_eq!(cluster.owners(1, late), [(id(1), 16)].into());
    assert!(!cluster.owners(1, space).contains_key(&id(0)));
}

#[test]
fn successor_initialises_a_forgotten_creators_network() {
    let mut cluster = Cluster::new(3, 1);
    forget(&mut cluster, 1, &[0]);
    let space = cluster.define(&definition(1, 0, "10.0.0.0/28"));
    // The network's creator was removed, and no node knows which addresses it had allocated. Its
    // addresses therefore have a reuse delay, so wait for that delay to end.
    cluster.run(SECOND * 61);
    cluster.any(2, space, 1).unwrap();
    cluster.assert_partition(space);
}

#[test]
fn unreachable_owner_loses_taken_over_ranges_and_continues() {
    let (mut cluster, space) = three("10.0.0.0/24");
    cluster.no_push = true;
    cluster.exact(2, space, "10.0.0.3", 1).unwrap();
    cluster.isolated = Some([2].into());
    cluster.members_changed();
    // A forced removal: the isolated node 2 is not asked, so the successor does not know that node
    // 2 owns 10.0.0.3.
    forget(&mut cluster, 1, &[0]);
    cluster.isolated = None;
    cluster.members_changed();
    cluster.sync(1, 2);
    let taken_over = |alarm: &String| alarm.contains("was taken over by");
    assert!(!cluster.alarms.is_empty() && cluster.alarms.iter().all(taken_over));
    let answer = cluster.any(2, space, 2);
    assert!(answer.is_ok(), "the node must keep allocating: {answer:?}");
    let successor = cluster.nodes[1].ipam.as_ref().unwrap();
    let at = space.offset("10.0.0.3".parse().unwrap()).unwrap();
    assert_eq!(successor.pools[&space].owner(at), Some(id(1)));
    assert_eq!(cluster.owners(1, space), cluster.owners(2, space));
}

#[test]
fn knows_owners_is_false_until_records_arrive() {
    let mut cluster = Cluster::new(2, 1);
    cluster.no_push = true;
    cluster.act(0, |ipam, now| ipam.found_cluster(&pools(), now));
    let knows =
        |cluster: &Cluster, n: usize| cluster.nodes[n].ipam.as_ref().unwrap().knows_owners();
    assert!(knows(&cluster, 0) && !knows(&cluster, 1));
    cluster.sync(0, 1);
    assert!(knows(&cluster, 1));
}

#[test]
fn successor_never_reuses_a_vni() {
    let mut cluster = Cluster::new(2, 1);
    cluster.act(0, |ipam, now| ipam.found_cluster(&pools(), now));
    cluster.run(SECOND);
    let Ok(Granted::Block(Block::Vni(spent))) = cluster.take(0, BlockWant::Vni, &[]) else {
        panic!("no VNI");
    };
    cluster.kill(0);
    cluster.remove(0);
    cluster.act(1, |ipam, now| ipam.inherit(&[id(0)], &[spent], now));
    cluster.run(SECOND * 61);
    let refused = cluster.take(1, BlockWant::ExactVni(spent), &[]);
    assert_eq!(refused, Err(Error::IpAlreadyAllocated));
    let next = Vni::new(spent.get() + 1).unwrap();
    assert_eq!(
        cluster.take(1, BlockWant::ExactVni(next), &[]),
        Ok(Granted::Block(Block::Vni(next)))
    );
}

#[test]
fn successor_takes_over_addresses_without_a_known_owner() {
    for late_definition in [false, true] {
        check_unowned_ranges(late_definition);
    }
}

fn check_unowned_ranges(late_definition: bool) {
    let mut cluster = Cluster::new(3, 1);
    cluster.no_push = true;
    cluster.loss = 1000;
    let mut network = definition(1, 0, "10.0.0.0/24");
    network.subnets[0].gateway = Some("10.0.0.1".parse().unwrap());
    let space = if late_definition {
        cluster.act(0, |ipam, now| ipam.on_definition(&network, now));
        super::cluster::space_of(&network)
    } else {
        cluster.define(&network)
    };
    // All the creator's messages were lost so far. Let only a resent initial range transfer reach
    // its receiver.
    cluster.loss = 0;
    cluster.run(SECOND / 4 * 3);
    let before = cluster.owners(1, space);
    assert!(!before.contains_key(&id(0)) && !before.is_empty(), "{before:?}");
    forget(&mut cluster, 1, &[0]);
    if late_definition {
        for node in [1, 2] {
            cluster.act(node, |ipam, now| ipam.on_definition(&network, now));
        }
    }
    cluster.run(SECOND * 61);
    cluster.assert_partition(space);
    for e in 0..100 {
        let given = address(&cluster.any(1 + usize::from(e % 2 == 0), space, e));
        assert_ne!(Some(given), network.subnets[0].gateway);
    }
}

#[test]
fn late_marks_after_a_successors_initialisation_stop_no_node() {
    let mut cluster = Cluster::new(4, 1);
    cluster.no_push = true;
    // Isolate the creator and node 3 from the other nodes. The creator grants a range to node 3,
    // then fails.
    cluster.isolated = Some([0, 3].into());
    cluster.members_changed();
    let network = definition(1, 0, "10.0.0.0/24");
    for node in [0, 3] {
        cluster.act(node, |ipam, now| ipam.on_definition(&network, now));
    }
    let space = super::cluster::space_of(&network);
    cluster.exact(3, space, "10.0.0.200", 1).unwrap();
    cluster.destroy(0);
    // The creator's removal is forced, because node 3 is unreachable. The successor receives the
    // network's definition before its ownership records.
    inherit(&mut cluster, 1, &[0]);
    for node in [1, 2] {
        cluster.act(node, |ipam, now| ipam.on_definition(&network, now));
    }
    cluster.isolated = None;
    cluster.members_changed();
    cluster.sync(1, 3);
    cluster.run(SECOND * 65);
    let taken_over = |alarm: &String| alarm.contains("was taken over by");
    assert!(cluster.alarms.iter().all(taken_over), "{:?}", cluster.alarms);
    cluster.alarms.clear();
    cluster.assert_partition(space);
    for (node, e) in [(1, 10), (2, 11), (3, 12)] {
        cluster.any(node, space, e).unwrap();
    }
}
