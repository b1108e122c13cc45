//! The comparison benchmark: Weft, other ways to connect containers on two hosts, and the host
//! network as the baseline.
//!
//! All setups run interleaved on one machine, and ratios are taken within a round, so that a
//! slowdown of the machine affects all of them equally.

pub(crate) mod access;
mod contenders;
mod courses;
mod picture;
pub(crate) mod policy;
mod propagation;
mod ratios;

use std::path::PathBuf;

use anyhow::Context;
use courses::{NamespacePair, Workload};
use picture::Group;
use ratios::{Quartiles, order};

use crate::table::{Row, short, spread};

const ROUNDS: usize = 15;
/// Environment variable with the path of the optional SVG chart.
const PICTURE: &str = "WEFT_RACE_PICTURE";

/// A workload, and Weft's target as a ratio to the host network.
struct Benchmark {
    workload: Workload,
    metric: &'static str,
    unit: &'static str,
    target: f64,
}

const BENCHMARKS: [Benchmark; 5] = [
    Benchmark {
        workload: Workload::Datagram,
        metric: "a UDP datagram: CPU time",
        unit: "us",
        target: 1.30,
    },
    Benchmark {
        workload: Workload::Request,
        metric: "a request and its response: CPU time",
        unit: "us",
        target: 1.25,
    },
    Benchmark {
        workload: Workload::Connection,
        metric: "opening and closing a connection: CPU time",
        unit: "us",
        target: 1.35,
    },
    Benchmark {
        workload: Workload::Streams(1),
        metric: "one TCP stream: throughput",
        unit: "Gbit/s",
        target: 0.85,
    },
    Benchmark {
        workload: Workload::Streams(4),
        metric: "four TCP streams: throughput",
        unit: "Gbit/s",
        target: 0.85,
    },
];

/// Runs the benchmark on a separate thread, because it keeps that thread busy.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let work = || tokio::runtime::Runtime::new()?.block_on(race());
    tokio::task::spawn_blocking(work).await?
}

async fn race() -> anyhow::Result<Vec<Row>> {
    let (bare_hosts, bare) = contenders::bare().await?;
    let (_by_hand, by_hand) = contenders::by_hand().await?;
    let (mut docker, overlay) = contenders::docker().await?;
    let (_plain_hosts, plain) = contenders::weft(&["--shortcut", "false"]).await?;
    let (weft_hosts, weft) = contenders::weft(&[]).await?;
    // The first setup is the baseline, and the last setup is checked against the targets.
    let lanes = [
        ("the hosts themselves", bare),
        ("plain bridge and VXLAN", by_hand),
        ("Docker's overlay", overlay),
        ("Weft without the fast path", plain),
        ("Weft", weft),
    ];
    for (name, lane) in &lanes {
        lane.answers().with_context(|| format!("{name}: the far end does not answer"))?;
    }
    let groups = BENCHMARKS.iter().map(|benchmark| run(benchmark, &lanes));
    let (mut rows, groups): (Vec<_>, Vec<_>) =
        groups.collect::<anyhow::Result<Vec<_>>>()?.into_iter().unzip();
    if let Some(path) = std::env::var_os(PICTURE).map(PathBuf::from) {
        std::fs::write(&path, picture::draw(&groups))
            .with_context(|| format!("cannot write `{}`", path.display()))?;
    }
    let of_weft = propagation::of_weft(&weft_hosts).await.context("Weft's propagation latency")?;
    let of_docker =
        propagation::of_docker(&mut docker).await.context("Docker's propagation latency")?;
    let of_serf = propagation::of_serf(&bare_hosts).await.context("serf's propagation latency")?;
    let serf = of_serf.map_or("serf is not installed".to_owned(), |of| {
        format!("serf, an event and no kernel: {}", spread(&of))
    });
    let metric = "a container on host A until host B's kernel leads there";
    let docker = spread(&of_docker);
    rows.push(
        Row::informational(metric, spread(&of_weft)).against(format!("NetworkDB {docker}; {serf}")),
    );
    Ok(rows)
}

/// Runs all rounds of one benchmark.
fn run(benchmark: &Benchmark, lanes: &[(&str, NamespacePair)]) -> anyhow::Result<(Row, Group)> {
    let mut figures = vec![Vec::new(); lanes.len()];
    for round in 0..ROUNDS {
        for number in order(lanes.len(), round) {
            let (name, lane) = &lanes[number];
            let figure = benchmark.workload.run(lane, round);
            figures[number].push(figure.with_context(|| format!("{}, {name}", benchmark.metric))?);
        }
    }
    let ratio = |of: &[f64]| Quartiles::of_ratios(of, &figures[0]).context("there are rounds");
    let mut bars = Vec::new();
    for ((name, _), figures) in lanes.iter().zip(&figures).skip(1) {
        bars.push(((*name).to_owned(), ratio(figures)?));
    }
    let (weft, others) = bars.split_last().context("there are contenders")?;
    let Benchmark { metric, unit, target, workload } = benchmark;
    let (bound, met, better) = match workload {
        Workload::Streams(_) => (">=", weft.1.median >= *target, "more"),
        Workload::Datagram | Workload::Request | Workload::Connection => {
            ("<=", weft.1.median <= *target, "less")
        }
    };
    let bare = Quartiles::of(figures[0].clone()).context("there are rounds")?;
    let mut against: Vec<_> =
        others.iter().map(|(name, ratio)| format!("{name} {}", ratio.text())).collect();
    against.push(format!("{} {} {unit}", lanes[0].0, short(bare.median)));
    let row = Row::judged(metric, &format!("{bound} {target:.2}"), weft.1.text(), met)
        .against(against.join("; "));
    Ok((row, Group { title: format!("{metric} ({better} is better)"), bars, target: *target }))
}
