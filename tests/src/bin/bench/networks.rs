//! The CPU time of an agent and its resolver with 20 and with 200 networks. Each network has one
//! endpoint on each of three hosts.
//!
//! The hosts share the kernel's lists of neighbours, sysctls and `tc` blocks, so the peers' devices
//! add to the agent's system time. With `WEFT_BENCH_SMALL`, the peers stay at 20 networks.

use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use weft_api::control::NetworkCreate;
use weft_tests::testbed::{Testbed, knows};

use crate::bed::settle;
use crate::process::cpu_with_resolver;
use crate::table::{Row, short};

const HOSTS: usize = 3;
const FEW: usize = 20;
const MANY: usize = 200;
const ATTACHES: usize = 40;
/// The time for the work that follows the response to an attach.
const ATTACH_PAUSE: Duration = Duration::from_millis(50);
/// The time for background work to end, and for a replaced resolver to exit.
const SETTLE_TIME: Duration = Duration::from_secs(8);
/// Twice the longest interval between scans.
const IDLE_TIME: Duration = Duration::from_secs(61);

/// Runs the benchmark on its own thread, because the testbed blocks on processes.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    tokio::task::spawn_blocking(|| Runtime::new()?.block_on(rows())).await?
}

async fn rows() -> anyhow::Result<Vec<Row>> {
    let mut testbed = Testbed::cluster(HOSTS).await;
    let (mut attached, mut attach_ms) = (Vec::new(), Vec::new());
    for numbers in [0..FEW, FEW..MANY] {
        let is_alone = numbers.start > 0 && std::env::var_os("WEFT_BENCH_SMALL").is_some();
        let hosts = if is_alone { 1 } else { HOSTS };
        for name in numbers.clone().map(|number| format!("n{number}")) {
            testbed.hosts[0].client.create_network(&NetworkCreate::named(&name)).await?;
            for host in 0..hosts {
                knows(&testbed.hosts[host].client, &name).await;
                attached.push(testbed.attach(host, &name, &format!("h{host}")).await);
            }
        }
        attach_ms.push(median_attach_ms(&testbed, numbers.end).await?);
    }
    settle(SETTLE_TIME).await;
    let (before, begin) = (cpu_s(&testbed)?, Instant::now());
    settle(IDLE_TIME).await;
    let idle = (cpu_s(&testbed)? - before) / begin.elapsed().as_secs_f64() * 100.0;

    testbed.hosts[0].stop();
    let begin = Instant::now();
    testbed.hosts[0].start(&[]);
    testbed.settled().await;
    attached.push(testbed.attach(0, "n0", "restarted").await);
    let outage = begin.elapsed().as_secs_f64();
    settle(SETTLE_TIME).await;
    let (restart, ratio) = (cpu_s(&testbed)?, attach_ms[1] / attach_ms[0]);
    let row = |what, value: f64, limit: f64, unit| {
        let (target, measured) = (format!("<= {limit} {unit}"), format!("{} {unit}", short(value)));
        Row::judged(&format!("{MANY} networks: {what}"), &target, measured, value <= limit)
    };
    Ok(vec![
        row("CPU time of a restart", restart, 4.0, "s")
            .against(format!("first attach after {} s", short(outage))),
        row("idle CPU", idle, 1.5, "% of a core"),
        row("CPU time of an attach", ratio, 1.5, "times").against(format!(
            "{} ms; {} ms with {FEW}",
            short(attach_ms[1]),
            short(attach_ms[0])
        )),
    ])
}

/// The median leaves out the periodic scans, which count as idle work.
async fn median_attach_ms(testbed: &Testbed, networks: usize) -> anyhow::Result<f64> {
    let mut times = Vec::new();
    for number in 0..ATTACHES {
        let (network, name) = (format!("n{}", number % FEW), format!("e{networks}-{number}"));
        settle(ATTACH_PAUSE).await;
        let before = cpu_s(testbed)?;
        let (_sandbox, endpoint) = testbed.attach(0, &network, &name).await;
        settle(ATTACH_PAUSE).await;
        times.push((cpu_s(testbed)? - before) * 1e3);
        testbed.hosts[0].detach(&endpoint.id.to_string()).await;
    }
    times.sort_by(f64::total_cmp);
    Ok(times[ATTACHES / 2])
}

fn cpu_s(testbed: &Testbed) -> anyhow::Result<f64> {
    Ok(cpu_with_resolver(testbed.hosts[0].namespace.inode())?.as_secs_f64())
}
