//! Introductions between real nodes, in the orders that outages and evictions cause (ADR 101).
#![expect(clippy::unwrap_used, reason = "a test may panic on any error")]

mod cluster;

use std::collections::BTreeSet;
use std::time::Duration;

use cluster::{Cluster, destination, id};
use weft_api::mesh::{Family, mesh_address};
use weft_api::{Boot, NodeId};
use weft_ipam::{BlockPool, ClusterPools};
use weft_networkdb::{EvictionStep, Key, MemberState, Outcome, Reach, RolledBackBy};
use weft_node::Effect;
use weft_node::Observation;
use weft_node::mesh::introduction::{LIFETIME, Refusal, Request, STRANGERS_MAX};
use weft_node::mesh::schedule::{CONCURRENT_MAX, Schedule};
use weft_node::mesh::{self, CandidateKind, Contact, endpoints};
use weft_node::records::{Declaration, EngineRole, EngineStatus};

fn state(cluster: &Cluster, observer: usize, host: usize) -> Option<MemberState> {
    cluster.hosts[observer].node.db().standing(id(host))
}

fn take_offline(cluster: &mut Cluster, host: usize) {
    cluster.hosts[host].is_offline = true;
    cluster.run_for(20);
}

fn new_key() -> Key {
    Key::from_bytes([9; 32])
}

/// Rotates the key with the nodes that answer. Returns whether that has succeeded within 15 s.
fn rotate(cluster: &mut Cluster, host: usize, reach: Reach) -> bool {
    let now = cluster.now;
    let node = &mut cluster.hosts[host].node;
    node.with_db(now, |db| db.rotate_key(new_key(), reach, now));
    cluster.run_for(15);
    let is_rotation =
        |it: &Effect| matches!(it, Effect::Proposal { outcome: Outcome::Rotated(_), .. });
    cluster.hosts[host].effects.iter().any(is_rotation)
}

fn with_sender(request: &Request, change: impl FnOnce(&mut Contact)) -> Request {
    let mut request = request.clone();
    change(request.sender.as_mut().unwrap());
    request
}

#[test]
fn one_introduction_connects_a_mesh_node_to_every_member() {
    let mut cluster = Cluster::of(3);
    assert!(!mesh::is_active(&cluster.hosts[0].node));
    let homes = [cluster.join_mesh_node(), cluster.join_mesh_node()];
    for home in homes {
        assert!(cluster.hosts[home].node.db().is_ready());
        for other in (0..5).filter(|other| *other != home) {
            assert!(cluster.has_tunnel(home, other), "{home} and {other}");
            assert_eq!(state(&cluster, other, home), Some(MemberState::Alive));
        }
    }
    assert_eq!(mesh::peers(&cluster.hosts[1].node).len(), 2, "direct pairs stay direct");
}

#[test]
fn a_node_without_a_tunnel_never_becomes_a_member_and_expires() {
    let mut cluster = Cluster::of(2);
    let home = cluster.add_mesh_node();
    cluster.cuts.push([0, home]);
    cluster.join(home);
    cluster.introduce(home, 0).unwrap();
    assert!(mesh::is_active(&cluster.hosts[0].node));
    cluster.run_for(LIFETIME.as_secs() + 1);
    assert!((0..2).all(|host| state(&cluster, host, home).is_none()));
    assert!(!mesh::is_active(&cluster.hosts[0].node));
}

#[test]
fn an_introduction_repairs_a_rotation_that_either_end_has_missed() {
    for (absent, rotator, sender) in [(2, 1, 2), (2, 1, 0), (0, 2, 2), (0, 2, 0)] {
        let mut cluster = Cluster::of(2);
        let home = cluster.join_mesh_node();
        cluster.run_for(LIFETIME.as_secs());
        take_offline(&mut cluster, absent);
        assert!(rotate(&mut cluster, rotator, Reach::Present));
        cluster.hosts[absent].is_offline = false;
        cluster.cuts.push([0, 1]);
        cluster.run_for(10);
        assert!(!cluster.has_tunnel(0, home));
        cluster.introduce(sender, 2 - sender).unwrap();
        for seconds in [10, LIFETIME.as_secs()] {
            cluster.run_for(seconds);
            assert!(cluster.has_tunnel(0, home) && cluster.has_key(absent, &new_key()));
            assert_eq!(state(&cluster, 0, home), Some(MemberState::Alive));
        }
    }
}

#[test]
fn a_host_with_the_old_key_gets_the_new_one_only_as_a_member() {
    let mut cluster = Cluster::of(2);
    assert!(rotate(&mut cluster, 0, Reach::Everyone));
    let home = cluster.add_mesh_node();
    cluster.cuts.push([0, home]);
    cluster.join(home);
    cluster.introduce(home, 0).unwrap();
    cluster.run_for(5);
    assert!(state(&cluster, 0, home).is_none() && !cluster.has_key(home, &new_key()));

    cluster.cuts.clear();
    cluster.join(home);
    cluster.run_for(5);
    assert!(state(&cluster, 0, home).is_some() && cluster.has_key(home, &new_key()));
}

#[test]
fn a_removed_host_gets_no_key_from_a_mesh_node_that_dials_it() {
    let mut cluster = Cluster::of(3);
    let home = cluster.join_mesh_node();
    take_offline(&mut cluster, 2);
    let now = cluster.now;
    for host in [0, 1, home] {
        cluster.hosts[host].node.with_db(now, |db| db.record_removal(id(2), now));
    }
    assert!(rotate(&mut cluster, 0, Reach::Present));
    assert!(cluster.introduce(home, 2).is_err());
    assert!(!cluster.has_key(2, &new_key()) && !cluster.has_tunnel(home, 2));
}

#[test]
fn a_hello_that_bypasses_the_tunnel_is_refused() {
    let mut cluster = Cluster::of(1);
    let home = cluster.add_mesh_node();
    cluster.hosts[home].bypass = Some(destination("203.0.113.9").address);
    cluster.join(home);
    cluster.introduce(home, 0).unwrap();
    cluster.run_for(10);
    assert_eq!(state(&cluster, 0, home), None);
}

#[test]
fn a_direct_node_that_leaves_gives_its_ranges_to_a_direct_node() {
    let mut cluster = Cluster::of(2);
    let blocks = |pool: &str, block_prefix| BlockPool { pool: pool.parse().unwrap(), block_prefix };
    let (default4, default6) = (blocks("10.0.0.0/8", 24), blocks("fd00::/48", 64));
    let (pools, now) = (ClusterPools { vnis: 1..=100_000, default4, default6 }, cluster.now);
    cluster.hosts[0].node.found_cluster(&pools, now);
    let homes = [(); 4].map(|()| id(cluster.join_mesh_node()));
    let owned_by_homes = |cluster: &Cluster| -> u128 {
        let all = cluster.hosts[1].node.ipam().holdings().into_iter();
        all.filter(|it| homes.contains(&it.owner)).map(|it| it.owned).sum()
    };
    let (before, now) = (owned_by_homes(&cluster), cluster.now);
    cluster.hosts[0].node.leave(now);
    cluster.run_for(10);
    assert!(cluster.hosts[1].node.ipam().holdings().iter().all(|it| it.owner != id(0)));
    assert_eq!(owned_by_homes(&cluster), before);
}

#[test]
fn a_removed_node_learns_of_its_removal_and_gets_no_tunnel() {
    let mut cluster = Cluster::of(2);
    let home = cluster.join_mesh_node();
    take_offline(&mut cluster, home);
    let now = cluster.now;
    cluster.hosts[0].node.with_db(now, |db| db.record_removal(id(home), now));
    assert_eq!(cluster.introduce(home, 0), Err(Refusal::Forgotten));
    cluster.run_for(1);
    assert!(cluster.hosts[home].effects.contains(&Effect::RolledBack(RolledBackBy::Forgotten)));
    assert!(!cluster.has_tunnel(0, home));
}

#[test]
fn an_evicted_host_gets_no_key_and_no_tunnel_under_any_id() {
    let mut cluster = Cluster::of(2);
    let [evicted, remaining] = [cluster.join_mesh_node(), cluster.join_mesh_node()];
    let [before, during] = [cluster.add_mesh_node(), cluster.add_mesh_node()];
    cluster.introduce(before, 0).unwrap();
    let now = cluster.now;
    cluster.hosts[0].node.with_db(now, |db| {
        let plan = db.plan_eviction(BTreeSet::from([id(evicted)]));
        db.drive_eviction(&plan, EvictionStep::Fence, now);
    });
    cluster.run_for(1);
    take_offline(&mut cluster, evicted);
    assert!(rotate(&mut cluster, 0, Reach::Present));
    assert!(mesh::peers(&cluster.hosts[0].node).iter().all(|peer| peer.node != id(before)));
    for host in [evicted, before, during] {
        assert_eq!(cluster.introduce(host, 0), Err(Refusal::Evicting));
    }
    // The evicted host knows the public record of a node that remains.
    let dialled = destination("203.0.113.66");
    let forged = Request { dialled, ..cluster.request(remaining, 0) };
    let old_key = Key::from_bytes([3; 32]).fingerprint();
    let node = &mut cluster.hosts[0].node;
    let published = endpoints::own_destinations(node);
    node.handle_introduction(&forged, old_key, cluster.now).unwrap();
    assert_eq!(endpoints::own_destinations(node), published);
    assert!([evicted, before, during].iter().all(|host| !cluster.has_key(*host, &new_key())));

    let now = cluster.now;
    cluster.hosts[0].node.with_db(now, |db| db.retire_key(old_key, Reach::Present, now)).unwrap();
    assert_eq!(cluster.exchange(evicted, 0, &cluster.request(evicted, 0)), None);
}

#[test]
fn an_introduction_takes_no_address_and_no_key_from_another_node() {
    let mut cluster = Cluster::of(2);
    let (member, new) = (cluster.join_mesh_node(), cluster.add_mesh_node());
    let (request, before) = (cluster.request(new, 0), mesh::nodes(&cluster.hosts[0].node));
    let victim = cluster.request(member, 0).sender.unwrap();
    let later = Boot { counter: 9, nonce: 0 };
    type ContactEdit<'a> = &'a dyn Fn(&mut Contact);
    let cases: [(ContactEdit<'_>, Refusal); 6] = [
        (&|it| it.key = victim.key, Refusal::Conflict),
        (&|it| it.address = victim.address, Refusal::Invalid),
        (&|it| it.address = destination("198.51.100.2").address, Refusal::Invalid),
        (&|it| *it = Contact { key: [77; 32], boot: later, ..victim.clone() }, Refusal::Conflict),
        // Another id can have the same mesh address.
        (
            &|it| {
                let mut bytes = *victim.node.as_bytes();
                bytes[0] ^= 1;
                (it.node, it.address) = (NodeId::from_bytes(bytes), victim.address);
            },
            Refusal::Conflict,
        ),
        (&|it| it.port = 0, Refusal::Invalid),
    ];
    let key = Key::from_bytes([3; 32]).fingerprint();
    for (change, refusal) in cases {
        let (node, forged) = (&mut cluster.hosts[0].node, with_sender(&request, change));
        let reply = node.handle_introduction(&forged, key, cluster.now).unwrap();
        assert_eq!(reply.verdict, Err(refusal));
        assert_eq!(mesh::nodes(node), before);
    }
}

#[test]
fn strangers_are_limited_and_do_not_displace_a_member() {
    let mut cluster = Cluster::of(1);
    let member = cluster.join_mesh_node();
    let (request, key) = (cluster.request(member, 0), Key::from_bytes([3; 32]).fingerprint());
    for byte in 100..=255 {
        let stranger = with_sender(&request, |it| {
            (it.node, it.key) = (NodeId::from_bytes([byte; 16]), [byte; 32]);
            it.address.set_ip(mesh_address(it.node, Family::V4));
        });
        cluster.hosts[0].node.handle_introduction(&stranger, key, cluster.now);
    }
    assert_eq!(mesh::peers(&cluster.hosts[0].node).len(), STRANGERS_MAX + 1);
    assert_eq!(cluster.introduce(member, 0), Ok(()));
}

#[test]
fn a_member_publishes_the_public_address_at_which_it_was_dialled() {
    let mut cluster = Cluster::of(2);
    let home = cluster.join_mesh_node();
    for address in ["203.0.113.9", "192.168.1.2", "192.168.1.3", "192.168.1.4"] {
        let request = Request { dialled: destination(address), ..cluster.request(home, 0) };
        cluster.exchange(home, 0, &request).unwrap().unwrap();
    }
    let other = cluster.join_mesh_node();
    let seen = mesh::peers(&cluster.hosts[other].node).remove(0);
    let public = seen.candidates.iter().find(|it| it.endpoint.to_string() == "203.0.113.9:51820");
    assert_eq!(public.map(|it| it.kind), Some(CandidateKind::Public), "{seen:?}");
    assert_eq!(seen.candidates.len(), 3, "two dialled addresses, and the advertised one");
}

#[test]
fn repairs_at_changing_interface_addresses_keep_the_dialled_address() {
    let mut cluster = Cluster::of(1);
    let (home, public) = (cluster.join_mesh_node(), destination("203.0.113.9"));
    let dial = |cluster: &mut Cluster, dialled| {
        let request = Request { dialled, ..cluster.request(home, 0) };
        cluster.exchange(home, 0, &request).unwrap().unwrap();
    };
    dial(&mut cluster, public.clone());
    for own in ["2001:db8::1", "2001:db8::2"].map(destination) {
        cluster.hosts[0]
            .node
            .observe(Observation::UplinkAddresses(vec![own.address.ip()]), cluster.now);
        dial(&mut cluster, own);
    }
    assert!(endpoints::own_destinations(&cluster.hosts[0].node).contains(&public));
}

#[test]
fn a_name_keeps_its_last_address_while_dns_fails() {
    let mut cluster = Cluster::of(1);
    let home = cluster.join_mesh_node();
    let mut request = cluster.request(home, 0);
    request.dialled.name = Some("a.example".to_owned());
    cluster.exchange(home, 0, &request).unwrap().unwrap();
    cluster.run_for(5);
    let node = &mut cluster.hosts[home].node;
    assert_eq!(endpoints::names(node), ["a.example"]);
    let moved = destination("203.0.113.7").address;
    for found in [&[moved.ip()][..], &[]] {
        node.observe(Observation::Resolved("a.example".to_owned(), found.to_vec()), cluster.now);
        assert_eq!(endpoints::destinations(node)[0].1[0].address, moved);
    }
}

#[test]
fn a_reset_changes_the_epoch_at_both_ends() {
    let mut cluster = Cluster::of(1);
    let home = cluster.join_mesh_node();
    let epochs = |it: &Cluster| [0, home].map(|host| mesh::peers(&it.hosts[host].node)[0].epoch);
    cluster.introduce(home, 0).unwrap();
    assert_eq!(epochs(&cluster), [0, 0]);
    let request = Request { resets: true, ..cluster.request(home, 0) };
    cluster.exchange(home, 0, &request).unwrap().unwrap();
    assert_eq!(epochs(&cluster), [1, 1]);
}

#[test]
fn a_mesh_node_that_is_alive_but_unreachable_delays_only_changes_that_need_everyone() {
    for (reach, succeeds) in [(Reach::Present, true), (Reach::Everyone, false)] {
        let mut cluster = Cluster::of(3);
        let home = cluster.join_mesh_node();
        cluster.cuts.push([1, home]);
        cluster.run_for(10);
        assert!(state(&cluster, 0, home).unwrap().is_live());
        assert_eq!(rotate(&mut cluster, 1, reach), succeeds);
    }
    let mut cluster = Cluster::of(3);
    cluster.cuts.push([1, 2]);
    assert!(!rotate(&mut cluster, 1, Reach::Present), "a direct node is still needed");
}

#[test]
fn a_node_becomes_ready_without_a_mesh_peer_that_it_cannot_reach() {
    let mut cluster = Cluster::of(3);
    let first = cluster.join_mesh_node();
    cluster.cuts.push([first, first + 1]);
    let second = cluster.join_mesh_node();
    assert!(cluster.hosts[second].node.db().is_ready());
}

#[test]
fn introductions_wait_back_off_and_reset_only_after_one_that_did_not_help() {
    let (mut schedule, start) = (Schedule::default(), Cluster::of(1).now);
    let mut attempts = Vec::new();
    for second in 0..60 {
        let now = start + Duration::from_secs(second);
        schedule.set_silent(&[id(0)], now);
        if let Some(attempt) = schedule.poll_attempt(now) {
            attempts.push((second, attempt.resets));
            schedule.handle_result(attempt.node, second > 30, now);
        }
    }
    let expected = [(2, false), (8, false), (20, false), (35, false), (41, true), (53, true)];
    assert_eq!(attempts, expected);

    let later = start + Duration::from_secs(100);
    schedule.set_silent(&Vec::from_iter((1..100).map(id)), start);
    assert_eq!(std::iter::from_fn(|| schedule.poll_attempt(later)).count(), CONCURRENT_MAX);
}

#[test]
fn resets_that_do_not_help_become_rare() {
    let (mut schedule, start) = (Schedule::default(), Cluster::of(1).now);
    let mut resets = Vec::new();
    for second in 0..1800 {
        let now = start + Duration::from_secs(second);
        schedule.set_silent(&[id(0)], now);
        if let Some(attempt) = schedule.poll_attempt(now) {
            resets.extend(attempt.resets.then_some(second));
            schedule.handle_result(attempt.node, true, now);
        }
    }
    assert_eq!(resets, [8, 20, 50, 110, 230, 470, 950, 1430]);
}

#[test]
fn peers_learn_all_endpoints_and_failed_swarm_nodes_that_exceed_a_tunnel_record() {
    let mut cluster = Cluster::of(1);
    let home = cluster.join_mesh_node();
    let (now, manager) = (cluster.now, &mut cluster.hosts[0].node);
    let engine = EngineStatus { role: Some(EngineRole::Manager), previous_swarm: None };
    manager
        .declare(Declaration { swarm: Some("s".repeat(400)), engine, ..Default::default() }, now);
    let down = Vec::from_iter((10..110).map(id));
    manager.report_swarm_nodes_down(&down, now);
    let mut request = cluster.request(home, 0);
    request.dialled = destination("203.0.113.9");
    cluster.exchange(home, 0, &request).unwrap().unwrap();
    cluster.run_for(5);

    let peer = &cluster.hosts[home].node;
    assert_eq!(
        peer.records.swarm_nodes_down(id(0)),
        Vec::from_iter(down.iter().map(|it| it.short()))
    );
    assert!(peer.records.tunnel_overflow.get(&id(0)).is_some());
    assert!(endpoints::destinations(peer)[0].1.contains(&request.dialled));

    let now = cluster.now;
    cluster.hosts[0].node.report_swarm_nodes_down(&[], now);
    cluster.run_for(5);
    let peer = &cluster.hosts[home].node;
    assert_eq!(peer.records.swarm_nodes_down(id(0)), [""; 0]);
    assert!(peer.records.tunnel_overflow.get(&id(0)).is_none());
}
