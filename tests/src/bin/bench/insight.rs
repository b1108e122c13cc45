//! Measures the overhead of observability on an idle agent, by comparing two identical clusters.
//! Only one of the clusters has served trace and event requests, and has its metrics scraped.

use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use weft_api::control::NetworkCreate;
use weft_tests::testbed::{Browser, Page, Testbed};

use crate::bed::settle;
use crate::metrics::{AT, scrape};
use crate::process::Usage;
use crate::table::{Row, short};

const HOSTS: usize = 5;
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// The interval between metrics scrapes.
const SCRAPE_EVERY: Duration = Duration::from_secs(15);
/// The number of scrapes. Together they last a minute, in which the web UI polls all its data at
/// least once.
const SCRAPES: usize = 4;

/// Runs the benchmark on its own thread, because the benchmark blocks on the browser.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    tokio::task::spawn_blocking(|| Runtime::new()?.block_on(side_by_side())).await?
}

async fn side_by_side() -> anyhow::Result<Vec<Row>> {
    let unseen = Testbed::cluster(HOSTS).await;
    let seen = Testbed::configured(HOSTS, &format!("metrics = \"{AT}\"\n")).await;
    let mut sandboxes = Vec::new();
    for testbed in [&unseen, &seen] {
        testbed.hosts[0].client.create_network(&NetworkCreate::named("bench")).await?;
        for host in 0..HOSTS {
            sandboxes.push(testbed.attach(host, "bench", &format!("on-{host}")).await);
        }
    }
    settle(SETTLE_TIME).await;
    for line in [&["trace", "on-0", "on-1"][..], &["events"], &["traffic"]] {
        seen.hosts[0].weft(line).done();
    }
    let page = Page::of(&seen.hosts[0]);
    let mut browser = Browser::start();
    browser.open(&page.address());
    browser.shows("on-0 joined");
    settle(SETTLE_TIME).await;
    let (open, _) = watch(&unseen, &seen).await?;
    drop(browser);
    let (closed, memory) = watch(&unseen, &seen).await?;
    let row = |what, [without, with]: [f64; 2], (most, unit): (f64, &str)| {
        let more = with - without;
        let measured = format!("{} {unit} more", short(more.max(0.0)));
        Row::judged(what, &format!("<= {most} {unit}"), measured, more <= most)
            .against(format!("without: {} {unit}", short(without)))
    };
    Ok(vec![
        row(
            "an idle agent that is scraped, after trace, events and page",
            closed,
            (0.1, "% of a core"),
        ),
        row("  while the page is open", open, (0.1, "% of a core")),
        row("  resident memory", memory, (3.0, "MB")),
    ])
}

/// Returns the CPU usage (percent of a core) and the memory (MB) of each cluster's first agent.
async fn watch(unseen: &Testbed, seen: &Testbed) -> anyhow::Result<([f64; 2], [f64; 2])> {
    let of = |testbed: &Testbed| Usage::of(testbed.hosts[0].process_id());
    let (begin, before) = (Instant::now(), [of(unseen)?, of(seen)?]);
    for _ in 0..SCRAPES {
        scrape(&seen.hosts[0], 1)?;
        settle(SCRAPE_EVERY).await;
    }
    let after = [of(unseen)?, of(seen)?];
    let share = |at: usize| (after[at].cpu - before[at].cpu).div_duration_f64(begin.elapsed());
    Ok((
        [0, 1].map(|at| share(at) * 100.0),
        after.map(|one| one.resident_kib as f64 * 1024.0 / 1e6),
    ))
}
