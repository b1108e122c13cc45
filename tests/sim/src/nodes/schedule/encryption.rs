//! Encrypts running networks while hosts crash, join and are partitioned, and while the networks
//! are attached, deleted and created again.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use weft_node::encryption::{self, Scope};

use super::turn::Scheduler;
use super::{CONVERGENCE_TIMEOUT, Faults, Knobs, gather, millis};
use crate::nodes::invariant::{Invariant, ensure};
use crate::nodes::{Crash, Nodes};

/// The time within which every command ends.
const COMMAND_TIME: Duration = Duration::from_secs(110);

pub(super) fn run(nodes: &mut Nodes, rng: &mut ChaCha8Rng, knobs: &Knobs) -> Duration {
    nodes.init(0);
    gather(nodes, rng);
    let odd = (nodes.odd_drivers, nodes.odd_engines);
    let mut scheduler = Scheduler { nodes, rng, knobs, snapshots: Vec::new() };
    let mut quiet_after = recover(scheduler.nodes);
    for round in 1..=knobs.encryptions {
        // An odd sum of bytes selects the unencrypted driver in `Nodes::create`.
        let name = format!("net-{round}-{round}");
        populate(&mut scheduler, &name);
        let nodes = &mut *scheduler.nodes;
        (nodes.network.loss, nodes.network.duplicate) = (knobs.loss, knobs.duplicate);
        (nodes.odd_drivers, nodes.odd_engines) = odd;
        let is_all = round == knobs.encryptions && scheduler.rng.random_bool(0.5);
        let scope = if is_all { Scope::All } else { Scope::Name(name.clone()) };
        let start_at = scheduler.rng.random_range(0..4);
        for action in 0..knobs.actions / 2 {
            if let Some(host) = scheduler.member().filter(|_| action == start_at) {
                scheduler.nodes.encrypt(host, scope.clone());
            }
            disturb(&mut scheduler, &name, &scope);
            // An undisturbed command takes about half a second.
            let longest = if scheduler.rng.random_bool(0.1) { 4000 } else { 200 };
            let pause = millis(scheduler.rng.random_range(0..longest));
            scheduler.nodes.run(pause);
            scheduler.nodes.sample_frames();
        }
        recover(scheduler.nodes);
        finish(&mut scheduler, &scope);
        populate(&mut scheduler, &name);
        reboot(&mut scheduler, &name);
        quiet_after = recover(scheduler.nodes);
    }
    quiet_after
}

/// Ends all faults, and waits for the commands and for convergence.
fn recover(nodes: &mut Nodes) -> Duration {
    nodes.mend();
    nodes.until(COMMAND_TIME, "the commands end", |nodes| !nodes.is_encrypting());
    nodes.quiet(CONVERGENCE_TIMEOUT)
}

/// Creates a network, and gives it some containers.
fn populate(scheduler: &mut Scheduler<'_>, name: &str) {
    let Some(host) = scheduler.member() else { return };
    scheduler.nodes.create(host, name, None);
    scheduler.nodes.run(Duration::from_secs(2));
    for _ in 0..scheduler.rng.random_range(0..5) {
        if let Some(host) = scheduler.member() {
            attach(scheduler.nodes, host, name);
        }
    }
    scheduler.nodes.run(Duration::from_secs(1));
}

fn attach(nodes: &mut Nodes, host: usize, name: &str) {
    if let Some(network) = nodes.network_named(host, name) {
        nodes.attach(host, network);
    }
}

fn disturb(scheduler: &mut Scheduler<'_>, name: &str, scope: &Scope) {
    let Some(host) = scheduler.member() else { return };
    match scheduler.rng.random_range(0..20) {
        0..3 => attach(scheduler.nodes, host, name),
        3..5 => scheduler.nodes.create(host, name, None),
        5..7 => {
            if let Some(network) = scheduler.nodes.network_named(host, name) {
                scheduler.nodes.delete(host, network);
            }
        }
        7 => scheduler.nodes.encrypt(host, scope.clone()),
        8..10 => scheduler.join(),
        10..13 => scheduler.crash_or_restart(),
        13..15 => scheduler.cut_or_heal(),
        _ => scheduler.act(),
    }
    scheduler.remember_disk();
}

/// Repeats the command, which must succeed in a healthy cluster and leave no trace for doctor.
fn finish(scheduler: &mut Scheduler<'_>, scope: &Scope) {
    let members: Vec<usize> = scheduler.nodes.members().collect();
    let Some(&host) = members.choose(scheduler.rng) else { return };
    let nodes = &mut *scheduler.nodes;
    let is_interrupted = !encryption::unfinished(nodes.node(host)).is_empty();
    nodes.ledger.tally.encryptions_repeated += u64::from(is_interrupted);
    let before = nodes.tally().encryptions;
    nodes.encrypt(host, scope.clone());
    recover(nodes);
    let is_finished = nodes.tally().encryptions > before
        && members.iter().all(|host| encryption::unfinished(nodes.node(*host)).is_empty());
    nodes.hold(ensure(is_finished, Invariant::NodesEqualModel, || {
        format!("host {host} does not finish encrypt {scope:?} in a healthy cluster")
    }));
}

/// Reboots a host that is cut off, so that only its own disk can keep its containers encrypted.
fn reboot(scheduler: &mut Scheduler<'_>, name: &str) {
    let host = scheduler.member().filter(|_| scheduler.knobs.crashes != Faults::Never);
    let Some(host) = host else { return };
    let nodes = &mut *scheduler.nodes;
    let others: Vec<usize> = (0..nodes.len()).filter(|other| *other != host).collect();
    nodes.split(&[host], &others);
    nodes.crash(host, Crash::Now);
    nodes.reboot(host);
    nodes.run(Duration::from_secs(4));
    attach(nodes, host, name);
    nodes.run(Duration::from_secs(1));
}
