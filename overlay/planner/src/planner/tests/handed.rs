use std::collections::BTreeMap;

use super::*;
use crate::op::EngineLink;
use crate::reconcile::{Drift, Kind};

const ENGINES: &str = "/var/run/docker/netns/1a2b";

/// A planner and a kernel in which endpoint 1 was handed to a container engine, which has not moved
/// the interface off the host yet.
fn waiting() -> (Planner, FakeKernel) {
    let mut planner = known();
    let mut kernel = FakeKernel::new();
    planner.join(nid(1), eid(1), HandOver::First).unwrap();
    execute(&mut planner, &mut kernel);
    (planner, kernel)
}

/// A planner and a kernel in which a container engine has moved the interface of endpoint 1 into
/// its container.
fn taken() -> (Planner, FakeKernel) {
    let (planner, mut kernel) = waiting();
    assert!(kernel.take(&names::handed(eid(1)), ENGINES.as_ref()));
    (planner, kernel)
}

/// A planner with `open_network` and endpoint 1, which is created but not joined.
fn known() -> Planner {
    let mut planner = Planner::new(host());
    planner.create_network(&open_network()).unwrap();
    let own = addresses(Some("10.1.0.11/24"), Some("fd01::11/64"), mac(11));
    planner.create_endpoint(nid(1), eid(1), own).unwrap();
    planner
}

fn clean(planner: &Planner, kernel: &FakeKernel) -> bool {
    let observed = kernel.observe();
    planner.vanished(&observed).is_empty()
        && planner.reconcile(&observed, SyncState::Complete).is_clean()
}

#[test]
fn container_end_stays_on_host_until_moved() {
    let (planner, mut kernel) = waiting();
    let there = kernel.observe();
    assert!(there.handed.contains(&names::handed(eid(1))));
    assert!(!there.namespaces[&names::namespace(nid(1))].ports[&names::port(eid(1))].carrier);
    assert!(clean(&planner, &kernel), "a link on the host is not drift");
    assert!(kernel.take(&names::handed(eid(1)), ENGINES.as_ref()));
    assert!(kernel.observe().handed.is_empty());
    assert!(clean(&planner, &kernel), "a moved link is not drift");
}

#[test]
fn the_engine_gets_mac_and_mtu_and_sets_the_rest() {
    let mut planner = known();
    let bytes = planner.join(nid(1), eid(1), HandOver::First).unwrap();
    assert_eq!(PeerRecord::decode(&bytes).unwrap().v6, Some(net("fd01::11/64")));
    let link = EngineLink {
        port: names::port(eid(1)),
        bridge: "wb1001".to_owned(),
        host_link: names::handed(eid(1)),
        mac: mac(11),
        mtu: 1450,
        hand_over: HandOver::First,
    };
    let namespace = names::namespace(nid(1));
    assert_eq!(drain(&mut planner).pop(), Some(KernelOp::EnsureHanded { namespace, link }));
}

#[test]
fn a_second_hand_over_is_refused_like_any_second_join() {
    let (mut planner, _) = waiting();
    for again in [HandOver::First, HandOver::Adopted] {
        let refused = Err(PlanError::EndpointJoined(eid(1)));
        assert_eq!(planner.join(nid(1), eid(1), again), refused);
    }
    assert_eq!(planner.join(nid(1), eid(1), sandbox(1)), Err(PlanError::EndpointJoined(eid(1))));
    assert_eq!(drain(&mut planner), []);
}

#[test]
fn restart_adopts_moved_interface() {
    let (_, mut kernel) = taken();
    let before = kernel.observe();
    let mut restarted = known();
    restarted.join(nid(1), eid(1), HandOver::Adopted).unwrap();
    execute(&mut restarted, &mut kernel);
    assert_eq!(kernel.observe(), before);
    assert!(clean(&restarted, &kernel));
}

#[test]
fn adopting_missing_pair_fails_cleanly() {
    let mut planner = known();
    let mut kernel = FakeKernel::new();
    planner.join(nid(1), eid(1), HandOver::Adopted).unwrap();
    let ops = drain(&mut planner);
    let gone = crate::fake_kernel::FakeError::HandedGone(names::port(eid(1)));
    assert_eq!(kernel.apply_all(&ops), [(ops.len() - 1, gone)]);
    planner.leave(nid(1), eid(1)).unwrap();
    execute(&mut planner, &mut kernel);
    assert_eq!(kernel.observe(), Observed::default());
}

#[test]
fn vanished_port_is_reported_and_not_recreated() {
    let (mut planner, mut kernel) = taken();
    kernel.vanish_sandbox(ENGINES.as_ref());
    let observed = kernel.observe();
    assert_eq!(planner.vanished(&observed), [(nid(1), eid(1))]);
    let repair = planner.reconcile(&observed, SyncState::Complete);
    assert_eq!(repair, Repair::default());
    planner.leave(nid(1), eid(1)).unwrap();
    execute(&mut planner, &mut kernel);
    assert_eq!(kernel.observe(), Observed::default());
}

#[test]
fn placed_endpoint_is_never_reported_as_vanished() {
    assert_eq!(joined().vanished(&Observed::default()), []);
}

#[test]
fn down_port_of_handed_endpoint_is_repaired() {
    let (planner, kernel) = taken();
    let mut observed = kernel.observe();
    let there = observed.namespaces.get_mut(&names::namespace(nid(1))).unwrap();
    let port = there.ports.get_mut(&names::port(eid(1))).unwrap();
    port.carrier = false;
    port.up = false;
    let repair = planner.reconcile(&observed, SyncState::Complete);
    let wrong = Drift { wrong: 1, ..Drift::default() };
    assert_eq!(repair.drift, BTreeMap::from([(Kind::Port, wrong)]));
    match &repair.ops[..] {
        [KernelOp::EnsureHanded { link, .. }] => assert_eq!(link.hand_over, HandOver::Adopted),
        other => panic!("one port is repaired, not {other:?}"),
    }
}

#[test]
fn recreated_bridge_reattaches_handed_port() {
    let (planner, mut kernel) = taken();
    let whole = kernel.observe();
    let place = Place::Network(names::namespace(nid(1)));
    kernel.apply(&KernelOp::RemoveLink { place, name: "wb1001".to_owned() }).unwrap();
    let repair = planner.reconcile(&kernel.observe(), SyncState::Complete);
    assert_eq!(kernel.apply_all(&repair.ops), []);
    assert_eq!(kernel.observe(), whole);
}

#[test]
fn orphaned_container_end_is_removed_with_its_port() {
    let (_, mut kernel) = waiting();
    let crashed = Planner::new(host());
    let repair = crashed.reconcile(&kernel.observe(), SyncState::Partial);
    let stray = Drift { stray: 1, ..Drift::default() };
    assert_eq!(repair.drift[&Kind::Handed], stray);
    let first = KernelOp::RemoveLink { place: Place::Host, name: names::handed(eid(1)) };
    assert_eq!(repair.ops[0], first);
    assert_eq!(kernel.apply_all(&repair.ops), []);
    assert_eq!(kernel.observe(), Observed::default());
}

#[test]
fn handed_link_is_orphaned_once_endpoint_is_placed() {
    let (_, kernel) = waiting();
    let mut planner = known();
    planner.join(nid(1), eid(1), sandbox(1)).unwrap();
    drain(&mut planner);
    let repair = planner.reconcile(&kernel.observe(), SyncState::Complete);
    assert_eq!(repair.drift[&Kind::Handed].stray, 1);
}

#[test]
fn leave_removes_pair_from_host_or_container() {
    for (mut planner, mut kernel) in [waiting(), taken()] {
        planner.leave(nid(1), eid(1)).unwrap();
        execute(&mut planner, &mut kernel);
        assert_eq!(kernel.observe(), Observed::default());
    }
}

#[test]
fn after_a_leave_the_next_hand_over_makes_another_pair() {
    let (mut planner, mut kernel) = taken();
    planner.leave(nid(1), eid(1)).unwrap();
    execute(&mut planner, &mut kernel);
    planner.join(nid(1), eid(1), HandOver::First).unwrap();
    execute(&mut planner, &mut kernel);
    assert!(kernel.observe().handed.contains(&names::handed(eid(1))));
}
