//! How long calls take, noted as they are answered.

use std::time::{Duration, Instant};

use prometheus::core::Collector;
use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, Opts};

use super::exposition::Page;
use super::families::{CNI_CALLS, CNI_REFUSED, ENGINE_CALLS, ENGINE_REFUSED, Family};
use crate::control::Answer;

/// In seconds: from what the agent does by itself to what engines and runtimes give up on.
const BOUNDS: [f64; 13] =
    [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0];
/// The calls of a CNI runtime.
const CNI: [&str; 5] = ["add", "check", "del", "gc", "status"];

/// Calls of those who make containers.
#[derive(Debug)]
pub(crate) struct Calls {
    engine: Answered,
    cni: Answered,
}

#[derive(Debug)]
struct Answered {
    took: HistogramVec,
    refused: IntCounterVec,
}

impl Default for Calls {
    fn default() -> Self {
        let calls = Self {
            engine: Answered::new(&ENGINE_CALLS, &ENGINE_REFUSED),
            cni: Answered::new(&CNI_CALLS, &CNI_REFUSED),
        };
        // What is there from the start can be seen to grow.
        for call in CNI {
            calls.cni.took.with_label_values(&[call]);
            calls.cni.refused.with_label_values(&[call]);
        }
        calls
    }
}

impl Answered {
    fn new(took: &Family, refused: &Family) -> Self {
        let bounds = HistogramOpts::new(took.name, took.help).buckets(BOUNDS.to_vec());
        let valid = "names and bounds are constants that are valid";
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
    /// An engine's call of this name was answered. There must be such a call: each name stays.
    pub(crate) fn engine(&self, call: &str, took: Duration, is_refused: bool) {
        self.engine.note(call, took, is_refused);
    }

    /// Answers a CNI runtime's call.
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

    /// Puts them on a page.
    pub(crate) fn tell(&self, page: &mut Page) {
        for Answered { took, refused } in [&self.engine, &self.cni] {
            page.collected(took.collect());
            page.collected(refused.collect());
        }
    }
}
