//! Measures how long `weft trace` takes when a fault makes it wait for timeouts.

use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use weft_agent_client::views::PathReport;
use weft_api::control::NetworkCreate;
use weft_tests::testbed::{Cut, Server, Testbed, addresses};

use crate::table::{Row, spread};

const TIMES: usize = 5;
const TARGET: Duration = Duration::from_secs(2);
const TARGET_WITH_LOSS: Duration = Duration::from_secs(5);

/// Runs the benchmark on its own thread, because the benchmark blocks on external commands.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    tokio::task::spawn_blocking(|| Runtime::new()?.block_on(fault_by_fault())).await?
}

async fn fault_by_fault() -> anyhow::Result<Vec<Row>> {
    let mut testbed = Testbed::cluster(2).await;
    testbed.hosts[0].client.create_network(&NetworkCreate::named("bench")).await?;
    let (near, _) = testbed.attach(0, "bench", "near").await;
    let (far, endpoint) = testbed.attach(1, "bench", "far").await;
    near.reaches(&addresses(&endpoint)).await;
    let _server = Server::tcp(far.namespace(), "0.0.0.0:80");
    let mut rows = vec![timed(&testbed, "`weft trace` to a port, without a fault", None, TARGET)?];
    let inside = format!("--net={}", far.text());
    let nft = |rules| testbed.hosts[1].run("nsenter", &[&inside, "nft", rules]);
    nft("add table ip wall { chain in { type filter hook input priority 0; drop; }; }");
    rows.push(timed(&testbed, "  a firewall in the container", Some("firewall"), TARGET)?);
    nft("delete table ip wall");
    let cuts = [
        ("  a closed VXLAN port", Cut::Port(4789), TARGET),
        ("  a narrow path", Cut::Longer(1, 1400), TARGET),
        ("  30 % packet loss", Cut::Loss(30), TARGET_WITH_LOSS),
    ];
    for (what, cut, target) in cuts {
        testbed.cut(&[cut]);
        rows.push(timed(&testbed, what, Some("underlay"), target)?);
    }
    testbed.cut(&[]);
    testbed.hosts[1].kill();
    rows.push(timed(&testbed, "  an agent that has just died", Some("agent"), TARGET)?);
    testbed.hosts[0].freeze();
    rows.push(timed(&testbed, "  this host's agent is stalled", Some("agent"), TARGET)?);
    testbed.hosts[0].kill();
    testbed.cut(&[Cut::Both(1)]);
    rows.push(timed(&testbed, "  no agent here, and a host cut off", Some("underlay"), TARGET)?);
    Ok(rows)
}

fn timed(
    testbed: &Testbed,
    what: &str,
    hop: Option<&str>,
    target: Duration,
) -> anyhow::Result<Row> {
    let mut times = Vec::new();
    for _ in 0..TIMES {
        let begin = Instant::now();
        let ran = testbed.hosts[0].weft_there(&["trace", "near", "far:80", "--json"]);
        times.push(begin.elapsed());
        let report: PathReport = serde_json::from_str(&ran.stdout)?;
        let named = report.fault.as_ref().map(|fault| fault.hop.id());
        anyhow::ensure!(named == hop, "{what}: {}", report.verdict);
    }
    let met = times.iter().all(|time| *time <= target);
    Ok(Row::judged(what, &format!("<= {} s", target.as_secs()), spread(&times), met))
}
