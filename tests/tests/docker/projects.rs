//! Up to four projects with overlapping names in one network, with Compose and in a Swarm. Each
//! project's clients must observe what they would if the other projects did not exist.
//!
//! `WEFT_SEEDS=A..B` selects the seeds. `WEFT_STEPS` is the number of random steps, or the steps
//! themselves in the JSON form that a failure prints.

mod clients;
mod cluster;
mod containers;
mod coverage;
mod files;
mod generator;
mod model;
mod modes;
mod operator;
mod plan;
mod rules;
mod trial;
mod watch;

use std::ops::Range;
use std::sync::Mutex;
use std::time::Instant;

use cluster::Cluster;
use coverage::Coverage;
use plan::Step;
use trial::Trial;

/// The number of random steps of a seed.
const STEPS: usize = 5;

/// The error describes a difference from the model.
type Outcome<T = ()> = Result<T, String>;

fn ensure(condition: bool, difference: impl FnOnce() -> String) -> Outcome {
    if condition { Ok(()) } else { Err(difference()) }
}

/// Clusters between two seeds. Seeds share them, because starting the engines is expensive.
#[derive(Default)]
struct Pool {
    idle: Mutex<Vec<Cluster>>,
    coverage: Mutex<Coverage>,
}

impl Pool {
    /// Runs a seed. A failure drops its cluster, which prints the logs.
    fn run(&self, seed: u64, steps: &[Step]) {
        let (plan, start) = (generator::plan(seed), Instant::now());
        eprintln!("seed {seed}:\n{plan}");
        let mut idle = self.idle.lock().expect("a lock");
        let index = idle.iter().position(|cluster| cluster.mode == plan.mode);
        let cluster = index.map(|index| idle.swap_remove(index));
        drop(idle);
        let mut trial = Trial::new(cluster.unwrap_or_else(|| Cluster::create(plan.mode)), plan);
        trial.create_network(&[]);
        trial.deploy_all();
        eprintln!("{}: {:.1?}", trial.progress, start.elapsed());
        trial.run(steps);
        // An effect of the last step may have come after that step's check.
        trial.settle();
        trial.remove_all();
        let [owned, stable] = trial.watch.judged;
        assert!(owned > 0, "the containers' clients have made no attempts");
        let mut coverage = self.coverage.lock().expect("a lock");
        coverage.add_seed(&trial.model.plan, steps);
        coverage.count("attempts that had to stay in their project", owned);
        coverage.count("attempts that had to succeed", stable);
        coverage.count("images that the containerd image store has deleted", trial.deleted_images);
        self.idle.lock().expect("a lock").push(trial.cluster);
        eprintln!("seed {seed} passed in {:.1?}", start.elapsed());
    }
}

/// Also prints the coverage of the seeds that have passed if others have failed.
impl Drop for Pool {
    fn drop(&mut self) {
        if let Ok(coverage) = self.coverage.get_mut() {
            eprintln!("{coverage}");
        }
        // These clusters have not failed, so they must not print their logs.
        let idle = self.idle.get_mut().map(std::mem::take);
        std::thread::scope(|scope| drop(scope.spawn(|| drop(idle.ok()))));
    }
}

fn run_seeds(default: Range<u64>, count: usize) {
    let steps_of = |seed| match std::env::var("WEFT_STEPS") {
        Ok(text) => match text.parse() {
            Ok(count) => generator::steps(seed, count),
            Err(_) => serde_json::from_str(&text).expect("WEFT_STEPS is a number or a JSON list"),
        },
        Err(_) => generator::steps(seed, count),
    };
    let pool = Pool::default();
    crate::seeds::run_all(default, steps_of, |seed, steps| pool.run(seed, steps));
}

#[test]
fn projects_and_stacks_keep_their_own_names() {
    run_seeds(0..2, 2);
}

mod tier_long {
    use super::*;

    #[test]
    fn projects_are_independent() {
        run_seeds(2..4, STEPS);
    }
}
