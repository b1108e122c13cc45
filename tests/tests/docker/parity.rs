//! Weft against Docker: each scenario runs on one engine with bridge networks and on two engines
//! with Weft. Programs must observe the same, except for the differences in
//! docs/reference/docker-plugin.md.
//!
//! `WEFT_SEEDS=A..B` selects the scenarios.

mod applications;
mod check;
mod comparison;
mod deployment;
mod differences;
mod doctor;
mod habits;
mod hosts;
mod observer;
mod options;
mod probe;
mod scenario;
mod trace;
mod upstream;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

use self::check::{Check, Target};
use self::comparison::Summary;
use self::deployment::{Deployment, Driver};
use self::scenario::{Action, NetworkKind, Resolver, Scenario};

const DEFAULT_SEEDS: [u64; 3] = [2, 10, 18];

fn seeds() -> Vec<u64> {
    let Ok(range) = std::env::var("WEFT_SEEDS") else { return DEFAULT_SEEDS.to_vec() };
    let bounds = range.split_once("..").and_then(|(a, b)| a.parse().ok().zip(b.parse().ok()));
    let (start, end) = bounds.filter(|(a, b)| a < b).expect("WEFT_SEEDS is A..B, with A below B");
    (start..end).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn programs_observe_the_same_as_on_bridge_networks() {
    let seeds = seeds();
    // Each concurrent check needs a socket.
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
    let mut deployments =
        tokio::join!(Deployment::new(Driver::Bridge), Deployment::new(Driver::Weft)).into();
    let mut summary = Summary::default();
    for seed in &seeds {
        comparison::run(*seed, &mut deployments, &mut summary);
    }
    let Summary { checks, traces, rows, successes, failed_seeds } = summary;
    eprintln!(
        "{} seeds, {checks} checks, {traces} traces; documented differences: {rows:?}",
        seeds.len()
    );
    assert!(failed_seeds.is_empty(), "differences or false warnings with seeds {failed_seeds:?}");
    if seeds != DEFAULT_SEEDS {
        return;
    }
    assert!(traces > 0, "no flow was traced");
    // Require some successful checks. A broken probe program would fail in the same way with bridge
    // networks and with Weft, and so would show no difference.
    for resolver in [Resolver::Glibc, Resolver::Musl, Resolver::Busybox] {
        let resolved = |check: &Check| matches!(check, Check::Resolve(_, by, _) if *by == resolver);
        assert!(successes.iter().any(resolved), "{resolver:?} resolved no name");
    }
    for protocol in ["tcp", "udp"] {
        let survived = |check: &Check| {
            let Check::Reuse(flow) = check else { return false };
            flow.protocol == protocol && matches!(flow.target, Target::Published(_))
        };
        assert!(successes.iter().any(survived), "no {protocol} flow survived a step");
    }
}

#[test]
fn the_default_seeds_cover_every_action_and_kind_of_network() {
    use Action::{Connect, Disconnect, Pause, Replace, Restart, Unpause};
    use NetworkKind::{EngineGateway, Internal, LocalBridge, WeftGateway};
    use std::mem::discriminant;

    let (scenarios, steps): (Vec<_>, Vec<_>) =
        DEFAULT_SEEDS.into_iter().map(Scenario::generate).unzip();
    let actions: Vec<_> = steps.iter().flatten().map(|step| discriminant(&step.action)).collect();
    for action in [Restart, Replace, Pause, Unpause, Connect(0, ""), Disconnect(0)] {
        assert!(actions.contains(&discriminant(&action)), "{action:?}");
    }
    for kind in [EngineGateway, WeftGateway, Internal, LocalBridge] {
        assert!(scenarios.iter().any(|one| one.networks.contains(&kind)), "{kind:?}");
    }
    assert!(scenarios.iter().any(Scenario::has_replicas));
    assert!(scenarios.iter().any(|one| one.is_encrypted));
}
