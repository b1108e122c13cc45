//! Measures how long `weft trace` takes when a fault makes it wait for timeouts.

use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use weft_api::control::{NetworkCreate, TraceReport};
use weft_tests::testbed::{Cut, Testbed, addresses};

use crate::table::{Row, spread};

const TIMES: usize = 3;
const TARGET: Duration = Duration::from_secs(2);

/// Runs on its own thread, because it blocks on commands.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    tokio::task::spawn_blocking(|| Runtime::new()?.block_on(fault_by_fault())).await?
}

async fn fault_by_fault() -> anyhow::Result<Vec<Row>> {
    let mut testbed = Testbed::cluster(2).await;
    testbed.hosts[0].client.create_network(&NetworkCreate::named("bench")).await?;
    let (near, _) = testbed.attach(0, "bench", "near").await;
    let (far, endpoint) = testbed.attach(1, "bench", "far").await;
    near.reaches(&addresses(&endpoint)).await;
    let mut rows = vec![timed(&testbed, "`weft trace` without a fault", None)?];
    let inside = format!("--net={}", far.text());
    let nft = |rules| testbed.hosts[1].run("nsenter", &[&inside, "nft", rules]);
    nft("add table ip wall { chain in { type filter hook input priority 0; drop; }; }");
    rows.push(timed(&testbed, "  a firewall in the container", Some("firewall"))?);
    nft("delete table ip wall");
    let cuts = [
        ("  a closed port", Cut::Port(4789)),
        ("  a narrow path", Cut::Longer(1, 1400)),
        ("  three packets in ten are lost", Cut::Loss(30)),
    ];
    for (what, cut) in cuts {
        testbed.cut(&[cut]);
        rows.push(timed(&testbed, what, Some("underlay"))?);
    }
    testbed.cut(&[]);
    testbed.hosts[1].kill();
    rows.push(timed(&testbed, "  an agent that has just died", Some("agent"))?);
    testbed.hosts[0].freeze();
    rows.push(timed(&testbed, "  this host's agent stands still", Some("agent"))?);
    testbed.hosts[0].kill();
    testbed.cut(&[Cut::Both(1)]);
    rows.push(timed(&testbed, "  no agent here, and a host cut off", Some("underlay"))?);
    Ok(rows)
}

fn timed(testbed: &Testbed, what: &str, hop: Option<&str>) -> anyhow::Result<Row> {
    let mut times = Vec::new();
    for _ in 0..TIMES {
        let begin = Instant::now();
        let ran = testbed.hosts[0].weft_there(&["trace", "near", "far", "--json"]);
        times.push(begin.elapsed());
        let report: TraceReport = serde_json::from_str(&ran.stdout)?;
        let named = report.fault.as_ref().map(|fault| fault.hop.as_str());
        anyhow::ensure!(named == hop, "{what}: {}", report.verdict);
    }
    let met = times.iter().all(|time| *time <= TARGET);
    Ok(Row::judged(what, "<= 2,000 ms", spread(&times), met))
}
