//! Random schedules of actions and faults, generated from one seed.

mod encryption;
mod eviction;
mod group_failure;
mod knobs;
mod lifetime;
mod replacement;
mod restore;
mod turn;

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

pub use knobs::{Faults, Knobs};

use super::invariant::{Failure, Invariant, Violation};
use super::{Nodes, Tally};
use turn::Scheduler;

/// The time allowed for convergence after all faults end.
///
/// It must cover these delays: a failed member is contacted at least every 8 s, a request to the
/// owner of an address range takes up to 10 s, and a released address is not reused for 20 s.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of a successful run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Report {
    /// Counters of the actions and faults in the run.
    pub tally: Tally,
    /// Digest of all bytes that the nodes output, and of the output times.
    pub trace: u64,
    /// Number of hosts.
    pub hosts: usize,
    /// Time to converge after all faults ended.
    pub quiet_after: Duration,
    /// Total virtual time.
    pub elapsed: Duration,
}

/// Runs one seed: hosts join, actions and faults follow (40 by default), and the cluster converges.
///
/// # Errors
/// [`Failure`] if an invariant is violated. It includes the command to replay the run.
pub fn run(seed: u64, knobs: &Knobs) -> Result<Report, Box<Failure>> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x5eed);
    let hosts = knobs.hosts(&mut rng);
    let drawn = knobs.draw(&mut rng);
    let mut nodes = Nodes::new(seed, hosts);
    nodes.is_watched = true;
    nodes.planted.mutation = drawn.mutation;
    let lived = catch_unwind(AssertUnwindSafe(|| live(&mut nodes, &mut rng, &drawn)));
    nodes.note_drift();
    match lived {
        Ok(quiet_after) => Ok(Report {
            tally: nodes.tally(),
            trace: nodes.trace(),
            hosts,
            quiet_after,
            elapsed: nodes.elapsed(),
        }),
        Err(payload) => Err(Box::new(nodes.failure(violation(payload)))),
    }
}

/// Extracts the violation from a panic. A panic of the production code is a violation too.
fn violation(payload: Box<dyn Any + Send>) -> Violation {
    let payload = match payload.downcast::<Violation>() {
        Ok(violation) => return *violation,
        Err(payload) => payload,
    };
    let text = payload.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| payload.downcast_ref::<&str>().copied());
    Violation::new(Invariant::NoFault, format!("a panic: {}", text.unwrap_or("no message")))
}

fn live(nodes: &mut Nodes, rng: &mut ChaCha8Rng, knobs: &Knobs) -> Duration {
    nodes.network.loss = knobs.loss;
    nodes.network.duplicate = knobs.duplicate;
    nodes.network.delay += knobs.delay;
    nodes.network.jitter = knobs.jitter;
    if knobs.drift_ppm > 0 {
        nodes.drift(knobs.drift_ppm);
    }
    nodes.odd_drivers = knobs.odd_drivers != Faults::Never;
    nodes.odd_engines = knobs.odd_engines != Faults::Never;
    nodes.vanishing = knobs.vanishing != Faults::Never;
    if knobs.networks > 0 {
        return lifetime::run(nodes, rng, knobs);
    }
    if knobs.encryptions > 0 {
        return encryption::run(nodes, rng, knobs);
    }
    if knobs.replacements > 0 {
        return replacement::run(nodes, rng, knobs);
    }
    // A quarter of the clusters are upgraded ones, half of which try to enable the quorum midway.
    nodes.starts_with_quorum = nodes.seed % 4 != 3;
    let enable_at = (nodes.seed % 8 == 7).then_some(knobs.actions / 2);
    nodes.init(0);
    nodes.run(millis(rng.random_range(0..200)));
    gather(nodes, rng);
    let mut scheduler = Scheduler { nodes, rng, knobs, snapshots: Vec::new() };
    for action in 0..knobs.actions {
        if enable_at == Some(action)
            && let Some(host) = scheduler.member()
        {
            scheduler.nodes.enable_quorum(host);
        }
        scheduler.act();
        scheduler.remember_disk();
        let pause = if scheduler.rng.random_bool(0.2) { 4000 } else { 600 };
        let pause = millis(scheduler.rng.random_range(0..pause));
        scheduler.nodes.run(pause);
        scheduler.nodes.sample_frames();
    }
    let begin = nodes.now;
    nodes.mend();
    nodes.quiet(CONVERGENCE_TIMEOUT);
    let quiet_after = nodes.now - begin;
    if knobs.evictions != Faults::Never {
        eviction::run(nodes, rng, knobs);
    }
    if knobs.power_cuts != Faults::Never {
        nodes.restart_in_random_order();
    }
    if knobs.group_failures != Faults::Never {
        group_failure::run(nodes, rng, knobs);
    }
    quiet_after
}

/// Joins most hosts of a large cluster at the start of a run, in random order. Each host joins
/// through a randomly chosen host.
fn gather(nodes: &mut Nodes, rng: &mut ChaCha8Rng) {
    let mut hosts: Vec<usize> = (1..nodes.len()).collect();
    hosts.shuffle(rng);
    let early = hosts.len().saturating_sub(rng.random_range(2..=5));
    for host in hosts.into_iter().take(early) {
        let members: Vec<usize> = nodes.members().collect();
        let running: Vec<usize> = (0..nodes.len()).filter(|host| nodes.runs(*host)).collect();
        let through = if rng.random_bool(0.9) { members } else { running };
        if let Some(seed) = through.choose(rng) {
            nodes.join(host, &[*seed]);
        }
        nodes.run(millis(rng.random_range(0..300)));
    }
}

fn millis(n: u64) -> Duration {
    Duration::from_millis(n)
}
