//! A test cluster's results, as text and as JSON.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The measurements of `weft lab run`. `ok` determines the exit code.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// All checks passed, both before and after an agent was killed and restarted: every pair of
    /// endpoints in a network was reachable, no traffic crossed networks, and no address was
    /// duplicated.
    pub ok: bool,
    /// Hosts.
    pub nodes: usize,
    /// Networks.
    pub networks: usize,
    /// Endpoints in all networks together.
    pub endpoints: usize,
    /// Ordered pairs of endpoints in one network.
    pub expected_pairs: usize,
    /// The number of pairs in `expected_pairs` that replied to both small and full-size pings,
    /// before and after an agent was restarted.
    pub reachable_pairs: usize,
    /// Ordered pairs of endpoints in different networks that replied to any ping.
    pub leaked_pairs: usize,
    /// Addresses (IP or MAC) that more than one endpoint has.
    pub duplicate_addresses: usize,
    /// Time from attaching an endpoint on one host until it first replies to a ping from another
    /// host.
    pub first_ping_ms: Quantiles,
    /// Time from `kill -9` of an agent, through its restart, until a newly attached endpoint there
    /// replies to a ping from another host.
    pub recovery_ms: Option<f64>,
    /// Round trips of pings between hosts.
    pub round_trip_ms: Quantiles,
    /// The longest time without an answer from an endpoint whose agent was killed.
    pub kill_gap_ms: Option<f64>,
    /// The number of lost pings to the endpoint whose agent was killed.
    pub kill_lost: u64,
    /// Whether IPv6 was measured, too.
    pub ipv6: bool,
    /// The failed checks, at most [`FAILURES_MAX`] lines.
    pub failures: Vec<String>,
    /// The total duration, in seconds.
    pub seconds: f64,
}

/// Maximum number of failures in a report.
pub const FAILURES_MAX: usize = 20;

/// The distribution of time samples, in milliseconds. All zero if there are no samples.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
pub struct Quantiles {
    /// The median.
    pub p50: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The greatest sample.
    pub max: f64,
    /// The number of samples.
    pub samples: usize,
}

impl Quantiles {
    /// Computes the quantiles by nearest rank, so that each one is an actual sample.
    pub fn of(mut samples: Vec<Duration>) -> Self {
        samples.sort_unstable();
        let rank = |percent: usize| {
            let rank = (samples.len() * percent).div_ceil(100).max(1);
            samples.get(rank - 1).copied().map_or(0.0, milliseconds)
        };
        Self { p50: rank(50), p99: rank(99), max: rank(100), samples: samples.len() }
    }
}

/// Returns a time in milliseconds, to the microsecond.
pub fn milliseconds(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let row = |f: &mut fmt::Formatter<'_>, good: bool, what: &str, found: String| {
            writeln!(f, "  {} {what:<45} {found}", if good { "ok  " } else { "FAIL" })
        };
        let Self { nodes, networks, endpoints, .. } = self;
        writeln!(f, "{nodes} hosts, {networks} networks, {endpoints} endpoints")?;
        let pairs = format!("{} of {}", self.reachable_pairs, self.expected_pairs);
        let kinds =
            if self.ipv6 { "pairs that answer (v4, v6, full)" } else { "pairs that answer" };
        row(f, self.reachable_pairs == self.expected_pairs, kinds, pairs)?;
        let leaked = self.leaked_pairs;
        row(f, leaked == 0, "pairs across networks that answer (must be 0)", leaked.to_string())?;
        let twice = self.duplicate_addresses;
        row(f, twice == 0, "addresses given twice", twice.to_string())?;
        row(f, self.first_ping_ms.samples > 0, "attach to first ping", spread(self.first_ping_ms))?;
        row(f, true, "round trip between hosts", spread(self.round_trip_ms))?;
        let recovery = self.recovery_ms.map_or("never".to_owned(), |time| format!("{time:.1} ms"));
        let recovered = self.recovery_ms.is_some();
        row(f, recovered, "time from agent kill to new endpoint's reply", recovery)?;
        if let Some(gap) = self.kill_gap_ms {
            let lost = format!("{} lost, longest gap {gap:.1} ms", self.kill_lost);
            row(f, self.kill_lost == 0, "pings sent while the agent was down", lost)?;
        }
        for failure in &self.failures {
            writeln!(f, "  - {failure}")?;
        }
        let verdict = if self.ok { "All checks passed" } else { "Some checks failed" };
        write!(f, "{verdict}. {:.1} s", self.seconds)
    }
}

fn spread(times: Quantiles) -> String {
    if times.samples == 0 {
        return "never".to_owned();
    }
    let Quantiles { p50, p99, max, samples } = times;
    format!("p50 {p50:.2}  p99 {p99:.2}  max {max:.2} ms  ({samples} samples)")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn millis(range: std::ops::RangeInclusive<u64>) -> Vec<Duration> {
        range.rev().map(Duration::from_millis).collect()
    }

    #[test]
    fn quantiles_are_samples_by_nearest_rank() {
        let hundred = Quantiles::of(millis(1..=100));
        assert_eq!((hundred.p50, hundred.p99, hundred.max), (50.0, 99.0, 100.0));
        let one = Quantiles::of(millis(7..=7));
        assert_eq!((one.p50, one.p99, one.max, one.samples), (7.0, 7.0, 7.0, 1));
        assert_eq!(Quantiles::of(Vec::new()), Quantiles::default());
    }

    fn report() -> Report {
        Report {
            ok: true,
            nodes: 3,
            networks: 2,
            endpoints: 12,
            expected_pairs: 60,
            reachable_pairs: 60,
            leaked_pairs: 0,
            duplicate_addresses: 0,
            first_ping_ms: Quantiles::of(millis(10..=20)),
            recovery_ms: Some(420.0),
            round_trip_ms: Quantiles::of(millis(1..=2)),
            kill_gap_ms: Some(20.0),
            kill_lost: 0,
            ipv6: false,
            failures: Vec::new(),
            seconds: 4.2,
        }
    }

    #[test]
    fn the_json_object_has_the_promised_members() {
        let json = serde_json::to_value(report()).unwrap();
        for member in [
            "ok",
            "nodes",
            "networks",
            "endpoints",
            "expected_pairs",
            "reachable_pairs",
            "leaked_pairs",
            "duplicate_addresses",
            "recovery_ms",
        ] {
            assert!(json.get(member).is_some(), "{member}");
        }
        for member in ["p50", "p99", "max"] {
            assert!(json["first_ping_ms"][member].is_f64(), "{member}");
        }
    }

    #[test]
    fn text_report_shows_failures() {
        let text = report().to_string();
        assert!(!text.contains("FAIL") && text.contains("All checks passed"), "{text}");
        let failures = vec!["blue-h1-1 does not reach blue-h2-1".to_owned()];
        let failed = Report { ok: false, leaked_pairs: 1, recovery_ms: None, failures, ..report() };
        let text = failed.to_string();
        assert_eq!(text.matches("FAIL").count(), 2, "{text}");
        assert!(text.contains("Some checks failed") && text.contains("blue-h1-1"), "{text}");
    }
}
