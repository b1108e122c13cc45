//! The refusal of nodes whose release is unsupported (ADR 85).

use std::time::Duration;

use weft_networkdb::{JoinRefusal, MemberState, Output, Reach};
use weft_node::release::unsupported_members;
use weft_sim::cluster::Cluster;
use weft_sim::nodes::{Crash, Nodes};

const REASON: &str = "install another release first";
const CHANNEL: u8 = 77;

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Makes the first host take every peer's second run for an unsupported release. The other hosts
/// admit such a peer, as release 0.5.0 does.
fn exclude_second_runs(cluster: &mut Cluster) {
    cluster.act(0, |db, _| db.exclude_peers(|peer| peer.boot.counter == 2, REASON));
}

fn is_refused(cluster: &Cluster, host: usize) -> bool {
    let refusal = Output::JoinFailed { reason: JoinRefusal::Unreachable(REASON.to_owned()) };
    cluster.outputs(host).iter().any(|(_, output)| *output == refusal)
}

/// Returns the state and the boot counter of `peer`, as `host` knows them.
fn view(cluster: &Cluster, host: usize, peer: usize) -> Option<(MemberState, u64)> {
    let member = cluster.db(host).member(cluster.node(peer))?;
    Some((member.state, member.boot.counter))
}

#[test]
fn a_join_is_refused_in_both_directions() {
    for (joiner, seed) in [(1, 0), (0, 1)] {
        let mut cluster = Cluster::new(1);
        cluster.add();
        cluster.add();
        exclude_second_runs(&mut cluster);
        cluster.restart(1);
        cluster.join(joiner, &[seed]);
        cluster.run(seconds(30));
        assert!(is_refused(&cluster, joiner), "host {joiner} joins");
        assert_eq!(view(&cluster, 0, 1), None, "host {joiner} joins");
    }
}

#[test]
fn a_member_stays_failed_until_its_upgrade_although_another_peer_admits_it() {
    let mut cluster = Cluster::formed(2, 3);
    exclude_second_runs(&mut cluster);
    cluster.restart(2);
    cluster.run(seconds(5));
    let first = cluster.node(0);
    for _ in 0..60 {
        cluster.act(2, |db, now| db.send(first, CHANNEL, vec![1], now));
        cluster.run(seconds(1));
        assert_eq!(view(&cluster, 0, 2), Some((MemberState::Failed, 2)));
    }
    assert!(view(&cluster, 1, 2).is_some_and(|(state, _)| state.is_live()));
    let is_message = |output: &Output| matches!(output, Output::App { channel: CHANNEL, .. });
    assert!(!cluster.outputs(0).iter().any(|(_, output)| is_message(output)));

    cluster.restart(0);
    exclude_second_runs(&mut cluster);
    assert_eq!(view(&cluster, 0, 2), Some((MemberState::Failed, 2)));
    cluster.until(seconds(15), "the first host is ready", |cluster| cluster.db(0).is_ready());

    cluster.restart(2);
    cluster.until(seconds(15), "the upgraded member is admitted", |cluster| {
        view(cluster, 0, 2) == Some((MemberState::Alive, 3))
    });
}

#[test]
fn a_node_that_another_peer_has_admitted_becomes_a_failed_member() {
    let mut cluster = Cluster::formed(3, 2);
    exclude_second_runs(&mut cluster);
    let newcomer = cluster.add();
    cluster.restart(newcomer);
    cluster.join(newcomer, &[1]);
    cluster.run(seconds(30));
    assert_eq!(view(&cluster, 0, newcomer), Some((MemberState::Failed, 2)));
}

#[test]
fn a_random_nonce_is_admitted_and_a_failed_member_without_markers_can_be_removed() {
    let mut nodes = Nodes::new(4, 4);
    nodes.unmarked.insert(3);
    nodes.stale_records.insert(3);
    nodes.init(0);
    (1..4).for_each(|host| nodes.join(host, &[0]));
    nodes.run(seconds(30));
    let unsupported = |nodes: &Nodes| unsupported_members(nodes.node(0)).count();
    assert_eq!(nodes.node(0).db().members().filter(|one| one.state.is_live()).count(), 4);
    assert_eq!(unsupported(&nodes), 0);

    nodes.crash(3, Crash::Now);
    nodes.crash(0, Crash::Now);
    nodes.restart(0);
    nodes.run(seconds(60));
    assert!(nodes.node(0).db().is_ready());
    assert_eq!(unsupported(&nodes), 1);

    nodes.forget(0, &[3], Reach::Everyone);
    nodes.run(seconds(10));
    assert_eq!((unsupported(&nodes), nodes.failed_in(0)), (0, 0));
}
