//! A departing node keeps no ranges, including those in transit to it or transferred later.

use std::time::Duration;

use super::cluster::{Cluster, definition, id, pools};
use crate::codec;
use crate::message::{AskWant, Message, TransferId};
use crate::space::Space;

const SECOND: Duration = Duration::from_secs(1);
/// Shorter than any retry interval.
const MOMENT: Duration = Duration::from_millis(300);

fn cluster(nodes: usize) -> (Cluster, Space) {
    let mut cluster = Cluster::new(nodes, 1);
    let space = cluster.define(&definition(1, 0, "10.0.0.0/24"));
    cluster.run(SECOND);
    (cluster, space)
}

#[test]
fn lost_transfer_to_a_departing_node_reaches_its_successor() {
    let (mut cluster, space) = cluster(3);
    cluster.no_push = true;
    cluster.loss = 1000;
    cluster.act(0, |ipam, now| ipam.transfer(space, &[(2, 5)], id(1), [id(1)].into(), now));
    cluster.loss = 0;
    assert!(cluster.owners(0, space).contains_key(&id(1)));
    cluster.act(1, |ipam, now| ipam.leave(now));
    cluster.run(MOMENT);
    assert_eq!(cluster.leave_done[&1], []);
    cluster.remove(1);
    cluster.run(SECOND * 3);
    cluster.assert_partition(space);
    assert!(!cluster.owners(0, space).contains_key(&id(1)), "{:?}", cluster.owners(0, space));
}

#[test]
fn departing_node_resends_a_lost_transfer() {
    let (mut cluster, space) = cluster(3);
    cluster.no_push = true;
    cluster.loss = 1000;
    cluster.act(0, |ipam, now| ipam.transfer(space, &[(2, 5)], id(1), [id(1)].into(), now));
    cluster.loss = 0;
    cluster.act(0, |ipam, now| ipam.leave(now));
    while !cluster.leave_done.contains_key(&0) {
        cluster.run(MOMENT);
    }
    cluster.remove(0);
    cluster.run(SECOND * 3);
    cluster.assert_partition(space);
    let owners = cluster.owners(2, space);
    assert!(!owners.contains_key(&id(0)), "{owners:?}");
}

#[test]
fn departing_node_gets_no_range_of_a_new_network() {
    let (mut cluster, _) = cluster(3);
    cluster.act(1, |ipam, now| ipam.leave(now));
    cluster.run(MOMENT);
    assert_eq!(cluster.leave_done[&1], []);
    let space = cluster.define(&definition(2, 0, "10.0.1.0/24"));
    let owners = cluster.owners(0, space);
    assert!(owners.contains_key(&id(2)) && !owners.contains_key(&id(1)), "{owners:?}");
}

#[test]
fn restarted_peer_receives_the_leave_again() {
    let (mut cluster, _) = cluster(3);
    // Make node 2 unresponsive, so that node 1 cannot finish leaving.
    let silent = cluster.nodes[2].ipam.take();
    cluster.act(1, |ipam, now| ipam.leave(now));
    cluster.run(MOMENT);
    assert!(!cluster.leave_done.contains_key(&1));
    cluster.nodes[2].ipam = silent;
    cluster.start(0);
    cluster.act(1, |ipam, now| ipam.on_new_life(id(0), now));
    cluster.run(SECOND * 3);
    assert_eq!(cluster.leave_done[&1], []);
    let space = cluster.define(&definition(2, 0, "10.0.1.0/24"));
    let owners = cluster.owners(0, space);
    assert!(owners.contains_key(&id(2)) && !owners.contains_key(&id(1)), "{owners:?}");
}

#[test]
fn departing_node_gets_grants_only_after_a_restart() {
    let (mut cluster, space) = cluster(2);
    cluster.isolated = Some([1].into());
    // Node 1 is isolated, so its real `Leave` messages are lost. The test delivers its own.
    cluster.act(1, |ipam, now| ipam.leave(now));
    let leave = |boot| Message::Leave { id: TransferId { boot, serial: 90 }, last: false };
    let ask = |boot| Message::Ask {
        id: TransferId { boot, serial: 91 },
        subject: space.subject(),
        want: AskWant::Exact(9),
    };
    let deliver = |cluster: &mut Cluster, message: &Message| {
        let bytes = codec::encode(message);
        cluster.act(0, |ipam, now| ipam.handle_message(id(1), &bytes, now));
        cluster.owners(0, space).get(&id(1)).copied()
    };
    let before = deliver(&mut cluster, &leave(7));
    assert_eq!(deliver(&mut cluster, &ask(7)), before);
    assert_eq!(deliver(&mut cluster, &ask(8)), before.map(|owned| owned + 1));
}

#[test]
fn departing_successor_hands_over_inherited_ranges() {
    let (mut cluster, space) = cluster(3);
    cluster.act(0, |ipam, now| ipam.found_cluster(&pools(), now));
    cluster.run(SECOND * 2);
    cluster.loss = 1000;
    cluster.act(1, |ipam, now| ipam.leave(now));
    cluster.destroy(0);
    cluster.act(1, |ipam, now| ipam.inherit(&[id(0)], &[], now));
    cluster.loss = 0;
    cluster.run(SECOND * 2);
    // Node 0 failed before it acknowledged node 1's handover, so it is reported as unacknowledged.
    assert_eq!(cluster.leave_done[&1], [id(0)]);
    cluster.remove(1);
    assert_eq!(cluster.owners(2, space), [(id(2), 256)].into());
    // The departed node still owns exactly one VNI: the network's. An allocated VNI is not handed
    // over, because it must never be reused.
    assert_eq!(cluster.owners(2, Space::Vni)[&id(1)], 1);
}

#[test]
fn concurrently_departing_nodes_do_not_succeed_each_other() {
    let (mut cluster, space) = cluster(3);
    for leaver in [0, 1] {
        cluster.act(leaver, |ipam, now| ipam.leave(now));
    }
    cluster.run(SECOND * 2);
    for leaver in [0, 1] {
        assert_eq!(cluster.leave_done[&leaver], []);
    }
    cluster.remove(0);
    cluster.remove(1);
    assert_eq!(cluster.owners(2, space), [(id(2), 256)].into());
}
