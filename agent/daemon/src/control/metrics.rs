//! The Prometheus metrics: their definitions (`families`), the scrape response in the text format,
//! and the latency of Docker and CNI calls. `diagnostics/metrics.rs` collects the values.

pub mod families;

use std::time::{Duration, Instant};

use prometheus::core::Collector;
use prometheus::proto::{
    Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType,
};
use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, Opts, Result, TextEncoder};
use weft_networkdb::DurationHistogram;

use super::Answer;
use families::{CNI_CALLS, CNI_REFUSED, ENGINE_CALLS, ENGINE_REFUSED, Family, Kind};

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

/// The metrics collected for one scrape.
#[derive(Debug, Default)]
pub(crate) struct Page(Vec<MetricFamily>);

impl Page {
    /// Adds a metric without labels.
    pub(crate) fn one(&mut self, family: &Family, value: f64) {
        self.each(family, [], [([], value)]);
    }

    /// Adds a metric with one value per set of labels. Label values may contain any text.
    pub(crate) fn each<const N: usize>(
        &mut self,
        family: &Family,
        names: [&str; N],
        values: impl IntoIterator<Item = ([String; N], f64)>,
    ) {
        let metrics = values.into_iter().map(|(texts, value)| {
            let labels = names.iter().zip(texts).map(|(name, text)| {
                let mut label = LabelPair::default();
                label.set_name((*name).to_owned());
                label.set_value(text);
                label
            });
            let mut metric = Metric::from_label(labels.collect());
            if family.kind == Kind::Counter {
                let mut counter = Counter::default();
                counter.set_value(value);
                metric.set_counter(counter);
            } else {
                let mut gauge = Gauge::default();
                gauge.set_value(value);
                metric.set_gauge(gauge);
            }
            metric
        });
        self.add(family, metrics.collect());
    }

    /// Adds a duration histogram.
    pub(crate) fn times(&mut self, family: &Family, times: &DurationHistogram) {
        let buckets = times.up_to().map(|(bound, count)| {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(bound.as_secs_f64());
            bucket.set_cumulative_count(count);
            bucket
        });
        let mut histogram = Histogram::default();
        histogram.set_bucket(buckets.collect());
        histogram.set_sample_count(times.count());
        histogram.set_sample_sum(times.sum().as_secs_f64());
        let mut metric = Metric::default();
        metric.set_histogram(histogram);
        self.add(family, vec![metric]);
    }

    /// Adds metrics that the `prometheus` crate collected.
    pub(crate) fn collected(&mut self, families: Vec<MetricFamily>) {
        // The format cannot represent a metric without values.
        self.0.extend(families.into_iter().filter(|family| !family.get_metric().is_empty()));
    }

    fn add(&mut self, family: &Family, metrics: Vec<Metric>) {
        let mut all = MetricFamily::default();
        all.set_name(family.name.to_owned());
        all.set_help(family.help.to_owned());
        all.set_field_type(match family.kind {
            Kind::Counter => MetricType::COUNTER,
            Kind::Gauge => MetricType::GAUGE,
            Kind::Histogram => MetricType::HISTOGRAM,
        });
        all.set_metric(metrics);
        self.collected(vec![all]);
    }

    /// Encodes all metrics as text.
    pub(crate) fn text(&self) -> Result<String> {
        TextEncoder::new().encode_to_string(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::metrics::families::{ENDPOINTS, MEMBERS};

    #[test]
    fn labels_are_escaped_and_empty_metrics_omitted() {
        let mut page = Page::default();
        let name = "a\"} 1\nweft_members 9\\".to_owned();
        page.each(&ENDPOINTS, ["network"], [([name], 2.0)]);
        page.each(&MEMBERS, ["state"], []);
        let text = page.text().unwrap();
        let values: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(values, [r#"weft_endpoints{network="a\"} 1\nweft_members 9\\"} 2"#]);
        assert!(!text.contains("# TYPE weft_members"));
    }
}
