//! Measures how fast a real browser shows the web UI, and shows an event from another host.

use std::time::Duration;

use anyhow::Context;
use serde_json::Value;
use tokio::runtime::Runtime;
use weft_api::control::NetworkCreate;
use weft_tests::testbed::{Browser, Page, Testbed, Underlay};

use crate::bed::settle;
use crate::table::{Row, spread};

const HOSTS: usize = 100;
const TIMES: usize = 10;
const PAINT: &str = "performance.getEntriesByName('first-contentful-paint')";
/// Measures from the next endpoint event's timestamp to the frame that shows it.
const WATCH: &str = "void (window.next = new Promise((done) => new MutationObserver(() => {
    const line = document.querySelector('#events li');
    const at = Date.parse(line.querySelector('time').dateTime);
    if (line.textContent.includes('joined')) requestAnimationFrame(() => done(Date.now() - at));
}).observe(document.getElementById('events'), { childList: true })))";

/// Runs on its own thread, because it blocks on the browser.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    tokio::task::spawn_blocking(|| Runtime::new()?.block_on(of_a_hundred())).await?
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
        browser.open(&page.address());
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
    let row = |what, target_ms: u128, times: &[Duration]| {
        let met = times.iter().all(|time| time.as_millis() <= target_ms);
        Row::judged(what, &format!("<= {target_ms} ms"), spread(times), met)
    };
    Ok(vec![
        row("first paint of the page, 100 hosts", 300, &painted),
        row("  an event of another host until it is on the page", 200, &event_delays),
    ])
}

fn time(ms: &Value) -> anyhow::Result<Duration> {
    Ok(Duration::try_from_secs_f64(ms.as_f64().context("the browser returned no time")? / 1000.0)?)
}
