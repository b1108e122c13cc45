//! Randomised tests with loss, duplication, reordering, crashes at every point, and partitions.
//!
//! The invariants must hold after each event (the harness checks each durable record). Once the
//! faults stop, every address must still have an owner, and every node must be able to allocate.

use std::net::IpAddr;
use std::time::Duration;

use weft_collections::SortedMap;

use super::cluster::{Cluster, Crash, address, definition, endpoint};
use crate::Error;
use crate::request::{Purpose, Request, Ticket, Want};
use crate::space::Space;

/// The simulated users' address requests and endpoints. An endpoint never moves to another node.
#[derive(Default)]
struct Users {
    endpoints: u64,
    /// Unanswered requests by endpoint: the node that received the request, and the ticket that is
    /// valid until that node restarts.
    asked: SortedMap<u64, (usize, Ticket)>,
    held: SortedMap<u64, (usize, IpAddr)>,
}

impl Users {
    fn act(&mut self, cluster: &mut Cluster, space: Space) {
        let live = cluster.live();
        if live.is_empty() {
            return;
        }
        let node = live[usize::try_from(cluster.random(live.len() as u64)).unwrap()];
        if cluster.random(3) > 0 {
            self.endpoints += 1;
            let e = self.endpoints;
            let want = match cluster.random(4) {
                0 => Want::First,
                1 => {
                    let (low, high) = space.usable();
                    let at = low + u128::from(cluster.random((high - low) as u64 + 1));
                    Want::Exact(space.address(at).unwrap().ip())
                }
                _ => Want::Serial,
            };
            let ticket = cluster.submit(node, request(space, want, e));
            self.asked.insert(e, (node, ticket));
        } else if let Some((&e, &(node, address))) = self.held.iter().next()
            && cluster.is_live(node)
        {
            self.held.remove(&e);
            cluster.release(node, space, address, e);
        }
    }

    fn collect_answers(&mut self, cluster: &mut Cluster) {
        for (e, (node, ticket)) in self.asked.clone() {
            if let Some(answer) = cluster.answers.remove(&ticket) {
                self.asked.remove(&e);
                if answer.is_ok() {
                    self.held.insert(e, (node, address(&answer)));
                }
            }
        }
    }
}

fn request(space: Space, want: Want, e: u64) -> Request {
    Request { space, want, within: None, purpose: Purpose::Endpoint(endpoint(e)) }
}

/// The longest simulated round trip.
const ROUND_TRIP: Duration = Duration::from_micros(2 * 3200);

/// Statistics from filling pools.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Filled {
    /// The number of usable addresses.
    usable: u64,
    /// The number of addresses that were allocated.
    bound: u64,
    /// A histogram of requests by the number of round trips that they took, starting at zero. The
    /// last bucket includes higher counts.
    trips: [u64; 6],
}

impl Filled {
    fn add(&mut self, other: Self) {
        self.usable += other.usable;
        self.bound += other.bound;
        self.trips.iter_mut().zip(other.trips).for_each(|(sum, n)| *sum += n);
    }
}

/// Runs one cluster. Returns a digest of its state, and the statistics from filling its pool.
fn live(seed: u64, pool: &str) -> (Vec<Vec<u8>>, Filled) {
    let mut cluster = Cluster::new(4, seed);
    let network = definition(1, 0, pool);
    let space = cluster.define(&network);
    (cluster.loss, cluster.duplicate) = (cluster.random(300), cluster.random(300));
    let mut users = Users::default();
    for _ in 0..400 {
        users.act(&mut cluster, space);
        let pause = 1 + cluster.random(400);
        cluster.run(Duration::from_millis(pause));
        users.collect_answers(&mut cluster);
        disturb(&mut cluster, &mut users, space);
    }
    stop_faults(&mut cluster, &mut users, space);
    cluster.assert_partition(space);
    let filled = fill(&mut cluster, &mut users, space);
    cluster.assert_partition(space);
    let records = cluster.nodes.iter().flat_map(|node| node.disk.records.values().cloned());
    (records.collect(), filled)
}

fn disturb(cluster: &mut Cluster, users: &mut Users, space: Space) {
    let node = usize::try_from(cluster.random(4)).unwrap();
    match cluster.random(40) {
        0 => cluster.nodes[node].crash = Some(Crash::BeforeCommit),
        1 => cluster.nodes[node].crash = Some(Crash::AfterCommit),
        2 => cluster.kill(node),
        3 => cluster.no_push = !cluster.no_push,
        4 => {
            cluster.isolated = if cluster.isolated.is_some() { None } else { Some([node].into()) };
            cluster.members_changed();
        }
        5..8 => restart_the_dead(cluster, users, space),
        _ => {}
    }
}

fn restart_the_dead(cluster: &mut Cluster, users: &mut Users, space: Space) {
    for node in 0..4 {
        if !cluster.is_live(node) {
            cluster.start(node);
            repeat_requests(cluster, users, node, space);
        }
    }
}

/// Repeats the requests that were pending when a node crashed, for the same endpoints.
fn repeat_requests(cluster: &mut Cluster, users: &mut Users, node: usize, space: Space) {
    let asked: Vec<u64> =
        users.asked.iter().filter(|(_, at)| at.0 == node).map(|(&e, _)| e).collect();
    users.collect_answers(cluster);
    for e in asked {
        if users.asked.contains_key(&e) {
            let ticket = cluster.submit(node, request(space, Want::Serial, e));
            users.asked.insert(e, (node, ticket));
        }
    }
}

fn stop_faults(cluster: &mut Cluster, users: &mut Users, space: Space) {
    (cluster.loss, cluster.duplicate, cluster.no_push) = (0, 0, false);
    cluster.isolated = None;
    for node in &mut cluster.nodes {
        node.crash = None;
    }
    cluster.members_changed();
    restart_the_dead(cluster, users, space);
    cluster.run(Duration::from_secs(90));
    users.collect_answers(cluster);
    assert!(users.asked.is_empty(), "unanswered: {:?}", users.asked);
}

/// Checks that every node can allocate while any address is free, and that none can afterwards.
fn fill(cluster: &mut Cluster, users: &mut Users, space: Space) -> Filled {
    let mut filled = Filled::default();
    let (low, high) = space.usable();
    let usable = usize::try_from(high - low + 1).unwrap();
    while cluster.bound(space) < usable {
        users.endpoints += 1;
        let node = usize::try_from(cluster.random(4)).unwrap();
        let before = cluster.now;
        cluster.any(node, space, users.endpoints).unwrap();
        let trips = (cluster.now - before).div_duration_f64(ROUND_TRIP).ceil();
        filled.trips[(trips as usize).min(5)] += 1;
    }
    (filled.usable, filled.bound) = (usable as u64, cluster.bound(space) as u64);
    for node in 0..4 {
        let refused = cluster.any(node, space, users.endpoints + 1 + node as u64);
        assert!(matches!(refused, Err(Error::NoAvailableIps(_))), "{refused:?}");
    }
    filled
}

/// The default number of random event sequences to run, which `WEFT_IPAM_SCHEDULES` overrides.
const SCHEDULES: u64 = 150;

#[test]
fn no_schedule_binds_twice_loses_space_or_starves() {
    let asked = std::env::var("WEFT_IPAM_SCHEDULES").ok();
    let schedules = asked.map_or(SCHEDULES, |n| n.parse().expect("a number of schedules"));
    let mut filled = Filled::default();
    for seed in 0..schedules {
        let pool = ["10.0.0.0/26", "10.0.0.0/28", "fd00::/121"][seed as usize % 3];
        println(&format!("seed {seed}, pool {pool}"));
        filled.add(live(seed, pool).1);
    }
    println(&format!("{schedules} schedules held: {filled:?}"));
    assert_eq!(filled.bound, filled.usable, "a pool is usable to its last address");
    // A peer without free addresses forwards the range request to the next peer, so no request
    // takes more than two round trips.
    let [_, one, two, more @ ..] = filled.trips;
    let more: u64 = more.iter().sum();
    assert!(one + two > 0, "something is donated");
    assert_eq!(more, 0, "of {} some took more than two trips", one + two + more);
}

/// The other random tests use pools that are too small for nodes to request addresses in advance
/// (top-ups).
#[test]
fn no_schedule_with_top_ups_binds_twice_loses_space_or_starves() {
    for seed in 0..SCHEDULES / 3 {
        println(&format!("seed {seed}"));
        live(seed, "10.0.0.0/23");
    }
}

#[test]
fn one_seed_has_one_outcome() {
    assert_eq!(live(11, "10.0.0.0/27"), live(11, "10.0.0.0/27"));
    assert_ne!(live(11, "10.0.0.0/27"), live(12, "10.0.0.0/27"));
}

/// Prints to the captured output, which identifies the seed if the test fails.
#[expect(clippy::print_stdout, reason = "a failing seed must be named")]
fn println(line: &str) {
    println!("{line}");
}
