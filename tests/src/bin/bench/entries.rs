//! Measures the propagation latency of table entries, and the memory that many entries use.

use std::collections::BTreeMap;
use std::fs::File;
use std::time::{Duration, Instant};

use anyhow::Context;
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use weft_agent_client::client::Client;
use weft_api::control::{EntryCreate, TableValue, WatchQuery};

use crate::addresses::write_page;
use crate::bed::{Fixture, Fixtures, settle};
use crate::joining;
use crate::process::Usage;
use crate::table::{Row, short, spread};

const NODES: u32 = 3;
pub(crate) const TABLE: &str = "bench";
/// The number of writes that are measured one at a time.
const SINGLE: usize = 400;
/// Pause between single writes, so that they are not batched.
const PAUSE: Duration = Duration::from_millis(15);
/// Entries written at once.
const BURST: usize = 1_000;
/// Target for a burst to reach all nodes.
const BURST_MAX: Duration = Duration::from_millis(150);
/// Number of bursts.
const BURSTS: usize = 3;
/// Final table size.
const MANY: usize = 10_000;
/// Concurrent calls; the control socket allows 256.
const AT_ONCE: usize = 128;
/// The size of each written value, which is close to the size of a real endpoint's record.
const VALUE_BYTES: usize = 64;
/// Timeout for each watch event.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The arrival of an entry on a watching node.
struct Arrival {
    at: Instant,
    key: String,
}

pub(crate) async fn measure(beds: &Fixtures) -> anyhow::Result<Vec<Row>> {
    let bed = beds.make(NODES).await?;
    settle(Duration::from_secs(2)).await;
    let (mut seen, watchers) = watch(&bed).await?;
    let Single { visible: single, calls, plain } = one_by_one(&bed, &mut seen).await?;
    let mut rows = vec![
        Row::judged(
            "write to visible on the other 2 nodes",
            "p50 <= 2, p99 <= 100 ms",
            spread(&single),
            is_within(&single, 2.0, 100.0),
        )
        .against("Docker Swarm about 130 ms [1]".to_owned()),
        Row::informational("  of it, until the writer's own call returns", spread(&calls))
            .against(format!("4 KiB write and fdatasync: {}", spread(&plain))),
    ];
    rows.extend(bursts(&bed, &mut seen).await?);
    drop(watchers);
    rows.push(many(&bed).await?);
    beds.sweep().await;
    rows.extend(joining::measure(beds).await?);
    Ok(rows)
}

fn is_within(times: &[Duration], p50: f64, p99: f64) -> bool {
    let spread = weft_agent_lab::Quantiles::of(times.to_vec());
    spread.p50 <= p50 && spread.p99 <= p99
}

/// Watches the table on all nodes but the first.
async fn watch(bed: &Fixture) -> anyhow::Result<(mpsc::UnboundedReceiver<Arrival>, JoinSet<()>)> {
    #[expect(clippy::disallowed_methods, reason = "a full queue would delay the measurement")]
    let (sender, seen) = mpsc::unbounded_channel();
    let mut watchers = JoinSet::new();
    for client in &bed.clients[1..] {
        let query = WatchQuery { table: Some(TABLE.to_owned()) };
        let mut events = client.watch(bed.network(), &query).await?;
        let sender = sender.clone();
        watchers.spawn(async move {
            while let Ok(Some(event)) = events.next().await {
                // The receiver is dropped when the benchmark ends.
                let _ = sender.send(Arrival { at: Instant::now(), key: event.key });
            }
        });
    }
    Ok((seen, watchers))
}

pub(crate) fn entry(key: String) -> EntryCreate {
    EntryCreate { key, value: TableValue::Text("v".repeat(VALUE_BYTES)) }
}

/// Timings of single writes.
#[derive(Default)]
struct Single {
    /// Times until the entry was visible on the last node.
    visible: Vec<Duration>,
    /// Times until the writer's call returned.
    calls: Vec<Duration>,
    /// Baseline disk writes, interleaved with the entry writes.
    plain: Vec<Duration>,
}

async fn one_by_one(
    bed: &Fixture,
    seen: &mut mpsc::UnboundedReceiver<Arrival>,
) -> anyhow::Result<Single> {
    let others = bed.clients.len() - 1;
    let mut times = Single::default();
    let mut file = File::create(bed.standing.directory.join("plain"))?;
    for number in 0..SINGLE {
        let key = format!("single-{number}");
        let begin = Instant::now();
        bed.clients[0].create_entry(bed.network(), TABLE, &entry(key.clone())).await?;
        times.calls.push(begin.elapsed());
        let mut last = begin;
        for _ in 0..others {
            let event = timeout(EVENT_TIMEOUT, seen.recv()).await?.context("the watches ended")?;
            anyhow::ensure!(event.key == key, "`{}` in place of `{key}`", event.key);
            last = last.max(event.at);
        }
        times.visible.push(last - begin);
        tokio::time::sleep(PAUSE / 2).await;
        times.plain.push(tokio::task::block_in_place(|| write_page(&mut file))?);
        tokio::time::sleep(PAUSE / 2).await;
    }
    Ok(times)
}

async fn bursts(
    bed: &Fixture,
    seen: &mut mpsc::UnboundedReceiver<Arrival>,
) -> anyhow::Result<Vec<Row>> {
    let others = bed.clients.len() - 1;
    let (mut visible, mut calls) = (Vec::new(), Vec::new());
    for round in 0..BURSTS {
        let keys = (0..BURST).map(|number| format!("burst-{round}-{number}")).collect();
        let begin = Instant::now();
        let (client, network) = (bed.clients[0].clone(), bed.network().to_owned());
        let writing = tokio::spawn(write_all(client, network, keys));
        let mut sights: BTreeMap<String, usize> = BTreeMap::new();
        let mut last = begin;
        for _ in 0..BURST * others {
            let event = timeout(EVENT_TIMEOUT, seen.recv()).await?.context("the watches ended")?;
            *sights.entry(event.key).or_default() += 1;
            last = last.max(event.at);
        }
        anyhow::ensure!(sights.len() == BURST, "{} of {BURST} keys came", sights.len());
        calls.push(writing.await?? - begin);
        visible.push(last - begin);
        settle(Duration::from_secs(1)).await;
    }
    let worst = visible.iter().max().copied().unwrap_or_default();
    Ok(vec![
        Row::judged(
            "1,000 entries written at once, visible everywhere",
            "<= 150 ms",
            spread(&visible),
            worst <= BURST_MAX,
        )
        .against("Docker Swarm about 12,000 ms [1]".to_owned()),
        Row::informational("  of it, until the writer's 1,000 calls have returned", spread(&calls)),
    ])
}

/// Writes all keys concurrently, and returns the time of the last response.
pub(crate) async fn write_all(
    client: Client,
    network: String,
    keys: Vec<String>,
) -> anyhow::Result<Instant> {
    let calls = keys.into_iter().map(|key| {
        let (client, network) = (&client, &network);
        async move { client.create_entry(network, TABLE, &entry(key)).await }
    });
    let mut calls = stream::iter(calls).buffer_unordered(AT_ONCE);
    while let Some(written) = calls.next().await {
        written?;
    }
    Ok(Instant::now())
}

/// Fills the table to [`MANY`] entries and measures the agents' memory.
async fn many(bed: &Fixture) -> anyhow::Result<Row> {
    let agents = bed.agents()?;
    let resident = || -> anyhow::Result<Vec<u64>> {
        agents.iter().map(|&pid| Ok(Usage::of(pid)?.resident_kib)).collect()
    };
    let before = resident()?;
    let there = bed.clients[0].entries(bed.network(), TABLE).await?.len();
    let missing = MANY - there;
    let writing = bed.clients.iter().enumerate().map(|(host, client)| {
        let share = missing / 3 + usize::from(host < missing % 3);
        let keys = (0..share).map(|number| format!("many-{host}-{number}")).collect();
        write_all(client.clone(), bed.network().to_owned(), keys)
    });
    for written in futures_util::future::join_all(writing).await {
        written?;
    }
    let deadline = Instant::now() + EVENT_TIMEOUT;
    for client in &bed.clients {
        loop {
            let tables = client.tables(bed.network()).await?;
            if tables.iter().any(|table| table.name == TABLE && table.entries == MANY as u64) {
                break;
            }
            anyhow::ensure!(Instant::now() < deadline, "10,000 entries are not on all nodes");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    settle(Duration::from_secs(10)).await;
    let after = resident()?;
    let mebibytes = |kib: &[u64]| -> Vec<String> {
        kib.iter().map(|&kib| short(kib as f64 / 1024.0)).collect()
    };
    let most = after.iter().max().copied().unwrap_or(u64::MAX);
    Ok(Row::judged(
        "resident memory with 10,000 entries, each of 3 agents",
        "<= 50 MB",
        format!("{} MiB", mebibytes(&after).join(" / ")),
        most * 1024 <= 50_000_000,
    )
    .against(format!("before: {} MiB", mebibytes(&before).join(" / "))))
}
