//! The comparison benchmark: Docker containers on Weft and on Docker's overlay, with the host
//! network as the baseline.
//!
//! All setups run interleaved on one machine, and ratios are taken within a round, so that a
//! slowdown of the machine affects all of them equally.

mod contenders;
mod courses;
mod cpu_time;
pub(crate) mod encryption;
pub(crate) mod observation;
pub(crate) mod paths;
mod picture;
pub(crate) mod policy;
pub(crate) mod prepared;
pub(crate) mod projects;
mod propagation;
mod ratios;
mod sites;

use std::path::PathBuf;

use anyhow::Context;
use picture::Group;
use ratios::{Quartiles, order};

use crate::table::{Row, short, spread};

/// The rounds of each throughput measurement.
const ROUNDS: usize = 15;
/// Environment variable with the path of the optional SVG chart.
const PICTURE: &str = "WEFT_RACE_PICTURE";

/// The baseline and the two compared setups.
const NAMES: [&str; 3] = ["the hosts themselves", "Docker's overlay", "Weft"];

/// What a figure measures.
#[derive(Clone, Copy)]
enum Quantity {
    CpuTime,
    Throughput,
}

/// Runs the benchmark on a separate thread, because it keeps that thread busy.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let work = || tokio::runtime::Runtime::new()?.block_on(race());
    tokio::task::spawn_blocking(work).await?
}

async fn race() -> anyhow::Result<Vec<Row>> {
    let (bare_hosts, bare) = contenders::bare().await?;
    let (mut docker, overlay) = contenders::docker(&[]).await?;
    let (_engines, weft) = contenders::docker_on_weft().await?;
    let lanes: Vec<_> = NAMES.into_iter().zip([&bare, &overlay, &weft]).collect();
    let times = cpu_time::measure(&lanes).await?;
    let mut results = Vec::new();
    for (column, workload) in ["UDP datagram", "request", "connection"].into_iter().enumerate() {
        let figures = [0, 1, 2].map(|lane| times[lane].0[column].clone());
        results.push(compare(&format!("CPU time per {workload}"), Quantity::CpuTime, &figures)?);
    }
    for (count, workload) in [(1, "one TCP stream"), (4, "four TCP streams")] {
        let mut figures: [Vec<f64>; 3] = Default::default();
        for lane in (0..ROUNDS).flat_map(|round| order(lanes.len(), round)) {
            figures[lane].push(courses::streams(lanes[lane].1, count).context(NAMES[lane])?);
        }
        let metric = format!("Throughput of {workload}");
        results.push(compare(&metric, Quantity::Throughput, &figures)?);
    }
    let (mut rows, groups): (Vec<_>, Vec<_>) = results.into_iter().unzip();
    let version = docker.engines[0].docker(&["version", "--format", "{{.Server.Version}}"]);
    rows.push(Row::informational("Docker Engine", version.line()));
    if let Some(path) = std::env::var_os(PICTURE).map(PathBuf::from) {
        std::fs::write(&path, picture::draw(&groups))
            .with_context(|| format!("cannot write `{}`", path.display()))?;
    }
    let (weft_hosts, _containers) = contenders::weft(&[]).await?;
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

/// Summarises the rounds of one workload. `figures` is in the order of [`NAMES`].
fn compare(
    metric: &str,
    quantity: Quantity,
    figures: &[Vec<f64>; 3],
) -> anyhow::Result<(Row, Group)> {
    let ratio = |of: &[f64]| Quartiles::of_ratios(of, &figures[0]).context("there are rounds");
    let (overlay, weft) = (ratio(&figures[1])?, ratio(&figures[2])?);
    let (unit, better, met) = match quantity {
        Quantity::CpuTime => ("us", "less", weft.median < overlay.median),
        Quantity::Throughput => ("Gbit/s", "more", weft.median > overlay.median),
    };
    let bare = short(Quartiles::of(figures[0].clone()).context("there are rounds")?.median);
    let row = Row::judged(metric, &format!("{better} than the overlay"), weft.text(), met)
        .against(format!("{} {}; {} {bare} {unit}", NAMES[1], overlay.text(), NAMES[0]));
    let bars = vec![(NAMES[1].to_owned(), overlay), (NAMES[2].to_owned(), weft)];
    Ok((row, Group { title: format!("{metric} ({better} is better)"), bars }))
}
