//! Measures what clients observe when a host fails. Each fault has its own cluster, and all
//! clusters run at the same time.

pub(crate) mod half_failures;

use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use weft_tests::failover::{Fault, Route, Sample, Scenario, VICTIM};

use crate::table::{Row, short};

const RUNS: u32 = 10;
/// A fault lasts until gossip has given up the host.
const OUTAGE: Duration = Duration::from_secs(13);
/// The pause between runs is long enough that the next fault does not count as a flap.
const PAUSE: Duration = Duration::from_secs(14);
/// Linux retransmits a SYN after 1 s, and again after 2 s at the earliest.
const RETRANSMITTED: Duration = Duration::from_millis(950);
const RETRANSMITTED_TWICE: Duration = Duration::from_millis(1950);
/// A connection that starts this soon before a fault may be open when its host fails.
const HANDSHAKE: Duration = Duration::from_millis(50);

/// The results of one run, in seconds after the fault's start or end.
struct Run {
    /// The start of the last request that a virtual IP or the published port sent to the host.
    balanced: f64,
    /// The last DNS response with the host's container.
    resolved: f64,
    /// The TCP connections that failed or needed two retransmissions, and the number of all.
    late: [usize; 2],
    /// The first request to the host on the slowest route.
    recovered: f64,
}

pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let all = || {
        let runtime = Runtime::new()?;
        let mut scenarios: Vec<_> = (0..6).map(|_| runtime.block_on(Scenario::new())).collect();
        let mut stopped = scenarios.remove(0);
        thread::scope(|scope| {
            let faults = Fault::ALL.into_iter().zip(&mut scenarios).zip(0..);
            let faults: Vec<_> = faults
                .map(|((fault, scenario), index)| {
                    scope.spawn(move || {
                        sleep(Duration::from_secs(2) * index);
                        rows(fault, &Vec::from_iter((0..RUNS).map(|run| one(scenario, fault, run))))
                    })
                })
                .collect();
            let mut rows = vec![stop_agent(&mut stopped)];
            for fault in faults {
                rows.extend(fault.join().map_err(|_| anyhow::anyhow!("a run panicked"))?);
            }
            Ok(rows)
        })
    };
    tokio::task::spawn_blocking(all).await?
}

fn one(scenario: &mut Scenario, fault: Fault, number: u32) -> Run {
    let load = scenario.load();
    // The faults start in different phases of the probe interval.
    sleep(Duration::from_millis(500 + u64::from(number) * 25));
    let injected = Instant::now();
    scenario.inject(fault);
    let begin = Instant::now();
    sleep(OUTAGE);
    let healing = Instant::now();
    scenario.heal();
    sleep(PAUSE);
    let samples = load.finish(RETRANSMITTED_TWICE);
    let during = || samples.iter().filter(|it| (injected..healing).contains(&it.start));
    let last = |selects: &dyn Fn(&&Sample) -> bool| {
        let times = during().filter(selects).map(|it| it.start.saturating_duration_since(injected));
        times.max().unwrap_or_default().as_secs_f64()
    };
    let first_use = |route| {
        let used = samples.iter().filter(|it| it.route == route && it.hosts.contains(&VICTIM));
        let times = used.filter_map(|it| it.start.checked_duration_since(healing));
        times.min().unwrap_or(PAUSE).as_secs_f64()
    };
    let tcp =
        || during().filter(|it| it.route.is_tcp() && it.start > begin.min(injected + HANDSHAKE));
    let is_late = |it: &&Sample| it.hosts.is_empty() || it.took > RETRANSMITTED_TWICE;
    Run {
        balanced: last(&|it| {
            it.route != Route::Dns && (it.hosts.is_empty() || it.took > RETRANSMITTED)
        }),
        resolved: last(&|it| it.route == Route::Dns && it.hosts.contains(&VICTIM)),
        late: [tcp().filter(is_late).count(), tcp().count()],
        recovered: Route::ALL.into_iter().map(first_use).fold(0.0, f64::max),
    }
}

fn rows(fault: Fault, runs: &[Run]) -> Vec<Row> {
    let time = |what: &str, target: f64, of: fn(&Run) -> f64| {
        let mut all: Vec<f64> = runs.iter().map(of).collect();
        all.sort_by(f64::total_cmp);
        let (median, most) = (all[all.len() / 2], all[all.len() - 1]);
        let measured = format!("p50 {} / max {} s ({})", short(median), short(most), all.len());
        Row::judged(
            &format!("{fault:?}: {what}"),
            &format!("<= {target} s"),
            measured,
            most <= target,
        )
    };
    let [late, all] = [0, 1].map(|at| runs.iter().map(|run| run.late[at]).sum::<usize>());
    vec![
        time("new connections avoid the host", 1.0, |run| run.balanced),
        time("DNS omits the host", 1.0, |run| run.resolved),
        Row::judged(
            &format!("{fault:?}: TCP connections that fail or send a third SYN"),
            "none",
            format!("{late} of {all}"),
            late == 0,
        ),
        time("the host is used again", 3.0, |run| run.recovered),
    ]
}

/// Counts the `tasks.web` responses without the backend of a stopped agent, and failed requests.
fn stop_agent(scenario: &mut Scenario) -> Row {
    let load = scenario.load();
    for _ in 0..RUNS {
        scenario.testbed.hosts[VICTIM].kill();
        sleep(OUTAGE + Duration::from_secs(4));
        scenario.heal();
        sleep(PAUSE - Duration::from_secs(4));
    }
    let samples = load.finish(RETRANSMITTED_TWICE);
    let is_dropped = |it: &&Sample| it.route == Route::Dns && !it.hosts.contains(&VICTIM);
    let count = samples.iter().filter(|it| is_dropped(it) || it.hosts.is_empty()).count();
    let measured = format!("{count} of {}", samples.len());
    Row::judged(
        "Stopped agent: failed requests, and `tasks.web` without its backend",
        "none",
        measured,
        count == 0,
    )
}
