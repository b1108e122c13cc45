//! The CPU cost of encrypted networks, as a ratio to containers that are routed through WireGuard.
//!
//! The kernel must have WireGuard. Otherwise, `scripts/guest cost` runs this part in a guest
//! whose clock advances by one nanosecond per instruction.

mod tunnels;
mod workloads;

use anyhow::Context;
use weft_tests::testbed::{Programs, eventually};
use workloads::Workload;

use super::contenders;
use super::courses::NamespacePair;
use super::ratios::{Quartiles, order};
use crate::table::{Row, short};

/// Environment variable that `scripts/guest-cost` sets.
const GUEST: &str = "WEFT_BENCH_GUEST";
/// The scheduler's switches, which apply to the whole machine.
const SCHEDULER_FEATURES: &str = "/sys/kernel/debug/sched/features";
/// The baseline, Weft, and the other products.
const NAMES: [&str; 4] = ["routed WireGuard", "Weft", "Nebula", "Docker's encrypted overlay"];

/// One measurement of all paths.
struct Case {
    name: &'static str,
    workload: Workload,
    rounds: usize,
    /// The scheduler feature to set first.
    scheduler: Option<&'static str>,
    /// The highest acceptable ratio of Weft to the baseline.
    target: Option<f64>,
}

/// Rounds last long enough for the kernel's idle time, which has a resolution of 10 ms.
const NATIVE: [Case; 2] = [
    Case {
        name: "request",
        workload: Workload::Requests(10_000),
        rounds: 9,
        scheduler: None,
        target: None,
    },
    Case {
        name: "MB, default scheduler",
        workload: Workload::Megabytes(200),
        rounds: 9,
        scheduler: None,
        target: None,
    },
];

/// Without wakeup preemption, WireGuard's workers do not interrupt the sender after each packet.
/// Packets then travel in batches, as on a host with idle cores, and the counts are repeatable.
const COUNTED: [Case; 3] = [
    Case {
        name: "request",
        workload: Workload::Requests(200),
        rounds: 5,
        scheduler: Some("NO_WAKEUP_PREEMPTION"),
        target: Some(1.15),
    },
    Case {
        name: "MB, batched",
        workload: Workload::Megabytes(8),
        rounds: 3,
        scheduler: Some("NO_WAKEUP_PREEMPTION"),
        target: Some(1.27),
    },
    Case {
        name: "MB, default scheduler",
        workload: Workload::Megabytes(4),
        rounds: 5,
        scheduler: Some("WAKEUP_PREEMPTION"),
        target: None,
    },
];

/// Runs the benchmark on a separate thread, because it keeps that thread busy.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let work = || tokio::runtime::Runtime::new()?.block_on(compare());
    tokio::task::spawn_blocking(work).await?
}

async fn compare() -> anyhow::Result<Vec<Row>> {
    // Docker comes first. It loads `br_netfilter`, which the other paths can only then turn off.
    let (docker, overlay) = contenders::docker(&["--opt", "encrypted"]).await?;
    connects(NAMES[3], &overlay).await;
    // Engines and agents carry no packets. They are frozen, so that their timers are not counted.
    let _engines = [0, 1].map(|host| docker.freeze(host, Programs::Engine));
    let (_wireguard_hosts, wireguard) = tunnels::wireguard().await?;
    let (_nebula_hosts, nebula) = tunnels::nebula().await?;
    let (mut testbed, weft) = tunnels::weft().await?;
    let paths = [&wireguard, &weft, &nebula, &overlay];
    for (name, path) in NAMES.into_iter().zip(paths) {
        connects(name, path).await;
    }
    testbed.hosts.iter_mut().for_each(|host| host.freeze());

    let (cases, unit): (&[Case], _) = match std::env::var_os(GUEST) {
        Some(_) => (&COUNTED, "thousand instructions"),
        None => (&NATIVE, "us of CPU time"),
    };
    let mut rows = Vec::new();
    for case in cases {
        eprintln!("bench: encryption, per {} ...", case.name);
        rows.extend(case.rows(&case.measure(paths)?, unit)?);
    }
    Ok(rows)
}

async fn connects(name: &str, path: &NamespacePair) {
    eventually(&format!("{name} connects"), async || path.connect().ok()).await;
}

impl Case {
    /// Returns the cost of each path in each round.
    fn measure(&self, paths: [&NamespacePair; 4]) -> anyhow::Result<[Vec<f64>; 4]> {
        if let Some(feature) = self.scheduler {
            std::fs::write(SCHEDULER_FEATURES, feature)
                .with_context(|| format!("cannot write `{SCHEDULER_FEATURES}`"))?;
        }
        let mut costs: [Vec<f64>; 4] = Default::default();
        for path in (0..self.rounds).flat_map(|round| order(paths.len(), round)) {
            costs[path].push(self.workload.cost(paths[path]).context(NAMES[path])?);
        }
        Ok(costs)
    }

    fn rows(&self, costs: &[Vec<f64>; 4], unit: &str) -> anyhow::Result<Vec<Row>> {
        let mut rows = Vec::new();
        for (name, own) in NAMES.into_iter().zip(costs) {
            let metric = format!("Encryption, cost per {}: {name}", self.name);
            let median = Quartiles::of(own.clone()).context("there are rounds")?.median;
            let ratio = Quartiles::of_ratios(own, &costs[0]).context("there are rounds")?;
            let row = match self.target.filter(|_| name == NAMES[1]) {
                Some(limit) => {
                    let target = format!("at most {limit}");
                    Row::judged(&metric, &target, ratio.text(), ratio.median <= limit)
                }
                None => Row::informational(&metric, ratio.text()),
            };
            rows.push(row.against(format!("{} {unit}", short(median))));
        }
        Ok(rows)
    }
}
