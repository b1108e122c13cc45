//! Randomised tests of Swarm leaders under loss, duplication, crashes, partitions and elections,
//! while endpoints are created and deleted.
//!
//! An address in Swarm's Raft store is never assigned to an endpoint (the harness checks each
//! durable record) or to Swarm again, and every later leader can allocate that address again
//! (replay it).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use super::cluster::{Cluster, Crash, address, definition, endpoint};
use super::swarm::{free, known, replay, request, swarm};
use crate::Error;
use crate::request::{Purpose, Ticket, Want};
use crate::space::Space;

const SECOND: Duration = Duration::from_secs(1);

/// A simulated Swarm: its leader, and the Raft store of allocated addresses that every later leader
/// receives.
struct Raft {
    leader: usize,
    store: BTreeSet<IpAddr>,
    asked: Option<Ticket>,
    /// The stored addresses that a new leader must request again before it allocates new ones.
    replays: Vec<IpAddr>,
    replaying: Option<(IpAddr, Ticket)>,
    replayed: u64,
    endpoints: u64,
}

impl Raft {
    fn new() -> Self {
        Self {
            leader: 0,
            store: BTreeSet::new(),
            asked: None,
            replays: Vec::new(),
            replaying: None,
            replayed: 0,
            endpoints: 0,
        }
    }

    /// Elects a leader. The previous leader's requests that are not in the store are lost.
    fn elect(&mut self, leader: usize) {
        (self.leader, self.asked, self.replaying) = (leader, None, None);
        self.replays = self.store.iter().copied().collect();
    }

    fn act(&mut self, cluster: &mut Cluster, space: Space) {
        if !cluster.is_live(self.leader) {
            let live = cluster.live();
            if live.is_empty() {
                return;
            }
            let pick = usize::try_from(cluster.random(live.len() as u64)).unwrap();
            self.elect(live[pick]);
        }
        self.collect_answers(cluster, space);
        let leader = self.leader;
        if self.asked.is_some() || self.replaying.is_some() {
            return;
        }
        if let Some(at) = self.replays.pop() {
            let ticket = cluster.submit(leader, swarm(space, Want::Replay(at)));
            self.replaying = Some((at, ticket));
        } else if cluster.random(3) > 0 {
            self.asked = Some(cluster.submit(leader, swarm(space, Want::Serial)));
        } else if let Some(at) = self.store.pop_first() {
            // Remove the address from Swarm's store before releasing it. Otherwise a later leader
            // would request the released address again.
            cluster.in_use.remove(&(space, space.offset(at).unwrap()));
            free(cluster, leader, space, at);
        }
    }

    fn collect_answers(&mut self, cluster: &mut Cluster, space: Space) {
        if let Some(answer) = self.asked.and_then(|ticket| cluster.answers.remove(&ticket)) {
            self.asked = None;
            if answer.is_ok() {
                let at = address(&answer);
                assert!(self.store.insert(at), "{at} is allocated twice");
                cluster.in_use.insert((space, space.offset(at).unwrap()));
            }
        }
        let replaying = self.replaying;
        let answer = replaying.and_then(|(_, ticket)| cluster.answers.remove(&ticket));
        if let (Some((at, _)), Some(answer)) = (replaying, answer) {
            self.replaying = None;
            match answer {
                Ok(_) => self.replayed += 1,
                Err(Error::IpAlreadyAllocated) => panic!("{at} is in the store and refused"),
                Err(_) => self.replays.push(at),
            }
        }
    }
}

fn live(seed: u64, pool: &str) -> (u64, Vec<Vec<u8>>) {
    let mut cluster = Cluster::new(4, seed);
    let space = cluster.define(&definition(1, 0, pool));
    (cluster.loss, cluster.duplicate) = (cluster.random(300), cluster.random(300));
    let mut raft = Raft::new();
    for _ in 0..400 {
        raft.act(&mut cluster, space);
        let pause = 1 + cluster.random(400);
        cluster.run(Duration::from_millis(pause));
        disturb(&mut cluster, &mut raft, space);
    }
    (cluster.loss, cluster.duplicate, cluster.no_push) = (0, 0, false);
    cluster.isolated = None;
    for i in 0..4 {
        cluster.nodes[i].crash = None;
        if !cluster.is_live(i) {
            cluster.start(i);
        }
    }
    cluster.members_changed();
    cluster.run(SECOND * 90);
    // The leader can request every stored address again, and all nodes know these allocations.
    let leader = raft.leader;
    for at in raft.store.clone() {
        assert_eq!(address(&replay(&mut cluster, leader, space, at)), at);
    }
    cluster.run(SECOND * 2);
    for i in 0..4 {
        for &at in &raft.store {
            assert_eq!(known(&cluster, i, space, at), Some(Purpose::Swarm), "{at} at {i}");
        }
    }
    cluster.assert_partition(space);
    let disks =
        cluster.nodes.iter().flat_map(|node| node.disk.cluster_records.values().cloned()).collect();
    (raft.replayed, disks)
}

fn disturb(cluster: &mut Cluster, raft: &mut Raft, space: Space) {
    let node = usize::try_from(cluster.random(4)).unwrap();
    match cluster.random(40) {
        0 => cluster.nodes[node].crash = Some(Crash::BeforeCommit),
        1 => cluster.nodes[node].crash = Some(Crash::AfterCommit),
        2 => cluster.kill(node),
        3 => cluster.kill(raft.leader),
        4 => cluster.no_push = !cluster.no_push,
        5 => {
            cluster.isolated = if cluster.isolated.is_some() { None } else { Some([node].into()) };
            cluster.members_changed();
        }
        6 => raft.elect(node),
        7..10 => {
            for i in (0..4).filter(|&i| cluster.nodes[i].ipam.is_none()).collect::<Vec<_>>() {
                cluster.start(i);
            }
        }
        10..20 if cluster.is_live(node) => {
            raft.endpoints += 1;
            let want = match cluster.random(3) {
                0 => Want::First,
                1 => Want::Serial,
                _ => {
                    let (low, high) = space.usable();
                    let at = low + u128::from(cluster.random((high - low) as u64 + 1));
                    Want::Exact(space.address(at).unwrap().ip())
                }
            };
            let e = raft.endpoints;
            cluster.submit(node, request(space, want, Purpose::Endpoint(endpoint(e))));
            if let Some(ipam) = cluster.nodes[node].ipam.as_ref().filter(|_| e.is_multiple_of(2)) {
                let bound = ipam.endpoint_allocations();
                if let Some((space, at, purpose)) = bound.first().cloned() {
                    cluster.act(node, |ipam, now| ipam.release(space, at, &purpose, now));
                }
            }
        }
        _ => {}
    }
}

#[test]
fn address_in_a_leaders_store_is_never_assigned_to_an_endpoint() {
    let (mut replayed, pool) = (0, "10.0.0.0/26");
    for seed in 0..60 {
        println(seed);
        replayed += live(seed, pool).0;
    }
    assert!(replayed > 500, "{replayed}");
    assert_eq!(live(7, pool), live(7, pool));
}

#[test]
fn a_full_pool_never_gives_a_swarm_the_same_address_twice() {
    for seed in 0..60 {
        println(seed);
        live(seed, "10.0.0.0/28");
    }
}

/// Prints to the captured output, which identifies the seed if the test fails.
#[expect(clippy::print_stdout, reason = "a failing seed must be named")]
fn println(seed: u64) {
    println!("seed {seed}");
}
