//! How long egress is down after another program removes rules, routes or links.

use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::runtime::Runtime;
use weft_planner::names;
use weft_tests::testbed::{Testbed, with_subnets};

use crate::bed::settle;
use crate::table::{Row, spread};

const TIMES: usize = 3;
const TARGET: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_secs(2);

/// Runs the benchmark on its own thread, because the benchmark blocks on external commands.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let both = async || {
        let mut rows = on_host("100 networks", 100, 1).await?;
        rows.extend(on_host("300 endpoints", 1, 300).await?);
        Ok(rows)
    };
    tokio::task::spawn_blocking(move || Runtime::new()?.block_on(both())).await?
}

async fn on_host(size: &str, networks: u8, endpoints_each: u16) -> anyhow::Result<Vec<Row>> {
    let mut testbed = Testbed::cluster(1).await;
    let outside = testbed.add_host().await;
    let (host, outside) = (&testbed.hosts[0], [testbed.hosts[outside].address()]);
    let mut attached = Vec::new();
    for number in 0..networks {
        let request = with_subnets(&format!("n{number}"), &[&format!("10.{number}.0.0/16")]);
        let network = host.client.create_network(&request).await?;
        for endpoint in 0..endpoints_each {
            attached.push(testbed.attach(0, &network.name, &format!("e{endpoint}")).await);
        }
    }
    // The agent repairs networks in the order of their IDs. Measure the network that is repaired
    // last.
    let last = attached.iter().max_by_key(|(_, endpoint)| endpoint.network_id);
    let (sandbox, endpoint) = last.context("no endpoint was attached")?;
    let network = names::namespace(endpoint.network_id);
    let pin = host.run_dir().join("netns").join(&network);
    let port = names::port(endpoint.id);
    let mut rows = Vec::new();
    for (what, script) in [
        ("ruleset flushed", "nft flush ruleset"),
        ("routing rule deleted", "ip rule del priority 7948"),
        ("routes flushed", "ip route flush table 7950"),
        ("egress link deleted", &format!("ip link del {network}")),
        ("port set down", &format!("nsenter --net={} ip link set {port} down", pin.display())),
    ] {
        let mut times = Vec::new();
        for _ in 0..TIMES {
            settle(PAUSE).await;
            sandbox.reaches(&outside).await;
            let begin = Instant::now();
            host.run("sh", &["-ec", script]);
            sandbox.reaches(&outside).await;
            times.push(begin.elapsed());
        }
        let met = times.iter().all(|time| *time <= TARGET);
        let metric = format!("repair with {size}: {what}");
        rows.push(Row::judged(&metric, "<= 1,000 ms", spread(&times), met));
    }
    Ok(rows)
}
