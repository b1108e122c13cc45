//! Tests with a fixed order of events, each of which checks one rule of the protocol.

use std::net::IpAddr;
use std::time::Duration;

use weft_collections::SortedSet;

use super::cluster::{Cluster, Crash, address, definition, endpoint, id};
use crate::message::{AskWant, Message, TransferId};
use crate::request::{Purpose, Request, Want};
use crate::space::Space;
use crate::{Error, Shortage};

const SECOND: Duration = Duration::from_secs(1);

/// Creates two nodes. The first owns the whole pool, except for the range that it gave to the
/// second when the network was created.
fn pair(pool: &str) -> (Cluster, Space) {
    let mut cluster = Cluster::new(2, 1);
    let space = cluster.define(&definition(1, 0, pool));
    (cluster, space)
}

/// Two nodes. The second was down when the network was created, and owns nothing.
fn pair_with_one_owner(pool: &str) -> (Cluster, Space) {
    let mut cluster = Cluster::new(2, 1);
    cluster.kill(1);
    let space = cluster.define(&definition(1, 0, pool));
    cluster.start(1);
    (cluster, space)
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

#[test]
fn two_nodes_exhaust_one_pool_to_its_last_usable_address() {
    for pool in ["10.0.0.0/24", "10.0.0.0/28", "10.0.0.0/31", "fd00::/120"] {
        let (mut cluster, space) = pair_with_one_owner(pool);
        let (low, high) = space.usable();
        let usable = u64::try_from(high - low + 1).unwrap();
        for e in 0..usable {
            let node = usize::from(e % 3 != 0);
            cluster.any(node, space, e).unwrap();
        }
        for node in [0, 1] {
            let refused = cluster.any(node, space, 1000);
            assert!(matches!(refused, Err(Error::NoAvailableIps(_))), "{pool}: {refused:?}");
        }
        cluster.assert_partition(space);
    }
}

#[test]
fn a_donor_that_crashed_between_fsync_and_answer_loses_no_space() {
    let (mut cluster, space) = pair_with_one_owner("10.0.0.0/24");
    cluster.no_push = true;
    let request = request(space, Want::First, 1);
    let ticket = cluster.submit(1, request);
    cluster.nodes[0].crash = Some(Crash::AfterCommit);
    cluster.run(Duration::from_millis(5));
    assert!(!cluster.is_live(0));
    cluster.drop_in_flight();
    assert!(matches!(cluster.answer(ticket), Err(Error::NoAvailableIps(_))));
    // The grant message was lost, so the requester learns of its range only through replication.
    // The range therefore has a reuse delay, which the test waits out.
    cluster.start(0);
    cluster.run(SECOND * 62);
    cluster.kill(0);
    cluster.any(1, space, 1).unwrap();
    cluster.start(0);
    cluster.assert_partition(space);
}

#[test]
fn a_donor_that_crashed_before_fsync_has_given_nothing() {
    let (mut cluster, space) = pair_with_one_owner("10.0.0.0/24");
    let ticket = cluster.submit(1, request(space, Want::First, 1));
    cluster.nodes[0].crash = Some(Crash::BeforeCommit);
    cluster.run(Duration::from_millis(5));
    assert!(cluster.answer(ticket).is_err());
    cluster.start(0);
    assert_eq!(cluster.owners(0, space).len(), 1);
    cluster.any(1, space, 1).unwrap();
    cluster.assert_partition(space);
}

#[test]
fn a_receiver_that_crashed_before_fsync_gets_the_same_grant_or_learns_it() {
    let (mut cluster, space) = pair_with_one_owner("10.0.0.0/24");
    cluster.no_push = true;
    cluster.submit(1, request(space, Want::First, 1));
    cluster.run(Duration::from_millis(4));
    cluster.kill(1);
    cluster.drop_in_flight();
    cluster.start(1);
    cluster.run(SECOND * 61);
    assert_eq!(cluster.owners(0, space), cluster.owners(1, space));
    cluster.any(1, space, 1).unwrap();
    cluster.assert_partition(space);
}

#[test]
fn a_repeated_ask_is_answered_alike_also_after_a_restart() {
    let (mut cluster, space) = pair_with_one_owner("10.0.0.0/24");
    let ask = |cluster: &mut Cluster, serial| {
        let id = TransferId { boot: 77, serial };
        let ranges = vec![space.usable()];
        let urgency = crate::message::Urgency::Waiting;
        let want = AskWant::Block { ranges, need: 1, last: 0, urgency };
        let message = Message::Ask { id, subject: space.subject(), want };
        let bytes = crate::codec::encode(&message);
        cluster.act(0, |ipam, now| ipam.handle_message(super::cluster::id(1), &bytes, now));
        cluster.owners(0, space)
    };
    let once = ask(&mut cluster, 1);
    assert_eq!(ask(&mut cluster, 1), once);
    cluster.kill(0);
    cluster.start(0);
    assert_eq!(ask(&mut cluster, 1), once);
    let twice = ask(&mut cluster, 2);
    assert_ne!(twice, once);
    // Only a limited number of grants is stored, so a range request that is older than all stored
    // grants is ignored.
    for serial in 3..100 {
        ask(&mut cluster, serial);
    }
    let records = cluster.nodes[0].disk.records.keys().filter(|key| key[0] == 5).count();
    assert!(records <= 64, "{records}");
    let before = cluster.owners(0, space);
    assert_eq!(ask(&mut cluster, 1), before);
}

#[test]
fn late_grant_does_not_end_a_reuse_delay() {
    let (mut cluster, space) = pair_with_one_owner("10.0.0.0/30");
    let taken = address(&cluster.exact(1, space, "10.0.0.2", 1));
    let marks = cluster.nodes[1].ipam.as_ref().unwrap().pools[&space].marks.clone();
    cluster.release(1, space, taken, 1);
    let message = Message::Grant {
        id: TransferId { boot: 1, serial: 1 },
        subject: space.subject(),
        delta: crate::ranges::encode_marks(&marks),
    };
    let bytes = crate::codec::encode(&message);
    cluster.act(1, |ipam, now| ipam.handle_message(id(0), &bytes, now));
    let pool = &cluster.nodes[1].ipam.as_ref().unwrap().pools[&space];
    assert!(!pool.is_free(space.offset(taken).unwrap()));
}

#[test]
fn delayed_addresses_are_donated_last_and_oldest_first() {
    let (mut cluster, space) = pair_with_one_owner("10.0.0.0/29");
    let taken: Vec<IpAddr> = (0..5).map(|e| address(&cluster.any(0, space, e))).collect();
    for e in [3, 1] {
        cluster.release(0, space, taken[e], e as u64);
        cluster.run(SECOND);
    }
    let given: Vec<IpAddr> = (10..13).map(|e| address(&cluster.any(1, space, e))).collect();
    assert_eq!(given, [ip("10.0.0.6"), taken[3], taken[1]]);
    let refused = cluster.any(1, space, 13);
    assert!(matches!(refused, Err(Error::NoAvailableIps(_))), "{refused:?}");
    let bound = cluster.exact(1, space, &taken[0].to_string(), 13);
    assert_eq!(bound, Err(Error::IpAlreadyAllocated));
    cluster.assert_partition(space);
}

#[test]
fn explicit_request_on_another_node_ignores_the_reuse_delay() {
    let (mut cluster, space) = pair("10.0.0.0/24");
    for (e, node) in (1..8).zip([0, 1, 0, 1, 1, 0, 0]) {
        let before = cluster.now;
        let given = address(&cluster.exact(node, space, "10.0.0.50", e));
        assert!(cluster.now - before < SECOND / 100, "{:?}", cluster.now - before);
        let other = cluster.exact(1 - node, space, "10.0.0.50", 100);
        assert_eq!(other, Err(Error::IpAlreadyAllocated));
        cluster.release(node, space, given, e);
    }
    // The released address is not free for automatic assignment until its reuse delay ends.
    let at = space.offset(ip("10.0.0.50")).unwrap();
    let free = |cluster: &Cluster, i: usize| {
        cluster.nodes[i].ipam.as_ref().unwrap().pools[&space].is_free(at)
    };
    assert!(!free(&cluster, 0) && !free(&cluster, 1));
    cluster.run(SECOND * 61);
    assert!(free(&cluster, 0));
}

#[test]
fn abandoned_explicit_grant_keeps_its_reuse_delay() {
    let (mut cluster, space) = pair_with_one_owner("10.0.0.0/24");
    let released = address(&cluster.exact(0, space, "10.0.0.50", 1));
    cluster.release(0, space, released, 1);
    let at = space.offset(released).unwrap();
    let id = TransferId { boot: 77, serial: 1 };
    let ask = Message::Ask { id, subject: space.subject(), want: AskWant::Exact(at) };
    let bytes = crate::codec::encode(&ask);
    cluster.act(0, |ipam, now| ipam.handle_message(super::cluster::id(1), &bytes, now));
    cluster.run(SECOND / 10);
    let pool = &cluster.nodes[1].ipam.as_ref().unwrap().pools[&space];
    assert!(!pool.ours(at, at).is_empty() && !pool.is_free(at));
    cluster.exact(1, space, "10.0.0.50", 3).unwrap();
}

#[test]
fn explicit_request_transfers_a_single_address() {
    let (mut cluster, space) = pair_with_one_owner("10.0.0.0/24");
    assert_eq!(address(&cluster.exact(1, space, "10.0.0.77", 1)), ip("10.0.0.77"));
    assert_eq!(cluster.owners(1, space)[&id(1)], 1);
    assert_eq!(cluster.exact(0, space, "10.0.0.77", 2), Err(Error::IpAlreadyAllocated));
}

#[test]
fn ask_to_a_former_owner_is_redirected() {
    let mut cluster = Cluster::new(3, 1);
    cluster.kill(1);
    cluster.kill(2);
    let space = cluster.define(&definition(1, 0, "10.0.0.0/24"));
    cluster.start(1);
    cluster.start(2);
    cluster.no_push = true;
    cluster.exact(1, space, "10.0.0.9", 1).unwrap();
    cluster.release(1, space, ip("10.0.0.9"), 1);
    cluster.drop_in_flight();
    cluster.exact(2, space, "10.0.0.9", 2).unwrap();
    assert_eq!(cluster.owners(2, space)[&id(2)], 1);
}

#[test]
fn shortage_lists_only_unreachable_owners() {
    let mut cluster = Cluster::new(3, 1);
    let space = cluster.define(&definition(1, 0, "10.0.0.0/28"));
    cluster.kill(2);
    let mut e = 0;
    let shortage = loop {
        e += 1;
        match cluster.any(1, space, e) {
            Ok(_) => {}
            Err(Error::NoAvailableIps(shortage)) => break shortage,
            Err(other) => panic!("{other}"),
        }
    };
    assert_eq!(shortage.away, [id(2)]);
    let text = Error::NoAvailableIps(shortage).to_string();
    let start = "no available addresses on this pool; owners of other ranges are unreachable: 0303";
    assert!(text.starts_with(start), "{text}");
    let away = cluster.nodes[0].ipam.as_ref().unwrap().pools[&space].marks.clone();
    let away = away.iter().find(|(_, _, mark)| mark.owner == id(2)).unwrap().0;
    let theirs = space.show(away);
    let refused = cluster.exact(1, space, &theirs, 99);
    assert_eq!(refused, Err(Error::OwnerAway { address: theirs, owner: id(2) }));
}

/// Two nodes. The first owns the whole pool, and has restarted: it is alive for the second, but its
/// allocator is not ready.
fn pair_with_starting_owner() -> (Cluster, Space) {
    let (mut cluster, space) = pair_with_one_owner("10.0.0.0/28");
    cluster.kill(0);
    cluster.boot(0);
    cluster.members_changed();
    (cluster, space)
}

#[test]
fn requests_wait_for_an_owner_that_is_starting() {
    for want in [Want::First, Want::Exact(ip("10.0.0.9"))] {
        let (mut cluster, space) = pair_with_starting_owner();
        let purpose = Purpose::Endpoint(endpoint(1));
        let ticket = cluster.submit(1, Request { space, want, within: None, purpose });
        cluster.run(SECOND * 5);
        cluster.act(0, |ipam, now| ipam.on_ready(now));
        cluster.answer(ticket).unwrap();
    }
}

#[test]
fn pool_is_not_full_while_an_owner_is_not_ready() {
    let (mut cluster, space) = pair_with_starting_owner();
    let shortage = Shortage { silent: vec![id(0)], ..Shortage::default() };
    assert_eq!(cluster.any(1, space, 1), Err(Error::NoAvailableIps(shortage)));
}

#[test]
fn pool_is_full_once_a_paused_owner_has_examined_its_ranges() {
    let (mut cluster, space) = pair_with_one_owner("10.0.0.0/29");
    assert!((1..9).any(|e| cluster.any(0, space, e).is_err()));
    cluster.act(0, |ipam, now| ipam.set_paused(true, now));
    let purpose = Purpose::Endpoint(endpoint(9));
    let ticket = cluster.submit(1, Request { space, want: Want::First, within: None, purpose });
    cluster.run(SECOND);
    assert!(!cluster.answers.contains_key(&ticket));
    cluster.act(0, |ipam, now| ipam.set_paused(false, now));
    assert_eq!(cluster.answer(ticket), Err(Error::NoAvailableIps(Shortage::default())));
}

#[test]
fn unresponsive_owner_is_skipped() {
    let mut cluster = Cluster::new(3, 1);
    cluster.kill(2);
    let space = cluster.define(&definition(1, 0, "10.0.0.0/28"));
    cluster.start(2);
    // Isolate node 0 without the other nodes detecting it. Node 2 can then get addresses only from
    // node 1.
    cluster.isolated = Some([0].into());
    let before = cluster.now;
    cluster.any(2, space, 1).unwrap();
    assert!(cluster.now - before < SECOND * 3);
}

#[test]
fn handover_transfers_all_ranges_and_keeps_reuse_delays() {
    let (mut cluster, space) = pair("10.0.0.0/28");
    let used = address(&cluster.any(0, space, 1));
    cluster.release(0, space, used, 1);
    cluster.act(0, |ipam, now| ipam.leave(now));
    cluster.run(SECOND);
    assert_eq!(cluster.leave_done[&0], []);
    cluster.remove(0);
    assert_eq!(cluster.owners(1, space), [(id(1), 16)].into());
    // Addresses that were free on the departing node are assigned before the released one.
    for e in 10..23 {
        assert_ne!(address(&cluster.any(1, space, e)), used);
    }
    assert_eq!(address(&cluster.any(1, space, 23)), used);
    assert_eq!(cluster.any(0, space, 50), Err(Error::Leaving));
}

#[test]
fn a_leave_waits_for_every_live_member_and_not_for_ever() {
    let mut cluster = Cluster::new(3, 1);
    let space = cluster.define(&definition(1, 0, "10.0.0.0/24"));
    cluster.loss = 1000;
    cluster.act(0, |ipam, now| ipam.leave(now));
    cluster.run(SECOND * 5);
    assert_eq!(cluster.leave_done.get(&0), None);
    cluster.loss = 0;
    cluster.run(SECOND);
    assert_eq!(cluster.leave_done[&0], []);
    cluster.remove(0);
    assert!(!cluster.owners(1, space).contains_key(&id(0)));
    assert_eq!(cluster.owners(1, space), cluster.owners(2, space));

    cluster.loss = 1000;
    cluster.no_push = true;
    cluster.act(1, |ipam, now| ipam.leave(now));
    cluster.run(SECOND * 11);
    assert_eq!(cluster.leave_done[&1], [id(2)]);
}

#[test]
fn departing_node_keeps_addresses_of_its_endpoints() {
    let (mut cluster, space) = pair("10.0.0.0/28");
    let used = address(&cluster.any(0, space, 1));
    cluster.act(0, |ipam, now| ipam.leave(now));
    cluster.run(SECOND);
    cluster.remove(0);
    assert_eq!(cluster.owners(1, space)[&id(0)], 1);
    let refused = cluster.exact(1, space, &used.to_string(), 2);
    assert!(matches!(refused, Err(Error::OwnerAway { .. })), "{refused:?}");
}

#[test]
fn the_last_member_leaves_at_once() {
    let mut cluster = Cluster::new(1, 1);
    cluster.define(&definition(1, 0, "10.0.0.0/24"));
    cluster.act(0, |ipam, now| ipam.leave(now));
    assert_eq!(cluster.leave_done[&0], []);
}

#[test]
fn a_leave_before_ready_waits_for_ready() {
    let (mut cluster, space) = pair("10.0.0.0/28");
    cluster.kill(0);
    cluster.boot(0);
    cluster.members_changed();
    cluster.act(0, |ipam, now| ipam.leave(now));
    cluster.run(SECOND);
    assert_eq!(cluster.leave_done.get(&0), None);
    cluster.act(0, |ipam, now| ipam.on_ready(now));
    cluster.run(SECOND);
    assert_eq!(cluster.leave_done[&0], []);
    assert_eq!(cluster.owners(1, space), [(id(1), 16)].into());
}

#[test]
fn release_reaches_the_owner_despite_crashes() {
    let (mut cluster, space) = pair("10.0.0.0/28");
    let gateway = |want| Request { space, want, within: None, purpose: Purpose::Gateway };
    let first = address(&cluster.ask(0, gateway(Want::First)));
    cluster.run(SECOND * 2);
    cluster.kill(0);
    cluster.act(1, |ipam, now| ipam.release(space, first, &Purpose::Gateway, now));
    cluster.kill(1);
    cluster.start(0);
    cluster.start(1);
    cluster.run(SECOND * 5);
    let open = cluster.nodes[1].disk.records.keys().filter(|key| key[0] == 6).count();
    assert_eq!(open, 0);
    // Allocate the address again. A delayed duplicate of the first release must not free it.
    cluster.ask(0, gateway(Want::Exact(first))).unwrap();
    let at = space.offset(first).unwrap();
    let late = Message::Release { subject: space.subject(), at, generation: 1 };
    let late = crate::codec::encode(&late);
    cluster.act(0, |ipam, now| ipam.handle_message(id(1), &late, now));
    assert_eq!(cluster.exact(0, space, &first.to_string(), 9), Err(Error::IpAlreadyAllocated));
}

#[test]
fn an_allocation_without_endpoint_survives_its_owners_leave() {
    let (mut cluster, space) = pair("10.0.0.0/28");
    let purpose = Purpose::Swarm;
    let want = Want::Serial;
    let request = Request { space, want, within: None, purpose: purpose.clone() };
    let taken = address(&cluster.ask(0, request.clone()));
    cluster.act(0, |ipam, now| ipam.leave(now));
    cluster.run(SECOND);
    cluster.remove(0);
    cluster.run(SECOND * 61);
    assert_eq!(cluster.exact(1, space, &taken.to_string(), 1), Err(Error::IpAlreadyAllocated));
    let replay = Request { want: Want::Exact(taken), ..request };
    assert_eq!(address(&cluster.ask(1, replay)), taken);
    cluster.act(1, |ipam, now| ipam.release(space, taken, &purpose, now));
    cluster.run(SECOND * 61);
    cluster.exact(1, space, &taken.to_string(), 1).unwrap();
}

#[test]
fn a_rolled_back_disk_stops_its_node() {
    let (mut cluster, space) = pair_with_one_owner("10.0.0.0/24");
    cluster.act(0, |ipam, now| ipam.found_cluster(&super::cluster::pools(), now));
    cluster.run(SECOND);
    let may_inherit = |cluster: &Cluster| cluster.nodes[0].ipam.as_ref().unwrap().knows_owners();
    assert!(may_inherit(&cluster));
    let old = cluster.nodes[0].disk.clone();
    cluster.exact(1, space, "10.0.0.200", 1).unwrap();
    cluster.run(SECOND);
    cluster.kill(0);
    cluster.nodes[0].disk = old;
    cluster.start(0);
    assert_eq!(cluster.alarms.len(), 1, "{:?}", cluster.alarms);
    assert_eq!(cluster.any(0, space, 2), Err(Error::RolledBack));
    assert!(!may_inherit(&cluster));
    assert_eq!(cluster.exact(1, space, "10.0.0.200", 1).map(|_| ()), Ok(()));
}

#[test]
fn one_version_with_two_owners_is_an_alarm() {
    let mut cluster = Cluster::new(3, 1);
    let space = cluster.define(&definition(1, 0, "10.0.0.0/24"));
    let forged = |owner| {
        let mut marks = crate::interval::IntervalMap::default();
        marks.set(0, 0, crate::ranges::Mark { version: 9, owner });
        crate::ranges::encode_marks(&marks)
    };
    let (one, other) = (forged(id(4)), forged(id(5)));
    for bytes in [one, other] {
        let subject = space.subject();
        let kind = crate::RecordKind::Ranges;
        cluster.act(1, |ipam, now| ipam.handle_record(kind, &subject, &bytes, now));
    }
    assert_eq!(cluster.alarms.len(), 1, "{:?}", cluster.alarms);
}

#[test]
fn every_timer_reason_occurs() {
    use crate::output::Reason;
    let mut seen = SortedSet::new();
    let mut cluster = Cluster::new(3, 1);
    let space = cluster.define(&definition(1, 0, "10.0.0.0/28"));
    let gateway = Request { space, want: Want::First, within: None, purpose: Purpose::Gateway };
    let first = address(&cluster.ask(0, gateway));
    let used = address(&cluster.any(0, space, 7));
    cluster.run(SECOND * 2);
    cluster.loss = 1000;
    cluster.act(0, |ipam, now| ipam.found_cluster(&super::cluster::pools(), now));
    cluster.act(1, |ipam, now| ipam.release(space, first, &Purpose::Gateway, now));
    cluster.release(0, space, used, 7);
    let unknown = super::cluster::space_of(&definition(9, 0, "10.0.0.0/28"));
    cluster.submit(1, request(unknown, Want::First, 1));
    cluster.act(2, |ipam, now| ipam.leave(now));
    for _ in 0..2000 {
        let ipams = cluster.nodes.iter().filter_map(|node| node.ipam.as_ref());
        seen.extend(ipams.filter_map(|ipam| ipam.poll_timeout()).map(|timeout| timeout.1));
        cluster.step();
    }
    let all = [
        Reason::Deadline,
        Reason::Ask,
        Reason::Rest,
        Reason::TopUp,
        Reason::Transfer,
        Reason::Release,
        Reason::Leave,
    ];
    assert_eq!(seen, all.into());
}

fn request(space: Space, want: Want, e: u64) -> Request {
    Request { space, want, within: None, purpose: Purpose::Endpoint(endpoint(e)) }
}
