//! Measures the cost of a metrics scrape, with more endpoints than a host is likely to have.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::Context;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::runtime::Runtime;
use weft_agent_lab::Quantiles;
use weft_api::control::EndpointCreate;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::{Host, Testbed, Underlay, with_subnets};

use crate::bed::settle;
use crate::process::Usage;
use crate::table::{Row, short, spread};

const ENDPOINTS: usize = 10_000;
/// How many of the endpoints are joined to a sandbox.
const JOINED: usize = 50;
/// Concurrent calls.
const AT_ONCE: usize = 64;
const SCRAPES: usize = 200;
pub(crate) const AT: &str = "127.0.0.1:9464";
/// Wait after a start, for background activity to subside.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Prometheus's default scrape interval, in seconds.
const INTERVAL_S: f64 = 60.0;

/// Runs the benchmark on its own thread, because the benchmark blocks on HTTP responses.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    tokio::task::spawn_blocking(|| Runtime::new()?.block_on(on_one_host())).await?
}

async fn on_one_host() -> anyhow::Result<Vec<Row>> {
    let mut testbed = Testbed::new(Underlay::V4).await;
    let number = testbed.add_host().await;
    let host = &mut testbed.hosts[number];
    host.start(&[]);
    host.answers().await;
    host.client.init(&weft_tests::testbed::unencrypted()).await?;
    host.client.create_network(&with_subnets("bench", &["10.131.0.0/16"])).await?;
    let request = EndpointCreate {
        name: None,
        addresses: Vec::new(),
        mac: None,
        options: Default::default(),
    };
    let client = &host.client;
    let calls = (JOINED..ENDPOINTS).map(|_| client.create_endpoint("bench", &request));
    stream::iter(calls).buffer_unordered(AT_ONCE).try_collect::<Vec<_>>().await?;
    let mut sandboxes = Vec::new();
    for number in 0..JOINED {
        sandboxes.push(testbed.attach(0, "bench", &format!("joined-{number}")).await);
    }
    let host = &mut testbed.hosts[number];
    // Restart the agent before each measurement, so that the runs with and without `--metrics`
    // start from the same state.
    let without = restarted(host, &[]).await?;
    let with = restarted(host, &["--metrics", AT]).await?;
    let begin = Instant::now();
    settle(SETTLE_TIME).await;
    let before = Usage::of(host.process_id())?;
    // The agent's CPU usage without scrapes. It is not zero, because the agent compares the kernel
    // with the desired state every few seconds.
    let anyway = (before.cpu - with.cpu).div_duration_f64(begin.elapsed());
    let begin = Instant::now();
    let mut times = Vec::new();
    for _ in 0..SCRAPES {
        times.push(scrape(host, ENDPOINTS)?);
        // Space the scrapes out, as in production.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let after = Usage::of(host.process_id())?;
    let mib = |usage: &Usage| usage.resident_kib as f64 / 1024.0;
    let more = mib(&after) - mib(&without);
    let used = (after.cpu - before.cpu).as_secs_f64() - anyway * begin.elapsed().as_secs_f64();
    let each = used.max(0.0) / SCRAPES as f64;
    let share = each / INTERVAL_S * 100.0;
    let p99 = Quantiles::of(times.clone()).p99;
    Ok(vec![
        Row::judged(
            "a scrape of an agent with 10,000 endpoints",
            "p99 <= 20 ms",
            spread(&times),
            p99 <= 20.0,
        )
        .against(format!("{} ms of processor each", short(each * 1000.0))),
        Row::judged(
            "  metrics, asked for once a minute: CPU",
            "<= 0.1 % of a core",
            format!("{} %", short(share)),
            share <= 0.1,
        ),
        Row::judged(
            "  metrics: more resident memory, after 200 scrapes",
            "<= 3 MiB",
            format!("{} MiB", short(more.max(0.0))),
            more <= 3.0,
        )
        .against(format!(
            "without {}, with and not asked {} MiB",
            short(mib(&without)),
            short(mib(&with))
        )),
    ])
}

async fn restarted(host: &mut Host, more: &[&str]) -> anyhow::Result<Usage> {
    host.stop();
    host.start(more);
    host.answers().await;
    settle(SETTLE_TIME).await;
    Usage::of(host.process_id())
}

/// Scrapes the metrics as Prometheus does, and returns the time for the full response.
pub(crate) fn scrape(host: &Host, endpoints: usize) -> anyhow::Result<Duration> {
    let ask = || {
        let begin = Instant::now();
        let mut stream = TcpStream::connect(AT)?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: weft\r\nConnection: close\r\n\r\n")?;
        let mut page = String::new();
        stream.read_to_string(&mut page)?;
        Ok::<_, std::io::Error>((begin.elapsed(), page))
    };
    let (took, page) = run_in(&host.namespace, ask)??;
    let is_there = page.lines().filter(|line| line.starts_with("weft_endpoints{"));
    let counts = is_there.filter_map(|line| line.rsplit(' ').next()?.parse::<usize>().ok());
    let all: usize = counts.sum();
    anyhow::ensure!(all == endpoints, "the metrics report {all} endpoints");
    page.starts_with("HTTP/1.1 200 ").then_some(took).context("the scrape was refused")
}
