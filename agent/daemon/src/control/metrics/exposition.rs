//! Builds scrape responses in the Prometheus text format.

use prometheus::proto::MetricType;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily};
use prometheus::{Result, TextEncoder};
use weft_networkdb::DurationHistogram;

use super::families::{Family, Kind};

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
