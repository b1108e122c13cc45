//! Measures DNS in containers: query latency, and the time until a new container resolves.

use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::runtime::Runtime;
use weft_agent_lab::Quantiles;
use weft_api::control::{
    AttachmentAdd, AttachmentAddresses, AttachmentKey, AttachmentRef, NamedAttachmentAdd,
    NetworkCreate,
};
use weft_datapath::firewall::dns_redirect::MARK;
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::{Container, Docker};

use crate::docker::run;
use crate::process::resident_with_resolver_kib;
use crate::table::{Row, short, spread};

/// Queries of each kind.
const LOOKUPS: usize = 1000;
/// The number of containers started to measure how soon a new container's name resolves.
const RUNS: usize = 12;
/// Timeout for a response, and for a new name to resolve.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Retry interval for a name that does not resolve yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);
const NETWORK: &str = "bench-names";
/// The number of DNS names in the large network.
const MANY: usize = 10_000;
/// The number of DNS names per container in the large network.
const NAMES_EACH: usize = 50;

/// Runs the benchmark on its own thread, because the benchmark blocks on `docker` commands.
pub(crate) async fn measure() -> anyhow::Result<Vec<Row>> {
    let work = || Runtime::new()?.block_on(on_engines());
    tokio::task::spawn_blocking(work).await?
}

async fn on_engines() -> anyhow::Result<Vec<Row>> {
    let mut docker = Docker::cluster(2).await;
    for engine in &docker.engines {
        engine.create_network(NETWORK, &["--subnet", "10.97.0.0/24"]);
    }
    let there = docker.engines[0].run(&["--name=there", "--network", NETWORK]);
    let here = docker.engines[1].run(&["--name=here", "--network", NETWORK]);
    let sandbox = here.sandbox();
    let asks = Client::inside(sandbox.namespace(), SERVER, None)?;
    let asks_engine = Client::inside(sandbox.namespace(), SERVER, Some(MARK))?;
    finds(&asks, "there")?;
    let (mut ours, mut engines) = (Vec::new(), Vec::new());
    for _ in 0..LOOKUPS {
        // Alternate between Weft's and the engine's DNS server, so that both are measured under the
        // same load. Query the engine for a container on this host, because it knows no remote
        // containers.
        ours.push(ask(&asks, "there")?);
        engines.push(ask(&asks_engine, "here")?);
    }
    let (p50, engine) = (Quantiles::of(ours.clone()).p50, Quantiles::of(engines.clone()).p50);
    let lookup = Row::judged(
        "lookup of another host's container",
        "p50 <= 0.2 ms, and no slower than the engine's own",
        spread(&ours),
        p50 <= 0.2 && p50 <= engine,
    );
    let ratio = format!("the engine's own: {} ms", short(engine));
    let mut times = Vec::new();
    for number in 0..RUNS {
        let name = format!("new-{number}");
        let returned = run(&docker.engines[0], &name, &["--network", NETWORK])?;
        finds(&asks, &name)?;
        times.push(returned.elapsed());
        docker.engines[0].container(&name).remove();
    }
    let max = Quantiles::of(times.clone()).max;
    let metric = "docker run returned on host A to found by name on host B";
    let found = Row::judged(metric, "<= 50 ms", spread(&times), max <= 50.0);
    let many = with_many(&mut docker, &asks).await?;
    drop(sandbox);
    [here, there].iter().for_each(Container::remove);
    Ok([vec![lookup.against(ratio), found], many].concat())
}

/// Adds many names on a third host, and measures another host's memory and query latency.
async fn with_many(docker: &mut Docker, asks: &Client) -> anyhow::Result<Vec<Row>> {
    let third = docker.testbed.add_host().await;
    docker.testbed.hosts[third].start(&[]);
    docker.testbed.hosts[third].answers().await;
    docker.testbed.join(third).await;
    let third = &docker.testbed.hosts[third].client;
    let resident = || resident_with_resolver_kib(docker.testbed.hosts[1].namespace.inode());
    let before = resident()?;
    let mut sandboxes = Vec::new();
    for container in 0..MANY / NAMES_EACH {
        let sandbox = docker.testbed.sandbox(&format!("many-{container}"));
        let names = (0..NAMES_EACH).map(|number| many(container * NAMES_EACH + number));
        let key = AttachmentKey { container_id: many(container), ifname: "eth0".to_owned() };
        let attachment = AttachmentAdd {
            network: NetworkCreate::named(NETWORK.to_owned()),
            key: key.clone(),
            configuration: String::new(),
            netns: sandbox.text().to_owned(),
            addresses: AttachmentAddresses::default(),
            mac: None,
            bandwidth: None,
        };
        let request = NamedAttachmentAdd { attachment, names: names.collect() };
        third.add_named_attachment(&request).await?;
        sandboxes.push((sandbox, key));
    }
    finds(asks, &many(MANY - 1))?;
    let after = resident()?;
    let times = (0..LOOKUPS).map(|number| ask(asks, &many(number * 7 % MANY)));
    let times = times.collect::<anyhow::Result<Vec<_>>>()?;
    let p50 = Quantiles::of(times.clone()).p50;
    for (_, key) in sandboxes {
        let (network, configuration) = (NETWORK.to_owned(), String::new());
        third.delete_attachment(&AttachmentRef { network, configuration, key }).await?;
    }
    let more = after.saturating_sub(before).div_ceil(1024);
    let metric = "10,000 names in a network: agent and resolver of another host";
    let memory = Row::judged(metric, "<= 20 MB", format!("{more} MB more"), more <= 20);
    let before = format!("{} MB before", before.div_ceil(1024));
    let lookup =
        Row::judged("  lookup of one of them", "p50 <= 0.2 ms", spread(&times), p50 <= 0.2);
    Ok(vec![memory.against(before), lookup])
}

fn many(number: usize) -> String {
    format!("many-{number}")
}

fn ask(client: &Client, name: &str) -> anyhow::Result<Duration> {
    let answer = client.ask(name, TIMEOUT)?.with_context(|| format!("no answer for `{name}`"))?;
    anyhow::ensure!(!answer.addresses.is_empty(), "`{name}` has no address");
    Ok(answer.took)
}

/// Retries until a name resolves. Until then the engine forwards the query to upstream servers,
/// which may never respond.
fn finds(client: &Client, name: &str) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while client.ask(name, RETRY_INTERVAL)?.is_none_or(|answer| answer.addresses.is_empty()) {
        anyhow::ensure!(Instant::now() < deadline, "`{name}` was not found");
    }
    Ok(())
}
