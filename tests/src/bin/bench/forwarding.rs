//! Measures the CPU time that the agent and its resolver spend on a DNS query.

use std::net::{Ipv4Addr, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::Context;
use weft_datapath::kernel::namespace::run_in;
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::{Docker, Host, PATIENCE, Testbed};

use crate::process::cpu_with_resolver;
use crate::table::Row;

const ROUNDS: usize = 9;
/// Sequential queries in each round.
const QUERIES: u32 = 500;
const TARGET: Duration = Duration::from_micros(100);

/// Runs the benchmark on its own thread, because the benchmark blocks on `docker` commands.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let all = async || anyhow::Ok(vec![to_engine().await?, to_name_server().await?]);
    tokio::task::spawn_blocking(move || tokio::runtime::Runtime::new()?.block_on(all())).await?
}

/// Only the engine knows the containers of its bridge networks.
async fn to_engine() -> anyhow::Result<Row> {
    let docker = Docker::cluster(1).await;
    let engine = &docker.engines[0];
    engine.create_network("blue", &["--subnet", "10.97.0.0/24"]);
    engine.docker(&["network", "create", "bridged"]).done();
    let other = engine.run(&["--name=other", "--network=bridged"]);
    // The engine would answer for the container's name, which is also in the bridge network.
    let web = engine.run(&["--name=client", "--network=blue", "--network-alias=web"]);
    engine.docker(&["network", "connect", "bridged", "client"]).done();
    let client = Client::inside(web.sandbox().namespace(), SERVER, None)?;
    let row = compare(&docker.testbed.hosts[0], &client, "Docker's DNS server");
    web.remove();
    other.remove();
    row
}

async fn to_name_server() -> anyhow::Result<Row> {
    let testbed = Testbed::configured(1, "name_servers = \"127.0.0.1\"").await;
    let host = &testbed.hosts[0];
    host.weft(&["network", "create", "blue"]).done();
    let web = testbed.container(0, "web", "blue");
    let server = run_in(&host.namespace, || UdpSocket::bind((Ipv4Addr::LOCALHOST, 53)))??;
    server.set_read_timeout(Some(PATIENCE))?;
    thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, from)) = server.recv_from(&mut query) {
            drop(server.send_to(&weft_names::deny(&query[..length]).unwrap_or_default(), from));
        }
    });
    compare(host, &Client::inside(web.namespace(), SERVER, None)?, "a name server")
}

/// Alternates between a name that Weft forwards and one that it answers, and reports the medians.
fn compare(host: &Host, client: &Client, server: &str) -> anyhow::Result<Row> {
    let mut costs = [("other", Vec::new()), ("web", Vec::new())];
    for _ in 0..ROUNDS {
        for (name, rounds) in &mut costs {
            let before = cpu_with_resolver(host.namespace.inode())?;
            for _ in 0..QUERIES {
                client.ask(name, PATIENCE)?.with_context(|| format!("no answer for `{name}`"))?;
            }
            rounds
                .push(cpu_with_resolver(host.namespace.inode())?.saturating_sub(before) / QUERIES);
        }
    }
    let [forwarded, own] = costs.map(|(_, mut rounds)| *rounds.select_nth_unstable(ROUNDS / 2).1);
    let metric = format!("CPU time of a DNS query forwarded to {server}");
    let measured = format!("{} µs", forwarded.as_micros());
    let row = Row::judged(&metric, "<= 100 µs", measured, forwarded <= TARGET);
    Ok(row.against(format!("answered by Weft: {} µs", own.as_micros())))
}
