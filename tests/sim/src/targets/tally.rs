//! Samples, their percentiles, and the comparison with targets.

use std::fmt;
use std::time::Duration;

use serde::Serialize;
use weft_collections::SortedMap;

/// The times and counts that runs recorded, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tally {
    times: SortedMap<&'static str, Vec<Duration>>,
    counts: SortedMap<&'static str, u64>,
}

impl Tally {
    /// Records a time.
    pub fn time(&mut self, of: &'static str, took: Duration) {
        self.times.entry(of).or_default().push(took);
    }

    /// Adds to a count.
    pub fn count(&mut self, of: &'static str, more: u64) {
        *self.counts.entry(of).or_default() += more;
    }

    /// Merges the samples of another run.
    pub fn add(&mut self, other: Self) {
        for (of, times) in other.times {
            self.times.entry(of).or_default().extend(times);
        }
        for (of, count) in other.counts {
            self.count(of, count);
        }
    }

    /// Returns the distribution of the times with this name.
    pub fn spread(&self, of: &str) -> Spread {
        Spread::of(self.times.get(of).cloned().unwrap_or_default())
    }

    /// A count; zero when nothing was counted.
    pub fn total(&self, of: &str) -> u64 {
        self.counts.get(of).copied().unwrap_or(0)
    }
}

/// A distribution of times. Percentiles use the nearest rank, so each is an actual sample.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Spread {
    /// The median.
    pub p50: Duration,
    /// The 90th percentile.
    pub p90: Duration,
    /// The 99th percentile.
    pub p99: Duration,
    /// The maximum.
    pub max: Duration,
    /// Number of samples.
    pub samples: usize,
}

impl Spread {
    fn of(mut times: Vec<Duration>) -> Self {
        times.sort_unstable();
        let rank = |percent: usize| {
            let index = (times.len() * percent).div_ceil(100).max(1) - 1;
            times.get(index).copied().unwrap_or_default()
        };
        Self { p50: rank(50), p90: rank(90), p99: rank(99), max: rank(100), samples: times.len() }
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |time: Duration| short(time.as_secs_f64() * 1_000.0);
        let Self { p50, p90, p99, max, samples } = *self;
        let [p50, p90, p99, max] = [p50, p90, p99, max].map(ms);
        write!(f, "p50 {p50} / p90 {p90} / p99 {p99} / max {max} ms ({samples})")
    }
}

/// Formats a figure with about three significant digits.
pub(super) fn short(value: f64) -> String {
    match value {
        value if value >= 100.0 => format!("{value:.0}"),
        value if value >= 10.0 => format!("{value:.1}"),
        value => format!("{value:.2}"),
    }
}

/// How a figure compares with its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The target is met.
    Met,
    /// The target is missed.
    Missed,
    /// The figure has no target, and is reported for comparison.
    #[serde(rename = "told")]
    NoTarget,
}

/// One line of the table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// What was measured.
    pub what: String,
    /// The target.
    pub target: String,
    /// Other systems' results, for comparison.
    pub anchor: String,
    /// The measured result.
    pub measured: String,
    /// Whether the target is met.
    pub verdict: Verdict,
}

impl Finding {
    /// A figure with a target.
    pub fn judged(what: &str, target: &str, anchor: &str, measured: String, met: bool) -> Self {
        let verdict = if met { Verdict::Met } else { Verdict::Missed };
        Self { what: what.into(), target: target.into(), anchor: anchor.into(), measured, verdict }
    }

    /// A figure without a target.
    pub fn told(what: &str, anchor: &str, measured: String) -> Self {
        let (what, anchor) = (what.into(), anchor.into());
        Self { what, target: String::new(), anchor, measured, verdict: Verdict::NoTarget }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_actual_samples() {
        let spread = Spread::of((1..=200).rev().map(Duration::from_millis).collect());
        let seen = [spread.p50, spread.p90, spread.p99, spread.max].map(|time| time.as_millis());
        assert_eq!((seen, spread.samples), ([100, 180, 198, 200], 200));
        assert_eq!(Spread::of(vec![Duration::from_millis(7)]).p50, Duration::from_millis(7));
        assert_eq!(Spread::of(Vec::new()), Spread::default());
    }
}
