//! Tests of long-lived clusters that many members have left. Nodes keep only the ids of departed
//! members.

use std::time::Duration;

use weft_api::{NodeId, Space, Write};
use weft_networkdb::{JoinRefusal, MemberState, Output, RecordKind};
use weft_sim::cluster::Cluster;

const LONG_GONE: u32 = 100_000;

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

fn has_seen(cluster: &Cluster, host: usize, output: &Output) -> bool {
    cluster.outputs(host).iter().any(|(_, seen)| seen == output)
}

/// Adds a host that joins, becomes known to its peers, and leaves.
fn pass_through(cluster: &mut Cluster, stay: usize) -> NodeId {
    let host = cluster.add();
    let node = cluster.node(host);
    cluster.join(host, &[0]);
    cluster.until(seconds(10), "the next one is in", |c| {
        c.db(host).is_ready() && (0..stay).all(|other| c.alive(other).contains(&node))
    });
    cluster.act(host, |db, now| db.leave(now));
    cluster.until(seconds(10), "it has left", |c| {
        let is_gone = |other| c.db(other).standing(node) == Some(MemberState::Left);
        has_seen(c, host, &Output::LeftCluster) && (0..stay).all(is_gone)
    });
    cluster.crash(host);
    node
}

fn lines_on_disk(cluster: &Cluster, host: usize, space: Space) -> usize {
    cluster.host(host).disk.of(space).count()
}

#[test]
fn departed_members_keep_only_their_id_and_do_not_count_towards_the_limit() {
    let mut cluster = Cluster::new(31);
    cluster.limits.members = 5;
    cluster.limits.sync.owners = 5;
    cluster.form(3);
    let gone: Vec<NodeId> = (0..40).map(|_| pass_through(&mut cluster, 3)).collect();
    for host in 0..3 {
        assert_eq!(cluster.db(host).gone().count(), 40);
        assert!(cluster.db(host).members().count() <= 3 + 5);
        assert!(lines_on_disk(&cluster, host, Space::Members) <= 3 + 5);
    }
    cluster.restart(1);
    cluster.run(seconds(5));
    assert_eq!(cluster.db(1).gone().count(), 40);
    assert!(cluster.db(1).member(gone[0]).is_none(), "its member record is dropped");

    // A node that left is refused even if it returns with its id and an empty disk.
    let back = cluster.add();
    cluster.crash(back);
    cluster.host_mut(back).disk = Default::default();
    cluster.host_mut(back).impersonate(gone[0]);
    cluster.start(back);
    cluster.join(back, &[1]);
    let refused = Output::JoinFailed { reason: JoinRefusal::Left(gone[0]) };
    cluster.until(seconds(5), "it is refused", |c| has_seen(c, back, &refused));
    cluster.crash(back);

    // Only current members count towards the member limit, so two more hosts can join.
    for _ in 0..2 {
        let host = cluster.add();
        cluster.join(host, &[0]);
        cluster.until(seconds(10), "there is room", |c| c.db(host).is_ready());
    }
    cluster.run(seconds(2));
    let late = cluster.add();
    cluster.join(late, &[0]);
    let full = Output::JoinFailed { reason: JoinRefusal::Full(5) };
    cluster.until(seconds(5), "five are there", |c| has_seen(c, late, &full));
}

#[test]
fn join_is_fast_with_100_000_departed_members() {
    let mut cluster = Cluster::new(32);
    let founder = cluster.add();
    cluster.crash(founder);
    let id = |number: u32| {
        let mut id = [0xab; 16];
        id[4..8].copy_from_slice(&number.wrapping_mul(0x9e37_79b1).to_be_bytes());
        id
    };
    for number in 0..LONG_GONE {
        let key = [[RecordKind::LEFT.0].as_slice(), id(number).as_slice()].concat();
        let write = Write { space: Space::Records, key, value: Some(vec![1]) };
        cluster.host_mut(founder).disk.apply(write);
    }
    cluster.start(founder);
    for _ in 0..3 {
        let host = cluster.add();
        cluster.join(host, &[founder]);
        let took = cluster.until(seconds(20), "it is ready", |c| c.db(host).is_ready());
        assert!(took < seconds(2), "ready after {took:?}");
        cluster.run(seconds(5));
        assert_eq!(cluster.db(host).gone().count(), LONG_GONE as usize);
        assert_eq!(lines_on_disk(&cluster, host, Space::Members), cluster.alive(host).len());
    }
}
