//! Long sequences of deployments and faults, generated from a seed, in a Swarm and with Compose.
//! After each step, real clients and `weft doctor` must agree with a model. At the end, removing
//! everything must leave nothing.
//!
//! `WEFT_SEEDS=A..B` selects the seeds. `WEFT_STEPS` is the number of random steps, or the steps
//! themselves in the JSON form that a failure prints.

mod check;
mod client;
mod cluster;
mod faults;
mod files;
mod model;
mod operator;
mod plan;
mod report;
mod resources;
mod traffic;

use std::time::{Instant, SystemTime};

use cluster::Cluster;
use model::{Mode, Model};
use plan::Step;

const DEFAULT_SEED: u64 = 1;
const DEFAULT_STEPS: usize = 4;

#[tokio::main(flavor = "current_thread")]
async fn run(mode: Mode, seed: u64, steps: &[Step]) {
    let mut cluster = Cluster::create(Model::new(mode, seed)).await;
    for (number, &step) in steps.iter().enumerate() {
        let (start, since, before) = (Instant::now(), SystemTime::now(), cluster.model.clone());
        cluster.progress = format!("{mode:?} seed {seed}, step {number}, {step:?}");
        cluster.apply(step).await;
        cluster.clients_agree().await;
        let converged = start.elapsed();
        cluster.lost_no_request();
        cluster.agents_agree().await;
        cluster.events_are_quiet(step, &before, since);
        cluster.record_ebpf_peak();
        if step == Step::RemoveAll && mode != Mode::Overlay {
            cluster.leaked_nothing().await;
        }
        let checked = start.elapsed();
        eprintln!("{}: converged in {converged:.1?}, checked in {checked:.1?}", cluster.progress);
    }
    assert!(cluster.failures.is_empty(), "{}", cluster.failures.join("\n"));
}

fn run_seeds(mode: Mode) {
    let steps_of = |seed| {
        let text = std::env::var("WEFT_STEPS").unwrap_or_else(|_| DEFAULT_STEPS.to_string());
        match text.parse() {
            Ok(count) => plan::generate(mode, seed, count),
            Err(_) => serde_json::from_str(&text).expect("WEFT_STEPS is a number or a JSON list"),
        }
    };
    let default = DEFAULT_SEED..DEFAULT_SEED + 1;
    crate::seeds::run_all(default, steps_of, |seed, steps| run(mode, seed, steps));
}

#[test]
fn swarm_agrees_with_the_model() {
    run_seeds(Mode::Swarm);
}

mod tier_long {
    use super::*;

    #[test]
    fn overlay_agrees_with_the_model() {
        run_seeds(Mode::Overlay);
    }

    #[test]
    fn redeployments_work_like_the_first_deployment() {
        let count = std::env::var("WEFT_REDEPLOYMENTS")
            .map_or(2, |text| text.parse().expect("WEFT_REDEPLOYMENTS is a number"));
        run(Mode::Swarm, DEFAULT_SEED, &plan::redeployments(count));
    }

    #[test]
    fn compose_agrees_with_the_model() {
        run_seeds(Mode::Compose);
    }
}
