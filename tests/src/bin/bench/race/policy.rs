//! The cost of network policies against a network without them, and the time that a change takes.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::Context;
use weft_agent_client::policy::{ApplyRequest, file};
use weft_tests::testbed::policy::{Sender, Sink};
use weft_tests::testbed::{Host, Testbed, knows};

use super::contenders::{self, NETWORK};
use super::cpu_time;
use super::ratios::Quartiles;
use crate::table::{Row, short};

/// The large setup has this many policies, each with `RULES_EACH` rules.
const POLICIES: u32 = 20;
const RULES_EACH: u32 = 5000;
const ADDRESSES: u32 = 10_000;
const CHANGES: usize = 21;

/// Runs the benchmark on a separate thread, because it keeps that thread busy.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let both = || async { Ok([changes().await?, traffic().await?].concat()) };
    tokio::task::spawn_blocking(move || tokio::runtime::Runtime::new()?.block_on(both())).await?
}

/// Applies a policy, and returns the time until all nodes have confirmed it.
async fn apply(host: &Host, name: &str, rules: &str) -> anyhow::Result<Duration> {
    let text =
        format!("network: {NETWORK}\nisolate: {{ingress: all, egress: all}}\nallow: [{rules}]");
    let request = ApplyRequest {
        policy: file::parse(&text, Some(name))?,
        dry_run: false,
        before_network: false,
    };
    let start = Instant::now();
    let applied = host.client.apply_policy(&request).await?;
    anyhow::ensure!(applied.pending.is_empty(), "{:?}", applied.pending);
    Ok(start.elapsed())
}

async fn traffic() -> anyhow::Result<Vec<Row>> {
    let (_plain_hosts, plain) = contenders::weft(&[]).await?;
    let (beside_hosts, beside) = contenders::weft(&[]).await?;
    beside_hosts.hosts[0].weft(&["network", "create", "other"]).done();
    knows(&beside_hosts.hosts[1].client, "other").await;
    let _others = [0, 1].map(|host| beside_hosts.container(host, &format!("o{host}"), "other"));
    beside_hosts.hosts[0].enforce("network: other\nisolate: {ingress: all}");
    let (small_hosts, small) = contenders::weft(&[]).await?;
    let (large_hosts, large) = contenders::weft(&[]).await?;
    let rule = "{from: name:near, to: name:far, ports: [1024-65535, 1024-65535/udp]}";
    apply(&small_hosts.hosts[0], "pair", rule).await?;
    for policy in 0..POLICIES {
        let rules = (policy * RULES_EACH..(policy + 1) * RULES_EACH).map(|number| {
            let (from, port) =
                (Ipv4Addr::from(0xcb00_0000 + number % ADDRESSES), 1 + number % 59_999);
            format!("{{from: {from}, to: name:far, ports: {port}}}")
        });
        apply(&large_hosts.hosts[0], &format!("p{policy}"), &rules.collect::<Vec<_>>().join(","))
            .await?;
    }
    let took = apply(&large_hosts.hosts[0], "pair", rule).await?;
    let paths = [
        ("a cluster without policies", &plain),
        ("beside a network with a policy", &beside),
        ("with a policy", &small),
        ("with 100,000 rules", &large),
    ];
    let times = cpu_time::measure(&paths).await?;
    let mut rows = Vec::new();
    for (index, target) in [(1, 1.02), (2, 1.15), (3, 1.15)] {
        let ratios = times[index].ratios_to(&times[0]);
        let metric = format!("datagram / request / connection, {}", paths[index].0);
        let met = ratios.iter().all(|ratio| *ratio <= target);
        let row = Row::judged(&metric, &format!("<= {target}"), cpu_time::text(&ratios), met);
        rows.push(row.against(paths[0].0.to_owned()));
    }
    let result = format!("{} ms", short(took.as_secs_f64() * 1e3));
    rows.push(Row::informational("a policy change beside 100,000 rules, on two nodes", result));
    Ok(rows)
}

async fn changes() -> anyhow::Result<Vec<Row>> {
    let testbed = Testbed::cluster(3).await;
    testbed.hosts[0].weft(&["network", "create", NETWORK]).done();
    knows(&testbed.hosts[2].client, NETWORK).await;
    let [_, client, server] = [0, 1, 2].map(|n| testbed.container(n, &format!("c{n}"), NETWORK));
    let mut sink = Sink::on(server.namespace(), 53);
    let sender = Sender::start(client.namespace(), server.at(53), ("", Duration::from_millis(1)));
    let (mut confirmed, mut ended) = (Vec::new(), Vec::new());
    for _ in 0..CHANGES {
        confirmed.push(apply(&testbed.hosts[0], "p", "{from: name:c1, to: name:c2}").await?);
        let before = sink.count("");
        sink.receives("", before + 20).await;
        let last_arrival = async {
            let (start, mut last, mut count) = (Instant::now(), Duration::ZERO, 0);
            while start.elapsed() < last + Duration::from_millis(200) {
                tokio::time::sleep(Duration::from_millis(1)).await;
                if std::mem::replace(&mut count, sink.received().len()) != count {
                    last = start.elapsed();
                }
            }
            last
        };
        let (applied, last) = tokio::join!(apply(&testbed.hosts[0], "p", ""), last_arrival);
        confirmed.push(applied?);
        ended.push(last);
    }
    sender.end();
    let row = |metric, times: Vec<Duration>, target: f64| {
        let times = times.iter().map(|time| time.as_secs_f64() * 1e3).collect();
        let times = Quartiles::of(times).context("there are changes")?;
        let (bound, result) = (format!("<= {target} ms"), format!("{} ms", times.text()));
        anyhow::Ok(Row::judged(metric, &bound, result, times.median <= target))
    };
    Ok(vec![
        row("a policy change, until three nodes confirm it", confirmed, 100.0)?,
        row("a policy change, until a revoked flow's last packet", ended, 1000.0)?,
    ])
}
