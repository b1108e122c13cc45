//! Faults of one layer of a host, such as its agent or its engine, while the other layers work.
//! New, idle and sticky clients, DNS and the listings must agree with a model of the ranking.
//!
//! `WEFT_SEEDS=A..B` selects the seeds, and `WEFT_STEPS` replaces the steps, in the JSON form that
//! a failure prints. With `WEFT_REPORT=FILE`, each step appends what its clients observed to that
//! file, and a difference from the model is no failure.

mod clients;
mod listings;
mod model;
mod plan;
mod report;
mod sessions;
mod trial;

use std::sync::Mutex;

use weft_tests::failover::VICTIM;
use weft_tests::failover::engines::{Cluster, Fault, MANAGER, Mode};

use plan::Step;

/// The error describes a difference from the model.
type Verdict<T = ()> = Result<T, String>;

fn ensure(condition: bool, difference: impl FnOnce() -> String) -> Verdict {
    if condition { Ok(()) } else { Err(difference()) }
}

/// Clusters between two steps. Starting the engines costs more than a step, so seeds share them.
#[derive(Default)]
struct Pool(Mutex<Vec<Cluster>>);

impl Pool {
    /// Runs the steps. A failed step drops its cluster, which prints the logs.
    #[tokio::main(flavor = "current_thread")]
    async fn run(&self, steps: &[Step]) {
        for step in steps {
            let idle = self.0.lock().expect("a lock").pop();
            let fits = |it: &Cluster| (it.mode, it.is_encrypted) == (step.mode, step.is_encrypted);
            let mut cluster = match idle.filter(fits) {
                Some(cluster) => cluster,
                None if step.is_encrypted => Cluster::create_encrypted(step.mode).await,
                None => Cluster::create(step.mode).await,
            };
            trial::run(&mut cluster, step).await.conclude();
            self.0.lock().expect("a lock").push(cluster);
        }
    }
}

#[test]
fn a_frozen_host_is_avoided_and_clients_wait_for_a_paused_last_backend() {
    Pool::default().run(&[
        Step::new(Mode::Compose, Fault::ProgramsFrozen, &[VICTIM, 0]),
        Step::new(Mode::Compose, Fault::ContainerFrozen, &[VICTIM]),
    ]);
}

#[test]
fn the_only_task_of_a_swarm_node_without_an_engine_yields_to_its_replacement() {
    Pool::default().run(&[Step::new(Mode::Swarm, Fault::EngineGone, &[VICTIM])]);
}

mod tier_long {
    use super::*;

    /// The number of clusters that run at the same time. A step mostly waits for timers.
    const CLUSTERS: usize = 4;

    #[test]
    fn clients_fare_as_the_ranking_predicts() {
        let steps_of = |seed| match std::env::var("WEFT_STEPS") {
            Ok(text) => serde_json::from_str(&text).expect("WEFT_STEPS is a JSON list of steps"),
            Err(_) => plan::generate(seed),
        };
        let pool = Pool::default();
        crate::seeds::run_all_on(CLUSTERS, 0..1, steps_of, |_, steps| pool.run(steps));
    }

    #[test]
    fn a_swarm_without_its_manager_withdraws_nothing_from_the_workers() {
        for fault in [Fault::ProgramsFrozen, Fault::EngineGone] {
            let mut step = Step::new(Mode::Swarm, fault, &[MANAGER, 1, 2]);
            step.service.is_global = true;
            // The repair can replace the client container, so no other step may use the cluster.
            Pool::default().run(&[step]);
        }
    }
}
