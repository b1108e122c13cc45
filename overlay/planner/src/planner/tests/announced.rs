//! Announcements of addresses whose MAC changed.

use super::*;

fn announcements(planner: &mut Planner) -> Vec<KernelOp> {
    let mut ops = drain(planner);
    ops.retain(|op| matches!(op, KernelOp::Announce { .. }));
    ops
}

/// Joins a local endpoint to the test network `open_network`.
fn join(planner: &mut Planner, n: u8, address: &str, mac: Mac) {
    let own = addresses(Some(address), None, mac);
    planner.create_endpoint(nid(1), eid(n), own).unwrap();
    planner.join(nid(1), eid(n), sandbox(n)).unwrap();
}

fn leave(planner: &mut Planner, n: u8) {
    planner.leave(nid(1), eid(n)).unwrap();
    planner.delete_endpoint(nid(1), eid(n)).unwrap();
}

#[test]
fn new_mac_is_announced_after_its_entries_are_set() {
    let mut planner = joined();
    let peer =
        PeerRecord { v6: Some(net("fd01::5/64")), ..record("10.1.0.5/24", mac(5), "192.0.2.5", 9) };
    set(&mut planner, 1, 5, &peer);
    assert_eq!(announcements(&mut planner), [], "the address is new");
    delete(&mut planner, 1, 5);
    assert_eq!(announcements(&mut planner), [], "a removal is not announced");
    set(&mut planner, 1, 6, &PeerRecord { mac: mac(6), ..peer });
    assert_eq!(
        drain(&mut planner),
        [
            set_fdb(mac(6), "192.0.2.5"),
            set_neighbour("10.1.0.5", mac(6)),
            set_neighbour("fd01::5", mac(6)),
            announce(&[1], "10.1.0.5", mac(6)),
            announce(&[1], "fd01::5", mac(6)),
        ]
    );
}

#[test]
fn a_peer_that_moves_or_comes_back_with_its_mac_is_not_announced() {
    let mut planner = joined();
    set(&mut planner, 1, 5, &record("10.1.0.5/24", mac(5), "192.0.2.5", 9));
    set(&mut planner, 1, 5, &record("10.1.0.5/24", mac(5), "192.0.2.6", 9));
    delete(&mut planner, 1, 5);
    set(&mut planner, 1, 6, &record("10.1.0.5/24", mac(5), "192.0.2.6", 20));
    assert_eq!(announcements(&mut planner), []);
}

#[test]
fn a_successor_is_announced_when_its_predecessor_goes() {
    let mut planner = joined();
    set(&mut planner, 1, 5, &record("10.1.0.5/24", mac(5), "192.0.2.5", 9));
    set(&mut planner, 1, 6, &record("10.1.0.5/24", mac(6), "192.0.2.5", 20));
    assert_eq!(announcements(&mut planner), [], "the older allocation still wins");
    delete(&mut planner, 1, 5);
    assert_eq!(announcements(&mut planner), [announce(&[1], "10.1.0.5", mac(6))]);
}

#[test]
fn local_endpoint_is_announced_to_its_segment() {
    let mut planner = joined();
    join(&mut planner, 2, "10.1.0.12/24", mac(12));
    join(&mut planner, 3, "10.1.0.13/24", mac(13));
    join(&mut planner, 4, "10.2.0.14/24", mac(14));
    leave(&mut planner, 2);
    assert_eq!(announcements(&mut planner), []);
    join(&mut planner, 5, "10.1.0.12/24", mac(15));
    let ops = drain(&mut planner);
    assert_eq!(ops.last(), Some(&announce(&[1, 3], "10.1.0.12", mac(15))));
    assert!(matches!(ops[..], [KernelOp::EnsureEndpoint { .. }, _]), "{ops:?}");
}

#[test]
fn an_address_that_moves_between_hosts_is_announced_both_ways() {
    let mut planner = joined();
    join(&mut planner, 2, "10.1.0.12/24", mac(12));
    leave(&mut planner, 2);
    set(&mut planner, 1, 5, &record("10.1.0.12/24", mac(5), "192.0.2.5", 60));
    assert_eq!(announcements(&mut planner), [announce(&[1], "10.1.0.12", mac(5))]);
    delete(&mut planner, 1, 5);
    join(&mut planner, 6, "10.1.0.12/24", mac(16));
    assert_eq!(announcements(&mut planner), [announce(&[1], "10.1.0.12", mac(16))]);
}

#[test]
fn nothing_is_announced_at_the_build_or_by_a_reconciliation() {
    let mut planner = Planner::new(host());
    planner.create_network(&open_network()).unwrap();
    set(&mut planner, 1, 5, &record("10.1.0.5/24", mac(5), "192.0.2.5", 9));
    set(&mut planner, 1, 5, &record("10.1.0.5/24", mac(6), "192.0.2.5", 9));
    set(&mut planner, 1, 7, &record("10.1.0.11/24", mac(7), "192.0.2.5", 9));
    delete(&mut planner, 1, 7);
    join(&mut planner, 1, "10.1.0.11/24", mac(11));
    assert_eq!(announcements(&mut planner), [], "no local endpoint existed before");
    let repair = planner.reconcile(&Observed::default(), SyncState::Complete);
    assert!(!repair.ops.is_empty());
    assert!(!repair.ops.iter().any(|op| matches!(op, KernelOp::Announce { .. })));
}

#[test]
fn teardown_forgets_released_addresses() {
    let mut planner = joined();
    set(&mut planner, 1, 5, &record("10.1.0.5/24", mac(5), "192.0.2.5", 9));
    delete(&mut planner, 1, 5);
    leave(&mut planner, 1);
    join(&mut planner, 1, "10.1.0.11/24", mac(19));
    set(&mut planner, 1, 6, &record("10.1.0.5/24", mac(6), "192.0.2.5", 9));
    assert_eq!(announcements(&mut planner), []);
}

/// The kernel state before an agent restart, with one neighbour entry in the first segment of
/// `open_network`.
fn state_before_restart(address: &str, mac: Mac) -> Observed {
    let mut planner = joined();
    set(&mut planner, 1, 5, &record(&format!("{address}/24"), mac, "192.0.2.5", 9));
    let mut kernel = FakeKernel::new();
    let repair = planner.reconcile(&kernel.observe(), SyncState::Partial);
    assert_eq!(kernel.apply_all(&repair.ops), []);
    kernel.observe()
}

#[test]
fn mac_change_during_restart_is_announced() {
    let before = state_before_restart("10.1.0.5", mac(5));
    let mut planner = joined();
    join(&mut planner, 2, "10.1.0.12/24", mac(12));
    set(&mut planner, 1, 6, &record("10.1.0.5/24", mac(6), "192.0.2.5", 20));
    assert_eq!(announcements(&mut planner), [], "the earlier MAC is not known yet");
    planner.restore_neighbours(&before);
    assert_eq!(announcements(&mut planner), [announce(&[1, 2], "10.1.0.5", mac(6))]);
}

#[test]
fn mac_from_before_restart_is_compared_with_later_records() {
    let before = state_before_restart("10.1.0.5", mac(5));
    for (now, expected) in [(mac(5), vec![]), (mac(6), vec![announce(&[1], "10.1.0.5", mac(6))])] {
        let mut planner = joined();
        planner.restore_neighbours(&before);
        assert_eq!(announcements(&mut planner), []);
        set(&mut planner, 1, 6, &record("10.1.0.5/24", now, "192.0.2.5", 20));
        assert_eq!(announcements(&mut planner), expected, "{now}");
    }
}

#[test]
fn unchanged_mac_is_not_announced_after_restart() {
    let before = state_before_restart("10.1.0.5", mac(5));
    let mut planner = joined();
    set(&mut planner, 1, 6, &record("10.1.0.5/24", mac(5), "192.0.2.5", 20));
    planner.restore_neighbours(&before);
    planner.restore_neighbours(&Observed::default());
    assert_eq!(announcements(&mut planner), []);
}

#[test]
fn address_released_before_restart_is_announced_when_it_is_reused() {
    let before = state_before_restart("10.1.0.5", mac(5));
    let successor = record("10.1.0.6/24", mac(6), "192.0.2.5", 20);
    for is_reused_during_restart in [false, true] {
        let mut planner = joined();
        if is_reused_during_restart {
            set(&mut planner, 1, 6, &successor);
        }
        planner.restore_neighbours(&before);
        set(&mut planner, 1, 6, &successor);
        assert_eq!(announcements(&mut planner), [announce(&[1], "10.1.0.6", mac(6))]);
    }
}
