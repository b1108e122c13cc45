//! The cost of services, exposed networks and published ports, against a network without them.

use anyhow::Context;
use weft_tests::testbed::{Testbed, eventually};

use super::contenders::{self, NETWORK};
use super::courses::{NamespacePair, Workload};
use super::ratios::{Quartiles, order};
use super::{BENCHMARKS, ROUNDS};
use crate::table::Row;

/// Runs the benchmark on a separate thread, because it keeps that thread busy.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let work = || tokio::runtime::Runtime::new()?.block_on(all());
    tokio::task::spawn_blocking(work).await?
}

/// Sets up a network, and runs these commands on the client's host.
async fn network_with(commands: &[String]) -> anyhow::Result<(Testbed, NamespacePair)> {
    let (testbed, lane) = contenders::weft(&[]).await?;
    for command in commands {
        testbed.hosts[0].weft(&command.split(' ').collect::<Vec<_>>()).done();
    }
    Ok((testbed, lane))
}

async fn all() -> anyhow::Result<Vec<Row>> {
    let service = format!("service create far --network {NETWORK}");
    let (_plain_hosts, plain) = network_with(&[]).await?;
    let (_published_hosts, published) = network_with(&[format!("{service} -p 8080:80")]).await?;
    let (_service_hosts, with_service) = network_with(&[service]).await?;
    let (hosts, exposed) = network_with(&[format!("expose {NETWORK}")]).await?;
    let (near, far) = (hosts.hosts[0].namespace.try_clone()?, exposed.far.try_clone()?);
    let from_host = NamespacePair { near, far, to: exposed.to };
    let lanes = [
        ("a network without services", plain, None),
        ("between containers, with a service", with_service, Some(1.03)),
        ("between containers, with a published service", published, Some(1.15)),
        ("between containers, in an exposed network", exposed, Some(1.15)),
        ("from a host to a remote container", from_host, None),
    ];
    compare(&lanes).await
}

/// Compares each lane with the first. A lane has a name, and may have a target ratio.
pub(super) async fn compare(
    lanes: &[(&str, NamespacePair, Option<f64>)],
) -> anyhow::Result<Vec<Row>> {
    for (name, lane, _) in lanes {
        eventually(name, async || lane.answers().ok()).await;
    }
    let mut rows = Vec::new();
    for benchmark in BENCHMARKS.iter().filter(|one| !matches!(one.workload, Workload::Streams(_))) {
        let mut figures = vec![Vec::new(); lanes.len()];
        for round in 0..ROUNDS {
            for number in order(lanes.len(), round) {
                figures[number].push(benchmark.workload.run(&lanes[number].1, round)?);
            }
        }
        for ((name, _, target), own) in lanes.iter().zip(&figures).skip(1) {
            let ratio = Quartiles::of_ratios(own, &figures[0]).context("there are rounds")?;
            let metric = format!("{}, {name}", benchmark.metric);
            let row = match target {
                Some(target) => {
                    let bound = format!("<= {target:.2}");
                    Row::judged(&metric, &bound, ratio.text(), ratio.median <= *target)
                }
                None => Row::informational(&metric, ratio.text()),
            };
            rows.push(row.against(lanes[0].0.to_owned()));
        }
    }
    Ok(rows)
}
