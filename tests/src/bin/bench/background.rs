//! Measures the cost of the agent's background checks of tunnels, services and address pools. Two
//! clusters of each size run side by side. One of them has no network, so it runs no such checks.

use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use weft_api::control::NetworkCreate;
use weft_tests::testbed::Testbed;

use crate::bed::settle;
use crate::process::Usage;
use crate::table::{Row, short};

const SIZES: [usize; 2] = [6, 24];
const SETTLE_TIME: Duration = Duration::from_secs(10);
const WINDOW: Duration = Duration::from_secs(45);

/// Runs the benchmark on its own thread, because the benchmark blocks on external commands.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let all = async || {
        let mut rows = Vec::new();
        for size in SIZES {
            rows.extend(compare(size).await?);
        }
        Ok(rows)
    };
    tokio::task::spawn_blocking(move || Runtime::new()?.block_on(all())).await?
}

async fn compare(size: usize) -> anyhow::Result<[Row; 2]> {
    let clusters = [Testbed::cluster(size).await, Testbed::cluster(size).await];
    clusters[1].hosts[0].client.create_network(&NetworkCreate::named("bench")).await?;
    settle(SETTLE_TIME).await;
    let (begin, before) = (Instant::now(), [totals(&clusters[0])?, totals(&clusters[1])?]);
    settle(WINDOW).await;
    let after = [totals(&clusters[0])?, totals(&clusters[1])?];
    let agent_seconds = begin.elapsed().as_secs_f64() * size as f64;
    let row = |what: &str, index: usize, target: f64, unit: &str| {
        let [without, with] =
            [0, 1].map(|at| (after[at][index] - before[at][index]) / agent_seconds);
        let (what, more) = (format!("background checks, {size} hosts: {what}"), with - without);
        Row::judged(
            &what,
            &format!("<= {target} {unit}"),
            format!("{} {unit}", short(more.max(0.0))),
            more <= target,
        )
        .against(format!("without: {} {unit}", short(without)))
    };
    Ok([row("CPU", 0, 0.1, "% of a core"), row("sent", 1, 1.0, "KB/s")])
}

/// Returns the agents' total CPU time in hundredths of a second, and the kilobytes that they sent.
fn totals(testbed: &Testbed) -> anyhow::Result<[f64; 2]> {
    testbed.hosts.iter().try_fold([0.0; 2], |[cpu, sent], host| {
        let usage = Usage::of(host.process_id())?;
        Ok([cpu + usage.cpu.as_secs_f64() * 100.0, sent + usage.sent_bytes as f64 / 1000.0])
    })
}
