//! Measures how fast a real browser shows the web UI, an event from another host and a dead tunnel,
//! and how long `weft doctor --cluster` takes.

use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::Value;
use tokio::runtime::Runtime;
use weft_api::control::NetworkCreate;
use weft_tests::testbed::{Browser, Page, Testbed, Underlay};

use crate::bed::settle;
use crate::table::{Row, spread};

const HOSTS: usize = 100;
const TUNNEL_HOSTS: usize = 10;
const TIMES: usize = 10;
const PAINT: &str = "performance.getEntriesByName('first-contentful-paint')";
/// JavaScript that measures the time from the next endpoint event's timestamp until the browser
/// draws that event.
const WATCH: &str = "void (window.next = new Promise((done) => new MutationObserver(() => {
    const line = document.querySelector('#events li');
    const at = Date.parse(line.querySelector('time').dateTime);
    if (line.textContent.includes('joined')) requestAnimationFrame(() => done(Date.now() - at));
}).observe(document.getElementById('events'), { childList: true })))";

/// Runs the benchmark on its own thread, because the benchmark blocks on the browser.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let both = async || {
        let tunnel = dead_tunnel().await?;
        Ok(of_a_hundred().await?.into_iter().chain([tunnel]).collect())
    };
    tokio::task::spawn_blocking(move || Runtime::new()?.block_on(both())).await?
}

async fn of_a_hundred() -> anyhow::Result<Vec<Row>> {
    let mut testbed = Testbed::new(Underlay::V4).await;
    for _ in 0..HOSTS {
        testbed.add_host().await;
    }
    testbed.acquaint().await;
    testbed.found(&[]).await;
    testbed.hosts[0].client.create_network(&NetworkCreate::named("bench")).await?;
    let mut sandboxes = vec![testbed.attach(0, "bench", "first").await];
    let page = Page::of(&testbed.hosts[0]);
    let mut browser = Browser::start();
    let (mut painted, mut event_delays) = (Vec::new(), Vec::new());
    for _ in 0..TIMES {
        settle(Duration::from_secs(2)).await;
        browser.open(&page.address().replace('#', "#/events?"));
        browser.shows("first joined");
        browser.until(&format!("{PAINT}.length > 0"));
        painted.push(time(&browser.value(&format!("{PAINT}[0].startTime")))?);
    }
    for host in 1..=TIMES {
        settle(Duration::from_millis(700)).await;
        browser.value(WATCH);
        sandboxes.push(testbed.attach(host, "bench", &format!("on-{host}")).await);
        event_delays.push(time(&browser.value("window.next"))?);
    }
    drop(browser);
    let mut doctor = Vec::new();
    for _ in 0..TIMES {
        settle(Duration::from_secs(2)).await;
        let begin = Instant::now();
        let ran = testbed.hosts[0].weft(&["doctor", "--cluster", "--verbose"]);
        doctor.push(begin.elapsed());
        let is_complete = ran.stdout.contains(&format!("on {HOSTS} nodes"))
            && !ran.stdout.contains("are missing");
        anyhow::ensure!(is_complete, "{ran:?}");
    }
    Ok(vec![
        row("first paint of the page, 100 hosts", 300, &painted),
        row("  an event of another host until it is on the page", 200, &event_delays),
        row("`weft doctor --cluster`, 100 hosts", 3000, &doctor),
    ])
}

/// Times how fast the web UI shows a blocked tunnel between two hosts. The UI is open on a third
/// host.
async fn dead_tunnel() -> anyhow::Result<Row> {
    let testbed = Testbed::cluster(TUNNEL_HOSTS).await;
    testbed.hosts[0].client.create_network(&NetworkCreate::named("bench")).await?;
    let page = Page::of(&testbed.hosts[0]);
    let mut browser = Browser::start();
    browser.open(&page.address().replace('#', "#/hosts?"));
    let mut delays = Vec::new();
    for peer in 2..7 {
        browser.until("topology.innerText && !/Checking|tunnel/.test(problems.innerText)");
        settle(Duration::from_millis(1700) * peer).await;
        let to = testbed.hosts[peer as usize].address();
        let rule =
            format!("type filter hook output priority 0; ip daddr {to} udp dport 4789 drop;");
        testbed.hosts[1].run("nft", &[&format!("table ip wall {{ chain out {{ {rule} }}; }}")]);
        let begin = Instant::now();
        browser.shows("Failing tunnels: h2");
        delays.push(begin.elapsed());
        testbed.hosts[1].run("nft", &["delete table ip wall"]);
    }
    Ok(row("a dead tunnel of two other hosts until it is on the page, 10 hosts", 15_000, &delays))
}

fn row(what: &str, target_ms: u128, times: &[Duration]) -> Row {
    let met = times.iter().all(|time| time.as_millis() <= target_ms);
    Row::judged(what, &format!("<= {target_ms} ms"), spread(times), met)
}

fn time(ms: &Value) -> anyhow::Result<Duration> {
    Ok(Duration::try_from_secs_f64(ms.as_f64().context("the browser returned no time")? / 1000.0)?)
}
