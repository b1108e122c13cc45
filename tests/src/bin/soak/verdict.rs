//! Decides whether resource usage stayed flat.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use serde_json::json;
use weft_agent_diagnostics::ping::Stream;

use crate::sample::{Process, Sample};

/// Minimum number of samples for a verdict, excluding the warm-up.
const SAMPLES_MIN: usize = 6;
/// The warm-up is the first `1 / WARM_UP` of the samples, and at least one sample.
const WARM_UP: usize = 10;

/// One metric over time.
#[derive(Debug)]
struct Series {
    name: String,
    /// The maximum or median of the first third of the samples after the warm-up.
    first: u64,
    /// The maximum or median of the last third of the samples.
    last: u64,
    /// The limit for `last`.
    allowed: u64,
}

/// The result of a soak test.
#[derive(Debug)]
pub(crate) struct Report {
    series: Vec<Series>,
    tally: BTreeMap<&'static str, u64>,
    pings: Vec<Stream>,
    looks: usize,
    time: Duration,
}

/// The statistic that is used to compare the first third of the samples with the last third.
#[derive(Debug, Clone, Copy)]
enum Statistic {
    Max,
    Median,
}

/// The allowed growth from the first third of the samples to the last third.
#[derive(Debug, Clone, Copy)]
struct Tolerance {
    of: Statistic,
    /// Relative growth, in percent.
    percent: u64,
    more: u64,
}

/// A tolerance of zero growth, for counts of objects that the test creates and deletes again.
const EXACT: Tolerance = Tolerance { of: Statistic::Max, percent: 0, more: 0 };
/// Allows slight growth, for counts that fluctuate: the streams between agents, and the threads
/// that are blocked on disk I/O.
const FLUCTUATING: Tolerance = Tolerance { of: Statistic::Max, percent: 0, more: 8 };
/// The allowed memory growth. Memory grows a little even without a leak: the allocator keeps freed
/// memory, the store's cache fills, and records of deleted entries are kept for ten minutes.
const MEMORY_KIB: Tolerance = Tolerance { of: Statistic::Median, percent: 5, more: 1536 };
/// The most memory that an agent retains for each network ever created; see ADR 18.
const NETWORK_KIB: u64 = 2;
/// The allowed growth of the state file, which grows in steps and keeps freed space for reuse.
const FILE_KIB: Tolerance = Tolerance { of: Statistic::Max, percent: 10, more: 1024 };

/// Reads one metric of a process.
type Read = fn(&Process) -> u64;

impl Report {
    pub(crate) fn of(
        samples: &[Sample],
        tally: BTreeMap<&'static str, u64>,
        pings: Vec<Stream>,
        time: Duration,
    ) -> Self {
        let mut series: Vec<Series> = Vec::new();
        let hosts = samples.first().map_or(0, |sample| sample.processes.len());
        let made = tally.get("networks created").copied().unwrap_or_default();
        let memory = Tolerance { more: MEMORY_KIB.more + made * NETWORK_KIB, ..MEMORY_KIB };
        for host in 0..hosts {
            let kinds: [(&str, Tolerance, Read); 5] = [
                ("resident, KiB", memory, |process| process.resident_kib),
                ("anonymous, KiB", memory, |process| process.anonymous_kib),
                ("descriptors", FLUCTUATING, |process| process.descriptors),
                ("netlink sockets", EXACT, |process| process.netlink),
                ("threads", FLUCTUATING, |process| process.threads),
            ];
            for (kind, slack, of) in kinds {
                let name = format!("h{} {kind}", host + 1);
                series.extend(follow(samples, name, slack, |sample| of(&sample.processes[host])));
            }
        }
        let mut series = no_more_than_the_first(series);
        series.extend(follow(samples, "links".to_owned(), EXACT, |sample| sample.links));
        let name = "network namespaces".to_owned();
        series.extend(follow(samples, name, EXACT, |sample| sample.namespaces));
        let name = "state file, KiB".to_owned();
        series.extend(follow(samples, name, FILE_KIB, |sample| sample.state_kib));
        Self { series, tally, pings, looks: samples.len(), time }
    }

    /// Returns true if nothing grew and no ping was lost. Series with too few samples are ignored.
    pub(crate) fn is_flat(&self) -> bool {
        self.series.iter().all(Series::is_flat) && self.lost() == 0
    }

    fn lost(&self) -> u64 {
        self.pings.iter().map(|ping| ping.sent - ping.answered).sum()
    }

    fn sent(&self) -> u64 {
        self.pings.iter().map(|ping| ping.sent).sum()
    }

    pub(crate) fn text(&self) -> String {
        let mut text = format!(
            "{:<24}{:>12}{:>12}{:>12}\n",
            "held at rest", "first third", "last third", "allowed"
        );
        for Series { name, first, last, allowed } in &self.series {
            let mark = if last <= allowed { "" } else { "  GREW" };
            let _ = writeln!(text, "{name:<24}{first:>12}{last:>12}{allowed:>12}{mark}");
        }
        if self.series.is_empty() {
            let _ = writeln!(text, "(too few looks to judge)");
        }
        let minutes = self.time.as_secs_f64() / 60.0;
        let _ = writeln!(text, "\n{minutes:.1} minutes, {} looks at rest", self.looks);
        for (what, times) in &self.tally {
            let _ = writeln!(text, "{what:<24}{times:>12}");
        }
        let _ = writeln!(text, "{:<24}{:>12}", "pings sent", self.sent());
        let _ = write!(text, "{:<24}{:>12}", "pings lost", self.lost());
        text
    }

    pub(crate) fn json(&self) -> String {
        let series = self.series.iter().map(|series| {
            json!({
                "name": series.name,
                "first_third": series.first,
                "last_third": series.last,
                "allowed": series.allowed,
                "flat": series.is_flat(),
            })
        });
        json!({
            "minutes": self.time.as_secs_f64() / 60.0,
            "looks": self.looks,
            "series": series.collect::<Vec<_>>(),
            "done": self.tally,
            "pings_sent": self.sent(),
            "pings_lost": self.lost(),
            "flat": self.is_flat(),
        })
        .to_string()
    }
}

impl Series {
    fn is_flat(&self) -> bool {
        self.last <= self.allowed
    }
}

/// Raises each agent's memory limit to at least the first agent's limit.
///
/// Only the first agent runs for the whole test. The other agents are restarted, so their early
/// samples are too low to serve as a baseline.
fn no_more_than_the_first(mut series: Vec<Series>) -> Vec<Series> {
    for kind in ["resident, KiB", "anonymous, KiB"] {
        let of_kind = |series: &Series| series.name.ends_with(kind);
        let first = series.iter().find(|series| of_kind(series)).map_or(0, |first| first.allowed);
        for other in series.iter_mut().filter(|series| of_kind(series)) {
            other.allowed = other.allowed.max(first);
        }
    }
    series
}

/// Compares the first third after the warm-up with the last. Returns `None` for too few samples.
fn follow(
    samples: &[Sample],
    name: String,
    slack: Tolerance,
    of: impl Fn(&Sample) -> u64,
) -> Option<Series> {
    let warm = samples.get((samples.len() / WARM_UP).max(1)..)?;
    if warm.len() < SAMPLES_MIN {
        return None;
    }
    let third = warm.len() / 3;
    let one = |some: &[Sample]| {
        let mut all: Vec<u64> = some.iter().map(&of).collect();
        all.sort_unstable();
        let place = match slack.of {
            Statistic::Max => all.len() - 1,
            Statistic::Median => all.len() / 2,
        };
        all[place]
    };
    let (first, last) = (one(&warm[..third]), one(&warm[warm.len() - third..]));
    let allowed = first + first * slack.percent / 100 + slack.more;
    Some(Series { name, first, last, allowed })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(links: &[u64]) -> Vec<Sample> {
        let processes = Vec::new;
        let sample = |links: &u64| Sample {
            processes: processes(),
            links: *links,
            namespaces: 2,
            state_kib: 0,
        };
        links.iter().map(sample).collect()
    }

    fn report(links: &[u64], pings: Vec<Stream>) -> Report {
        Report::of(&samples(links), BTreeMap::new(), pings, Duration::from_secs(60))
    }

    #[test]
    fn extra_link_counts_as_growth_only_after_the_warm_up() {
        assert!(report(&[3, 9, 9, 9, 9, 9, 9], Vec::new()).is_flat());
        assert!(report(&[12, 9, 9, 9, 9, 9, 9], Vec::new()).is_flat());
        let grown = report(&[9, 9, 9, 9, 9, 9, 10], Vec::new());
        assert!(!grown.is_flat());
        assert!(grown.text().contains("GREW"));
        assert!(grown.json().contains("\"flat\":false"));
    }

    #[test]
    fn single_memory_peak_is_not_growth() {
        let report = |peaks: [u64; 10]| {
            let sample = |kib: u64| Sample {
                processes: vec![Process { anonymous_kib: kib, ..Process::default() }],
                ..samples(&[9]).remove(0)
            };
            let samples: Vec<_> = peaks.into_iter().map(sample).collect();
            Report::of(&samples, BTreeMap::new(), Vec::new(), Duration::from_secs(60))
        };
        let flat = [0, 4000, 4000, 4000, 4000, 4000, 4000, 5700, 9000, 5700];
        assert!(report(flat).is_flat());
        let grown = [0, 4000, 4000, 9000, 4000, 4000, 4000, 5737, 5737, 5737];
        assert!(!report(grown).is_flat());
    }

    #[test]
    fn a_lost_ping_fails_a_soak_that_is_too_short_to_judge() {
        let seen = Stream { sent: 9, answered: 9, longest_gap: Duration::ZERO };
        assert!(report(&[9, 10], vec![seen]).is_flat());
        assert!(!report(&[9, 10], vec![Stream { answered: 8, ..seen }]).is_flat());
    }
}
