//! Latency and error counts of Docker and CNI calls.

use std::time::{Duration, Instant};

use prometheus::core::Collector;
use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, Opts};

use super::exposition::Page;
use super::families::{CNI_CALLS, CNI_REFUSED, ENGINE_CALLS, ENGINE_REFUSED, Family};
use crate::control::Answer;

/// Histogram buckets in seconds, from purely local calls up to the callers' timeouts.
const BUCKETS: [f64; 13] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0];
/// The calls of a CNI runtime.
const CNI: [&str; 5] = ["add", "check", "del", "gc", "status"];

/// Metrics of the calls from container engines and runtimes.
#[derive(Debug)]
pub(crate) struct Calls {
    engine: CallMetrics,
    cni: CallMetrics,
}

#[derive(Debug)]
struct CallMetrics {
    took: HistogramVec,
    refused: IntCounterVec,
}

impl Default for Calls {
    fn default() -> Self {
        let calls = Self {
            engine: CallMetrics::new(&ENGINE_CALLS, &ENGINE_REFUSED),
            cni: CallMetrics::new(&CNI_CALLS, &CNI_REFUSED),
        };
        // Export zero values from the start, so that the first increase is visible.
        for call in CNI {
            calls.cni.took.with_label_values(&[call]);
            calls.cni.refused.with_label_values(&[call]);
        }
        calls
    }
}

impl CallMetrics {
    fn new(took: &Family, refused: &Family) -> Self {
        let bounds = HistogramOpts::new(took.name, took.help).buckets(BUCKETS.to_vec());
        let valid = "metric names and buckets are valid constants";
        Self {
            took: HistogramVec::new(bounds, &["call"]).expect(valid),
            refused: IntCounterVec::new(Opts::new(refused.name, refused.help), &["call"])
                .expect(valid),
        }
    }

    fn note(&self, call: &str, took: Duration, is_refused: bool) {
        self.took.with_label_values(&[call]).observe(took.as_secs_f64());
        self.refused.with_label_values(&[call]).inc_by(is_refused.into());
    }
}

impl Calls {
    /// Records an engine call. `call` must be a known call, because label values are never freed.
    pub(crate) fn engine(&self, call: &str, took: Duration, is_refused: bool) {
        self.engine.note(call, took, is_refused);
    }

    /// Runs a CNI call and records its latency and outcome.
    pub(crate) async fn cni<T>(
        &self,
        call: &'static str,
        work: impl Future<Output = Answer<T>>,
    ) -> Answer<T> {
        let begun = Instant::now();
        let answer = work.await;
        self.cni.note(call, begun.elapsed(), answer.is_err());
        answer
    }

    /// Adds these metrics to a scrape response.
    pub(crate) fn tell(&self, page: &mut Page) {
        for CallMetrics { took, refused } in [&self.engine, &self.cni] {
            page.collected(took.collect());
            page.collected(refused.collect());
        }
    }
}
