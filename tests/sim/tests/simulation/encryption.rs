//! `weft network encrypt` (ADR 99). `.ci/long` runs many more seeds.

use std::time::Duration;

use weft_api::Definition;
use weft_node::encryption::{self, Scope};
use weft_sim::nodes::schedule::{Faults, Knobs, run};
use weft_sim::nodes::{Crash, Nodes, Tally};

/// The simulator creates a network of this name unencrypted.
const NAME: &str = "net";
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns three members with a container each in the network, and a fourth host.
fn cluster(seed: u64) -> Nodes {
    let mut nodes = Nodes::new(seed, 4);
    nodes.init(0);
    (1..3).for_each(|host| nodes.join(host, &[0]));
    nodes.quiet(TIMEOUT);
    nodes.create(0, NAME, None);
    nodes.quiet(TIMEOUT);
    let network = nodes.network_named(0, NAME).expect("the network");
    (0..3).for_each(|host| nodes.attach(host, network));
    nodes.quiet(TIMEOUT);
    assert!(!definition(&nodes, 0).is_encrypted());
    nodes
}

fn definition(nodes: &Nodes, host: usize) -> Definition {
    nodes.node(host).db().definition_by_name(NAME).expect("the network").clone()
}

fn encrypt(nodes: &mut Nodes, host: usize, scope: Scope) {
    nodes.encrypt(host, scope);
    nodes.until(TIMEOUT, "the command ends", |nodes| !nodes.is_encrypting());
}

fn by_name() -> Scope {
    Scope::Name(NAME.to_owned())
}

#[test]
fn no_random_schedule_has_plaintext_after_a_success() {
    let mut sum = Tally::default();
    for seed in 0..12 {
        let (crashes, splits, hosts) = (Faults::Always, Faults::Always, Some(3..=6));
        let report =
            run(seed, &Knobs { encryptions: 2, crashes, splits, hosts, ..Knobs::default() });
        sum.add(&report.unwrap_or_else(|failure| panic!("{failure}")).tally);
    }
    assert!(sum.encryptions > 0 && sum.encryptions_repeated > 0 && sum.joined > 0, "{sum:?}");
    assert!(sum.tunnels_switched > 0 && sum.crashes > 0 && sum.splits > 0, "{sum:?}");
}

#[test]
fn only_the_driver_of_a_definition_changes() {
    let mut nodes = cluster(1);
    let before = definition(&nodes, 0);
    encrypt(&mut nodes, 1, by_name());
    nodes.quiet(TIMEOUT);
    let expected = Definition { driver: Definition::ENCRYPTED_OVERLAY.to_owned(), ..before };
    (0..3).for_each(|host| assert_eq!(definition(&nodes, host), expected));
    assert_eq!((nodes.tally().encryptions, nodes.tally().tunnels_switched), (1, 3));
}

#[test]
fn a_crash_at_any_commit_leaves_a_working_network_and_a_repeat_finishes() {
    let ways = [Crash::BeforeCommit, Crash::AfterCommit, Crash::AfterSome(1)];
    for (victim, how) in [0, 1].into_iter().flat_map(|host| ways.map(|how| (host, how))) {
        for commits in 0..3 {
            let mut nodes = cluster(2);
            nodes.crash_at(victim, commits, how);
            encrypt(&mut nodes, 0, by_name());
            nodes.run(Duration::from_secs(1));
            assert!(nodes.is_down(victim), "host {victim} has fewer than {commits} commits");
            nodes.mend();
            nodes.quiet(TIMEOUT);
            let successes = nodes.tally().encryptions;
            // The command's second commit is the point of no return.
            if (victim, commits) == (0, 1) {
                assert_eq!(encryption::unfinished(nodes.node(2)), [by_name()]);
            }
            encrypt(&mut nodes, 2, by_name());
            nodes.quiet(TIMEOUT);
            assert_eq!(nodes.tally().encryptions, successes + 1);
            assert_eq!(encryption::unfinished(nodes.node(victim)), []);
        }
    }
}

#[test]
fn all_switches_a_few_networks_at_a_time_and_stops_at_a_failed_member() {
    let mut nodes = cluster(5);
    for number in 0..20 {
        let name = format!("net-{number}-{number}");
        nodes.create(0, &name, None);
        nodes.quiet(TIMEOUT);
        let network = nodes.network_named(0, &name).expect("the network");
        (0..3).for_each(|host| nodes.attach(host, network));
    }
    nodes.quiet(TIMEOUT);
    let encrypted =
        |nodes: &Nodes| nodes.node(0).db().definitions().filter(|it| it.is_encrypted()).count();
    assert_eq!(encrypted(&nodes), 0);
    nodes.encrypt(0, Scope::All);
    nodes.until(TIMEOUT, "the first commit", |nodes| encrypted(nodes) > 0);
    nodes.crash(2, Crash::Now);
    nodes.until(TIMEOUT, "the command ends", |nodes| !nodes.is_encrypting());
    assert!(encrypted(&nodes) <= 16, "the other networks still reach the failed member");
    assert_eq!(encryption::unfinished(nodes.node(1)), [Scope::All]);
    nodes.mend();
    nodes.quiet(TIMEOUT);
    encrypt(&mut nodes, 1, Scope::All);
    assert_eq!((nodes.tally().encryptions, encrypted(&nodes)), (1, 21));
}

#[test]
fn a_failed_member_prevents_any_change() {
    let mut nodes = cluster(4);
    nodes.crash(2, Crash::Now);
    encrypt(&mut nodes, 0, by_name());
    nodes.mend();
    nodes.quiet(TIMEOUT);
    assert_eq!((nodes.tally().encryptions_refused, nodes.tally().tunnels_switched), (1, 0));
    assert_eq!(encryption::unfinished(nodes.node(1)), []);
}

#[test]
fn a_member_that_only_one_peer_knows_prevents_the_success() {
    let mut nodes = cluster(3);
    nodes.split(&[0, 1], &[2, 3]);
    nodes.join(3, &[2]);
    nodes.run(Duration::from_millis(100));
    nodes.crash(3, Crash::Now);
    assert!(nodes.is_down(3) && nodes.node(0).db().members().count() == 3);
    nodes.heal();
    encrypt(&mut nodes, 0, by_name());
    assert_eq!(nodes.tally().encryptions, 0);
}

#[test]
fn a_host_that_joins_later_encrypts_its_first_network() {
    for seed in 0..8 {
        let mut nodes = cluster(seed);
        encrypt(&mut nodes, 0, Scope::All);
        nodes.network.loss = 0.2;
        nodes.join(3, &[1]);
        nodes.create(3, "ten", None);
        nodes.run(Duration::from_secs(20));
        nodes.mend();
        nodes.quiet(TIMEOUT);
        assert!(nodes.node(0).db().definitions().all(Definition::is_encrypted), "seed {seed}");
    }
}
