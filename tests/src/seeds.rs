//! Runs the seeds of a suite with generated steps. `WEFT_SEEDS=A..B` selects the seeds, and
//! `WEFT_ENCRYPT=true` or `false` overrides their choice of encryption.

use std::ops::Range;
use std::sync::Mutex;
use std::thread;

use serde::Serialize;

/// The number of seeds that run at the same time. A seed spends most of its time waiting, except in
/// an emulated guest, which has one CPU.
fn worker_count(most: usize) -> usize {
    if thread::available_parallelism().is_ok_and(|cpus| cpus.get() == 1) { 1 } else { most }
}

/// Returns the seeds of `WEFT_SEEDS`, or else `default`.
pub fn selected(default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var("WEFT_SEEDS") else { return default };
    let range = text.split_once("..").and_then(|(a, b)| Some(a.parse().ok()?..b.parse().ok()?));
    range.filter(|range| !range.is_empty()).expect("WEFT_SEEDS is a range such as 0..30")
}

/// Whether a seed's networks are encrypted. The choice draws no random number, and its period is
/// coprime to those of the suites' other choices.
pub fn is_encrypted(seed: u64) -> bool {
    match std::env::var("WEFT_ENCRYPT") {
        Ok(text) => text.parse().expect("WEFT_ENCRYPT is true or false"),
        Err(_) => matches!(seed % 7, 3 | 6),
    }
}

/// Runs every seed, and then fails with the seed and the steps of each run that panicked.
pub fn run_all<Step: Serialize + Sync>(
    default: Range<u64>,
    steps_of: impl Fn(u64) -> Vec<Step> + Sync,
    run: impl Fn(u64, &[Step]) + Sync,
) {
    run_all_on(3, default, steps_of, run);
}

/// As [`run_all`], with another limit on the seeds that run at the same time.
pub fn run_all_on<Step: Serialize + Sync>(
    workers: usize,
    default: Range<u64>,
    steps_of: impl Fn(u64) -> Vec<Step> + Sync,
    run: impl Fn(u64, &[Step]) + Sync,
) {
    let seeds = Mutex::new(selected(default));
    let next_seed = || seeds.lock().expect("a lock").next();
    let failure = |seed: u64| {
        let steps = steps_of(seed);
        let builder = thread::Builder::new().name(format!("seed {seed}"));
        thread::scope(|scope| {
            builder.spawn_scoped(scope, || run(seed, &steps)).expect("a thread").join().err()
        })?;
        let steps = serde_json::to_string(&steps).expect("JSON");
        Some(format!("failed: WEFT_SEEDS={seed}..{} WEFT_STEPS='{steps}'\n", seed + 1))
    };
    let work = || std::iter::from_fn(next_seed).filter_map(failure).collect::<String>();
    let failures = thread::scope(|scope| {
        let workers: Vec<_> = (0..worker_count(workers)).map(|_| scope.spawn(work)).collect();
        workers.into_iter().map(|worker| worker.join().expect("a worker")).collect::<String>()
    });
    assert!(failures.is_empty(), "{failures}");
}
