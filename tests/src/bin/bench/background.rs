//! Measures the cost of the agent's background checks of tunnels, services and address pools. Two
//! clusters of each size run side by side. One of them has no network, so it runs no such checks.

use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use weft_api::control::NetworkCreate;
use weft_tests::failover::attach;
use weft_tests::testbed::{Testbed, knows};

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
    let ([cpu, sent], what) = (rates(&clusters).await?, format!("background checks, {size} hosts"));
    Ok([
        row(&format!("{what}: CPU"), cpu, 0.1, "% of a core"),
        row(&format!("{what}: sent"), sent, 1.0, "KB/s"),
    ])
}

/// Measures the cost of the frequent probes, which only the hosts of backends get. In both clusters
/// each host has a container, and in one of them all containers share a name.
pub(crate) async fn measure_probing() -> anyhow::Result<Vec<Row>> {
    const SIZE: usize = 25;
    let compare = async || {
        let clusters = [Testbed::cluster(SIZE).await, Testbed::cluster(SIZE).await];
        let mut containers = Vec::new();
        for (testbed, is_shared) in clusters.iter().zip([false, true]) {
            testbed.hosts[0].client.create_network(&NetworkCreate::named("blue")).await?;
            for (index, host) in testbed.hosts.iter().enumerate() {
                knows(&host.client, "blue").await;
                let id = format!("c{index}");
                containers.push(attach(testbed, index, &id, if is_shared { "web" } else { &id }));
            }
        }
        let rates = rates(&clusters).await?;
        Ok(vec![
            row("probing 24 backend hosts: CPU", rates[0], 0.3, "% of a core"),
            row("probing 24 backend hosts: sent", rates[1], 10.0, "KB/s"),
        ])
    };
    tokio::task::spawn_blocking(move || Runtime::new()?.block_on(compare())).await?
}

/// Returns the CPU use and the traffic per agent, each for both clusters.
async fn rates(clusters: &[Testbed; 2]) -> anyhow::Result<[[f64; 2]; 2]> {
    settle(SETTLE_TIME).await;
    let (begin, before) = (Instant::now(), [totals(&clusters[0])?, totals(&clusters[1])?]);
    settle(WINDOW).await;
    let after = [totals(&clusters[0])?, totals(&clusters[1])?];
    let agent_seconds = begin.elapsed().as_secs_f64() * clusters[0].hosts.len() as f64;
    Ok([0, 1].map(|index| [0, 1].map(|at| (after[at][index] - before[at][index]) / agent_seconds)))
}

fn row(what: &str, [without, with]: [f64; 2], target: f64, unit: &str) -> Row {
    let more = with - without;
    let measured = format!("{} {unit}", short(more.max(0.0)));
    Row::judged(what, &format!("<= {target} {unit}"), measured, more <= target)
        .against(format!("without: {} {unit}", short(without)))
}

/// Returns the agents' total CPU time in hundredths of a second, and the kilobytes that they sent.
fn totals(testbed: &Testbed) -> anyhow::Result<[f64; 2]> {
    testbed.hosts.iter().try_fold([0.0; 2], |[cpu, sent], host| {
        let usage = Usage::of(host.process_id())?;
        Ok([cpu + usage.cpu.as_secs_f64() * 100.0, sent + usage.sent_bytes as f64 / 1000.0])
    })
}
