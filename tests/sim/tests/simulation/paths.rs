//! Path selection between hosts behind NAT. The times are the targets of ADR 102.

use std::time::Duration;

use weft_node::paths::{Obstacle, Selected};
use weft_planner::mesh::Observation;
use weft_sim::paths::Site::{Beside, PortPreserving, Public, Symmetric};
use weft_sim::paths::{Flow, Mesh, Site, node_id};

const SECOND: Duration = Duration::from_secs(1);
/// The two hosts behind NAT, after two relays.
const PAIR: (usize, usize) = (2, 3);

/// Runs `test` on hosts that have had 30 s to find their paths.
fn for_each_seed(homes: [Site; 2], test: impl Fn(&mut Mesh)) {
    for seed in 0..8 {
        eprintln!("seed {seed}");
        let mut mesh = Mesh::new(seed, &[Public, Public, homes[0], homes[1]]);
        mesh.run(SECOND * 30);
        test(&mut mesh);
    }
}

fn flow(mesh: &mut Mesh, seconds: u32, event: impl FnOnce(&mut Mesh)) -> Flow {
    mesh.flow(PAIR, (1000, SECOND * seconds), event)
}

fn is_direct(mesh: &Mesh) -> bool {
    let both = [mesh.status(2, 3), mesh.status(3, 2)];
    both.iter().all(|status| matches!(status.selected, Selected::Direct(_)))
}

#[track_caller]
fn relay(mesh: &Mesh) -> usize {
    let selected = mesh.status(2, 3).selected;
    (0..2).find(|host| selected == Selected::Relay(node_id(*host))).expect("a relayed pair")
}

#[test]
fn a_direct_path_is_in_use_within_30_s_in_a_lan_and_through_nats() {
    for homes in [[PortPreserving; 2], [Symmetric, Beside(2)]] {
        for_each_seed(homes, |mesh| {
            assert!(is_direct(mesh), "{homes:?}: {:?}", mesh.status(2, 3));
            assert_eq!(mesh.route_mtu(2, 3), Some(1440));
        });
    }
}

#[test]
fn a_symmetric_nat_is_relayed_without_loss_and_named_on_both_sides() {
    for_each_seed([Symmetric, PortPreserving], |mesh| {
        assert_eq!(flow(mesh, 30, |_| {}).lost, 0);
        relay(mesh);
        assert_eq!(mesh.status(2, 3).obstacle, Some(Obstacle::OwnNat));
        assert_eq!(mesh.status(3, 2).obstacle, Some(Obstacle::PeerNat));
        assert_eq!(mesh.route_mtu(2, 3), Some(1376));
    });
}

#[test]
fn a_failed_relay_is_replaced_within_2_s_under_traffic_even_if_it_fails_one_way() {
    let failures: [fn(&mut Mesh, usize); 3] = [
        |mesh, relay| mesh.isolate(relay),
        |mesh, relay| mesh.internet.cuts.extend([(2, relay)]),
        |mesh, relay| mesh.internet.cuts.extend([(relay, 2)]),
    ];
    for fail in failures {
        for_each_seed([Symmetric; 2], |mesh| {
            let flow = flow(mesh, 10, |mesh| fail(mesh, relay(mesh)));
            assert!(flow.lost > 0 && flow.longest_gap <= SECOND * 2, "{flow:?}");
        });
    }
}

#[test]
fn an_idle_pair_replaces_its_relay_within_10_s() {
    for_each_seed([Symmetric; 2], |mesh| {
        let failed = relay(mesh);
        mesh.isolate(failed);
        mesh.run(SECOND * 10);
        assert_eq!(relay(mesh), 1 - failed);
    });
}

#[test]
fn dead_and_restarted_agents_lose_no_packet() {
    for homes in [[PortPreserving; 2], [Symmetric; 2]] {
        for_each_seed(homes, |mesh| {
            let largest = mesh.route_mtu(2, 3).unwrap();
            let stop = |mesh: &mut Mesh| (0..4).for_each(|host| mesh.stop_agent(host));
            assert_eq!(mesh.flow(PAIR, (largest, SECOND * 5), stop).lost, 0);
            // Keepalives hold the NAT mappings.
            mesh.run(SECOND * 300);
            let start = |mesh: &mut Mesh| (0..4).for_each(|host| mesh.start_agent(host));
            assert_eq!(mesh.flow(PAIR, (largest, SECOND * 10), start).lost, 0);
        });
    }
}

#[test]
fn a_new_public_address_costs_1_s_if_its_host_sends_and_12_s_otherwise() {
    for homes in [[PortPreserving; 2], [Symmetric; 2]] {
        for (host, limit) in [(2, SECOND), (3, SECOND * 12)] {
            for_each_seed(homes, |mesh| {
                let flow = flow(mesh, 32, |mesh| mesh.internet.renumber(host));
                assert!(flow.longest_gap <= limit, "{homes:?}, host {host}: {flow:?}");
                assert_eq!(is_direct(mesh), homes[0] == PortPreserving);
            });
        }
    }
}

#[test]
fn a_path_that_becomes_possible_is_found_within_ten_minutes_and_the_switch_loses_nothing() {
    for seed in 0..4 {
        let mut mesh = Mesh::new(seed, &[Public, Public, PortPreserving, PortPreserving]);
        mesh.internet.cuts.extend([(2, 3), (3, 2)]);
        mesh.run(SECOND * (1500 + 170 * seed as u32));
        assert_eq!(mesh.status(2, 3).obstacle, Some(Obstacle::NoReply), "seed {seed}");
        let flow = mesh.flow(PAIR, (1376, SECOND * 600), |mesh| mesh.internet.cuts.clear());
        assert!(is_direct(&mesh) && flow.lost == 0, "seed {seed}: {flow:?}");
    }
}

#[test]
fn a_new_address_ends_a_long_pause_of_the_search() {
    for_each_seed([Symmetric, PortPreserving], |mesh| {
        mesh.run(SECOND * 1300);
        mesh.internet.set_site(2, PortPreserving);
        mesh.internet.renumber(2);
        mesh.run(SECOND * 30);
        assert!(is_direct(mesh), "{:?}", mesh.status(2, 3));
    });
}

#[test]
fn a_hopeless_search_sends_less_than_a_packet_per_minute() {
    let mut mesh = Mesh::new(0, &[Public, Public, Symmetric, Symmetric]);
    mesh.run(SECOND * 1200);
    mesh.misdirected.clear();
    mesh.run(SECOND * 3600);
    assert!(
        mesh.misdirected.values().all(|sent| (1..120).contains(sent)),
        "{:?}",
        mesh.misdirected
    );
}

#[test]
fn the_mtu_follows_the_narrowest_link_in_both_directions_of_change() {
    for_each_seed([Symmetric; 2], |mesh| {
        for (link, direct, relayed) in
            [(1492, 1424, 1360), (1280, 1200, 1136), (900, 768, 704), (1500, 1440, 1376)]
        {
            mesh.internet.mtus.insert(3, link);
            mesh.run(SECOND * 35);
            assert_eq!((mesh.route_mtu(0, 3), mesh.route_mtu(2, 3)), (Some(direct), Some(relayed)));
            assert_eq!(mesh.flow(PAIR, (relayed, SECOND), |_| {}).lost, 0);
        }
    });
}

#[test]
fn a_transfer_notices_a_narrower_link_within_8_s() {
    for_each_seed([Symmetric; 2], |mesh| {
        flow(mesh, 10, |mesh| mesh.internet.mtus.extend([(3, 1280)]));
        assert_eq!(mesh.route_mtu(2, 3), Some(1136));
    });
}

#[test]
fn a_pair_without_a_path_is_reported_and_recovers_with_its_relay() {
    for_each_seed([Symmetric; 2], |mesh| {
        (0..2).for_each(|relay| mesh.isolate(relay));
        mesh.run(SECOND * 15);
        assert_eq!(mesh.status(2, 3).selected, Selected::Unreachable);
        mesh.run(SECOND * 900);
        mesh.internet.cuts.clear();
        mesh.run(SECOND * 15);
        assert_eq!(flow(mesh, 2, |_| {}).lost, 0);
    });
}

#[test]
fn paths_converge_after_loss_reboots_and_new_addresses() {
    for homes in [[PortPreserving; 2], [Symmetric; 2], [PortPreserving, Beside(2)]] {
        for_each_seed(homes, |mesh| {
            mesh.internet.loss = 0.2;
            for host in [2, 0, 3, 1, 2] {
                mesh.reboot(host);
                mesh.run(SECOND * 7);
                mesh.internet.renumber(2 + host % 2);
                mesh.run(SECOND * 13);
            }
            mesh.internet.loss = 0.0;
            mesh.run(SECOND * 150);
            assert_eq!(is_direct(mesh), homes[0] == PortPreserving, "{homes:?}");
            assert_eq!(mesh.flow(PAIR, (1376, SECOND * 3), |_| {}).lost, 0, "{homes:?}");
        });
    }
}

#[test]
fn other_members_replace_failed_relays_again_and_again() {
    for seed in 0..4 {
        let mut mesh = Mesh::new(seed, &[&[Public; 8][..], &[Symmetric; 2]].concat());
        mesh.run(SECOND * 30);
        (0..3).for_each(|relay| mesh.isolate(relay));
        for _ in 3..7 {
            mesh.run(SECOND * 30);
            let status = mesh.status(8, 9);
            let relay = (3..8).find(|host| status.selected == Selected::Relay(node_id(*host)));
            let relay = relay.unwrap_or_else(|| panic!("seed {seed}: {status:?}"));
            let flow = mesh.flow((8, 9), (1000, SECOND * 6), |mesh| mesh.isolate(relay));
            assert!(flow.lost > 0 && flow.longest_gap <= SECOND * 2, "seed {seed}: {flow:?}");
        }
        let restart = |mesh: &mut Mesh| (0..10).for_each(|host| mesh.start_agent(host));
        assert_eq!(mesh.flow((8, 9), (1000, SECOND * 20), restart).lost, 0, "seed {seed}");
    }
}

#[test]
fn a_pair_has_no_path_while_its_device_is_missing() {
    let losses: [fn(&mut Observation); 2] = [
        |observed| *observed = Observation::default(),
        |observed| observed.peers.values_mut().for_each(|peer| peer.can_be_relayed = false),
    ];
    for lose in losses {
        for_each_seed([Symmetric; 2], |mesh| {
            mesh.distort(2, lose);
            mesh.run(SECOND * 10);
            assert_eq!(mesh.status(2, 3).selected, Selected::Unreachable);
            mesh.distort(2, |_| {});
            mesh.run(SECOND * 3);
            relay(mesh);
        });
    }
}

#[test]
fn a_path_is_no_wider_than_the_peers_device() {
    for_each_seed([PortPreserving; 2], |mesh| {
        mesh.distort(3, |observed| observed.mtu = 1400);
        mesh.run(SECOND * 5);
        assert_eq!([mesh.route_mtu(2, 3), mesh.route_mtu(3, 2)], [Some(1392), Some(1400)]);
    });
}

#[test]
fn an_idle_host_sends_less_than_250_bytes_per_second_and_peer() {
    for homes in [2, 12] {
        let mut mesh = Mesh::new(0, &[vec![Public; 3], vec![Symmetric; homes]].concat());
        mesh.run(SECOND * 300);
        mesh.sent_bytes.clear();
        mesh.run(SECOND * 600);
        let rate = mesh.sent_bytes[&3] / 600 / (2 + homes as u64);
        eprintln!("{homes} homes: {rate} bytes per second and peer");
        assert!(rate < 250, "{homes} homes: {rate}");
    }
}
