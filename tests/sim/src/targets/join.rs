//! Writes by a new node and by its peers, right after the join.

use rand::RngExt;
use weft_networkdb::Output;

use super::tally::{Finding, Tally};
use super::world::{
    NET, NODES, Observations, between, every, local, millis, scenario_rng, seconds,
};

const JOINS: usize = 5;
/// The number of nodes in the large cluster. A node pushes its writes to a limited number of peers,
/// and a limited number of peers send a hello message to a new node. This size exceeds both limits.
const MANY: usize = 48;

pub(super) fn run(seed: u64) -> Tally {
    let mut tally = Tally::default();
    tally.add(grow(seed, NODES, ["own", "other"]));
    tally.add(grow(seed, MANY, ["own of many", "other of many"]));
    tally
}

/// Joins the last few nodes of a cluster one at a time. After each join, times the propagation of
/// one write by the new node and one write by a peer.
fn grow(seed: u64, nodes: usize, names: [&'static str; 2]) -> Tally {
    let mut rng = scenario_rng(seed);
    let mut tally = Tally::default();
    let mut cluster = local(seed, nodes - JOINS);
    for joined in nodes - JOINS..nodes {
        let host = cluster.add();
        let through = rng.random_range(0..joined);
        cluster.join(host, &[through]);
        every(&mut cluster, millis(1), seconds(5), "it has joined", |c| {
            c.outputs(host).iter().any(|(_, output)| *output == Output::Joined)
        });
        cluster.act(host, |db, now| db.attach(NET, now)).expect("a host attaches");
        let other = rng.random_range(0..joined);
        let (mut own, mut others) = (Observations::default(), Observations::default());
        own.write(&mut cluster, host, &format!("own-{host}"));
        others.write(&mut cluster, other, &format!("other-{host}"));
        cluster.run(seconds(5) + between(&mut rng, millis(0), seconds(1)));
        for (observations, of) in [&mut own, &mut others].into_iter().zip(names) {
            // The trackers `own` and `others` both need the hosts' outputs, so read the outputs
            // without consuming them.
            observations.peek(&cluster, 0..host + 1);
            observations.note(&mut tally, of, host + 1);
        }
    }
    tally
}

pub(super) fn judge(tally: &Tally) -> Vec<Finding> {
    let lost = tally.total("entries that did not reach all");
    let finding = |what: &str, of: &str| {
        let spread = tally.spread(of);
        Finding::judged(
            what,
            "p99 <= 100 ms, as any other",
            "NetworkDB 58 s at worst",
            spread.to_string(),
            spread.samples > 0 && spread.p99 <= millis(100) && lost == 0,
        )
    };
    vec![
        finding("write by a node that has just joined, last node", "own"),
        finding("write by another at that moment, last node", "other"),
        finding("write by a node that has just joined a cluster of 48, last node", "own of many"),
        finding("write by another at that moment, cluster of 48, last node", "other of many"),
    ]
}
