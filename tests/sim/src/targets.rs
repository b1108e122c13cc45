//! Measures the replicated store against its performance targets, in virtual time.
//!
//! Each scenario runs the production database in a simulated cluster and records samples. The
//! samples of all seeds are evaluated together. `tests/simulation/targets.rs` runs a short sweep,
//! with the targets as assertions. For the full sweep, run
//! `cargo run --profile simulator -p weft-sim --bin targets`.

mod bounds;
mod burst;
mod churn;
mod cut;
mod halves;
mod heal;
mod join;
mod loss;
mod plain_foca;
mod quiet;
mod scale;
mod stalls;
mod tally;
mod wide_area;
mod world;

pub use tally::{Finding, Spread, Tally, Verdict};

/// A measurement scenario.
#[derive(Debug)]
pub struct Scenario {
    /// The name for `--only`.
    pub name: &'static str,
    /// Number of seeds in the full sweep.
    pub seeds: u64,
    /// Runs one seed.
    pub run: fn(u64) -> Tally,
    /// Runs one seed at a smaller size or for a shorter time, for tests.
    pub brief: fn(u64) -> Tally,
    /// Compares the samples of all seeds with the targets.
    pub judge: fn(&Tally) -> Vec<Finding>,
}

/// All scenarios, in the order of the printed result table.
pub const SCENARIOS: [Scenario; 13] = [
    Scenario::new("quiet", 100, quiet::run, quiet::judge),
    Scenario::new("churn", 20, churn::run, churn::judge).or_brief(churn::brief),
    Scenario::new("join", 100, join::run, join::judge),
    Scenario::new("burst", 20, burst::run, burst::judge),
    Scenario::new("cut", 100, cut::run, cut::judge),
    Scenario::new("loss", 100, loss::run, loss::judge).or_brief(loss::brief),
    Scenario::new("stalls", 20, stalls::run, stalls::judge).or_brief(stalls::brief),
    Scenario::new("heal", 300, heal::run, heal::judge),
    Scenario::new("halves", 100, halves::run, halves::judge),
    Scenario::new("wide-area", 2, wide_area::run, wide_area::judge).or_brief(wide_area::brief),
    Scenario::new("scale-250", 1, scale::run::<250>, scale::judge),
    Scenario::new("scale-500", 1, scale::run::<500>, scale::judge),
    Scenario::new("bounds", 1, bounds::run, bounds::judge),
];

impl Scenario {
    const fn new(
        name: &'static str,
        seeds: u64,
        run: fn(u64) -> Tally,
        judge: fn(&Tally) -> Vec<Finding>,
    ) -> Self {
        Self { name, seeds, run, brief: run, judge }
    }

    const fn or_brief(self, brief: fn(u64) -> Tally) -> Self {
        Self { brief, ..self }
    }
}
