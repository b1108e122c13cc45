//! Measures how the cost of a change grows with the number of services.
//!
//! Three agents share one network. Each container backs its own service with a health check, a
//! tenth of the services are published, and a policy has one rule per service. `WEFT_SERVICES`
//! replaces the two sizes, for example with `600,2000`.

use std::net::TcpListener;
use std::time::Duration;

use anyhow::Context;
use tokio::time::{Instant, sleep_until};
use weft_agent_client::policy::{ApplyRequest, file};
use weft_api::access::Publication;
use weft_api::control::{AttachmentKey, AttachmentRef, ServiceCreate, ServiceQuery};
use weft_datapath::kernel::namespace::{Namespace, make_pinned, run_in};

use crate::bed::{Fixture, Fixtures, settle};
use crate::process::{self, Usage};
use crate::services::attach_at;
use crate::table::{Row, short};

const HOSTS: usize = 3;
const PORT: u16 = 80;
/// The number of measured changes of each kind.
const CHANGES: usize = 30;
/// The time for the changes of one kind, and for the idle measurement. It is long, because each
/// agent scans the kernel every few seconds.
const PERIOD: Duration = Duration::from_secs(30);
const AFTER_SETUP: Duration = Duration::from_secs(12);
const KINDS: [(&str, f64); 4] =
    [("service creation", 1.5), ("detach", 1.5), ("attach", 1.5), ("apply, one rule changed", 3.0)];

/// The results at one size.
struct Figures {
    /// The mean CPU time of each of [`KINDS`] in all agents and resolvers, above idle, in ms.
    costs: [f64; 4],
    /// The busiest agent's idle CPU in percent, anonymous memory in MB, and threads.
    usage: [f64; 3],
}

pub(crate) async fn measure(beds: &Fixtures) -> anyhow::Result<Vec<Row>> {
    let sizes = std::env::var("WEFT_SERVICES").unwrap_or_else(|_| "60,600".to_owned());
    let (few, many) = sizes.split_once(',').context("WEFT_SERVICES needs two sizes")?;
    let (small, large) = (beds.make(HOSTS as u32).await?, beds.make(HOSTS as u32).await?);
    let small = Workload::start(&small, few.parse()?).await?;
    let large = Workload::start(&large, many.parse()?).await?;
    settle(AFTER_SETUP).await;
    // The machine's speed drifts, so the two clusters take turns.
    let delayed = async {
        settle(PERIOD / CHANGES as u32 / 2).await;
        measure_size(&large).await
    };
    let (small, large) = tokio::try_join!(measure_size(&small), delayed)?;
    let mut rows = Vec::new();
    for (at, (kind, target)) in KINDS.into_iter().enumerate() {
        let (before, cost) = (small.costs[at], large.costs[at]);
        let (metric, ratio) = (format!("{many} services: CPU per {kind}"), cost / before);
        let measured = format!("{} ms, {ratio:.2} times", short(cost));
        let row = Row::judged(&metric, &format!("<= {target} times"), measured, ratio <= target);
        rows.push(row.against(format!("{} ms with {few}", short(before))));
    }
    let limits =
        [("idle CPU", 3.0, " %"), ("anonymous memory", 20.0, " MB"), ("threads", 16.0, "")];
    for (at, (what, target, unit)) in limits.into_iter().enumerate() {
        let (metric, value) = (format!("{many} services: {what} per agent"), large.usage[at]);
        let (bound, measured) = (format!("<= {target}{unit}"), format!("{}{unit}", short(value)));
        let row = Row::judged(&metric, &bound, measured, value <= target);
        rows.push(row.against(format!("{}{unit} with {few}", short(small.usage[at]))));
    }
    Ok(rows)
}

async fn measure_size(workload: &Workload<'_>) -> anyhow::Result<Figures> {
    let (bed, size) = (workload.bed, workload.containers.len());
    let (agents, mut processes) = (bed.agents()?, bed.agents()?);
    for host in &bed.standing.hosts {
        processes.push(process::named_in(Namespace::open(&host.netns)?.inode(), "weft-resolver")?);
    }
    let usage =
        |pids: &[i32]| pids.iter().map(|pid| Usage::of(*pid)).collect::<Result<Vec<_>, _>>();
    let cpu_ms =
        || anyhow::Ok(usage(&processes)?.iter().map(|it| it.cpu.as_secs_f64() * 1e3).sum::<f64>());
    let (mut totals, mut threads) = ([0.0; KINDS.len()], 0);
    for (kind, total) in totals.iter_mut().enumerate() {
        eprintln!("bench: {size} services: {}", KINDS[kind].0);
        let (before, start) = (cpu_ms()?, Instant::now());
        for number in 0..CHANGES {
            match kind {
                0 => workload.create_service(number).await?,
                1 => workload.detach(number).await?,
                2 => workload.attach(number).await?,
                _ => workload.apply(8000 + number).await?,
            }
            threads = usage(&agents)?.iter().map(|it| it.threads).fold(threads, u64::max);
            sleep_until(start + PERIOD * (number as u32 + 1) / CHANGES as u32).await;
        }
        *total = cpu_ms()? - before;
    }
    eprintln!("bench: {size} services: idle");
    let (before, before_ms) = (usage(&agents)?, cpu_ms()?);
    settle(PERIOD).await;
    let (after, idle_ms) = (usage(&agents)?, cpu_ms()? - before_ms);
    let costs = totals.map(|total| (total - idle_ms) / CHANGES as f64);
    let idle = after.iter().zip(&before).map(|(after, before)| after.cpu - before.cpu);
    let idle = idle.max().unwrap_or_default().as_secs_f64() / PERIOD.as_secs_f64() * 100.0;
    let memory = after.iter().map(|it| it.anonymous_kib).max().unwrap_or_default();
    let services = bed.clients[0].services(&ServiceQuery::default()).await?.items;
    let healthy = services.iter().filter(|service| service.containers.len() == 1).count();
    anyhow::ensure!(healthy == size, "only {healthy} of {size} services have their backend");
    Ok(Figures { costs, usage: [idle, memory as f64 * 1024.0 / 1e6, threads as f64] })
}

struct Workload<'a> {
    bed: &'a Fixture,
    containers: Vec<(Namespace, TcpListener)>,
}

impl<'a> Workload<'a> {
    /// Creates everything but the first [`CHANGES`] services.
    async fn start(bed: &'a Fixture, size: usize) -> anyhow::Result<Self> {
        let mut workload = Self { bed, containers: Vec::new() };
        eprintln!("bench: {size} services: setup");
        for number in 0..size {
            let namespace = make_pinned(bed.standing.directory.join("ns").join(name(number)))?;
            let listener = run_in(&namespace, || TcpListener::bind(("0.0.0.0", PORT)))??;
            workload.containers.push((namespace, listener));
            workload.attach(number).await?;
            if number >= CHANGES {
                workload.create_service(number).await?;
            }
        }
        workload.apply(PORT.into()).await?;
        Ok(workload)
    }

    async fn attach(&self, number: usize) -> anyhow::Result<()> {
        let (name, namespace) = (name(number), &self.containers[number].0);
        attach_at(self.bed, (number % HOSTS, &name), namespace, &[&name]).await.map(drop)
    }

    async fn detach(&self, number: usize) -> anyhow::Result<()> {
        let key = AttachmentKey { container_id: name(number), ifname: "eth0".to_owned() };
        let network = self.bed.network().to_owned();
        let attachment = AttachmentRef { network, configuration: String::new(), key };
        Ok(self.bed.clients[number % HOSTS].delete_attachment(&attachment).await?)
    }

    async fn create_service(&self, number: usize) -> anyhow::Result<()> {
        let (client, network) = (&self.bed.clients[0], self.bed.network().to_owned());
        let service = ServiceCreate {
            name: name(number),
            network,
            port: Some(PORT),
            ..ServiceCreate::default()
        };
        if number % 10 != 9 {
            return Ok(client.create_service(&service).await.map(drop)?);
        }
        let (mut publication, port) = (Publication::default(), 20_000 + number);
        publication.ports = vec![format!("{port}:{PORT}").parse().map_err(anyhow::Error::msg)?];
        let spec = ServiceCreate { published: Some(publication), ..service };
        Ok(client.create_service(&spec).await.map(drop)?)
    }

    /// Lets each service reach the next one. The first rule has the port `first_port`.
    async fn apply(&self, first_port: usize) -> anyhow::Result<()> {
        let mut text =
            format!("network: {}\nisolate: {{ingress: all}}\nallow:\n", self.bed.network());
        for number in 0..self.containers.len() {
            let (from, to) = (name(number), name((number + 1) % self.containers.len()));
            let port = if number == 0 { first_port } else { PORT.into() };
            text += &format!("- {{from: 'service:{from}', to: 'service:{to}', ports: {port}}}\n");
        }
        let policy = file::parse(&text, Some("scale"))?;
        let request = ApplyRequest { policy, dry_run: false, before_network: false };
        let applied = self.bed.clients[0].apply_policy(&request).await?;
        anyhow::ensure!(applied.pending.is_empty(), "{:?}", applied.pending);
        Ok(())
    }
}

fn name(number: usize) -> String {
    format!("service-{number}")
}
