//! Untidy Swarms, generated from a seed, whose network is adopted, returned and deployed again.
//!
//! After each `weft swarm adopt`, nothing has changed, or everything that ran before runs with the
//! same definition and data, or doctor fails and its hint repairs that. Nothing that had finished
//! runs again. The test observes only the engines, and does not predict what the command refuses.
//!
//! `WEFT_SEEDS=A..B` selects the seeds. `WEFT_STEPS` is the number of moves, or the steps
//! themselves in the JSON form that a failure prints.

mod command;
mod hint;
mod observation;
mod operator;
mod plan;
mod probes;
mod regressions;
mod swarm;
mod workloads;

use std::sync::Mutex;
use std::time::Instant;

use operator::Operator;
use plan::Step;
use swarm::Swarm;

/// This seed is short, and has fixed addresses, a volume, a paused update and two interruptions.
const DEFAULT_SEED: u64 = 3;

/// Runs the steps, and returns the situations that occurred.
#[tokio::main(flavor = "current_thread")]
async fn run(title: &str, steps: &[Step]) -> Vec<String> {
    let Some((&Step::Create(layout), steps)) = steps.split_first() else {
        panic!("the first step creates the Swarm");
    };
    let start = Instant::now();
    let mut operator = Operator::new(Swarm::create(title, layout).await);
    for (number, &step) in steps.iter().enumerate() {
        operator.swarm.log(&format!("step {}: {step:?}", number + 1));
        operator.apply(number + 1, step).await;
    }
    assert_ne!(operator.moves, 0, "{title} has never moved the network");
    eprintln!("{title}: passed in {:.0?}, with {} moves", start.elapsed(), operator.moves);
    operator.coverage
}

#[test]
fn no_move_leaves_a_swarm_worse_off() {
    let steps_of = |seed: u64| {
        let moves = if seed % 3 == 2 { 3 } else { 2 };
        let text = std::env::var("WEFT_STEPS").unwrap_or_else(|_| moves.to_string());
        match text.parse() {
            Ok(moves) => plan::generate(seed, moves),
            Err(_) => serde_json::from_str(&text).expect("WEFT_STEPS is a number or a JSON list"),
        }
    };
    let coverage = Mutex::new(Vec::new());
    crate::seeds::run_all(DEFAULT_SEED..DEFAULT_SEED + 1, steps_of, |seed, steps| {
        let situations = run(&format!("seed {seed}"), steps);
        coverage.lock().expect("a lock").extend(situations);
    });
    let mut coverage = coverage.into_inner().expect("a lock");
    coverage.sort();
    for same in coverage.chunk_by(|one, other| one == other) {
        eprintln!("coverage: {:3} {}", same.len(), same[0]);
    }
}
