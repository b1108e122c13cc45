//! The cost of project names: lookups and attaches in a network with many projects.
//!
//! The last release runs beside this build with the same endpoints. The rounds alternate between
//! the two clusters, so that both have the same load.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use weft_api::control::{AttachRequest, EndpointResource};
use weft_tests::testbed::lookup::{Client, SERVER};
use weft_tests::testbed::{Sandbox, Testbed, Underlay, knows};

use super::ratios::{Quartiles, order};
use crate::bed::settle;
use crate::process::cpu_with_resolver;
use crate::table::{Row, short};

const PROJECTS: usize = 300;
/// Each project has its first service on the first host, and its second on the other.
const SERVICES: [&str; 2] = ["web", "db"];
const NETWORK: &str = "apps";
const POLICY: &str = "\
network: apps
isolate: {ingress: all}
allow: [{from: containers, to: containers, same: label:com.docker.compose.project}]
";
const RATIO_MAX: f64 = 1.10;
const LOOKUP_ROUNDS: usize = 100;
/// Every tenth project has a client of the lookups.
const CLIENT_STEP: usize = 10;
const ATTACH_ROUNDS: usize = 100;
/// The time in which all agents finish the work that follows an attach or a detach.
const AFTER_CHANGE: Duration = Duration::from_millis(400);
const AFTER_SETUP: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(5);

/// The name that a project's client looks up.
type Query = fn(usize) -> String;

const LOOKUPS: [(&str, Query); 3] = [
    ("its own container", own_container),
    ("another project's container", |project| own_container(project + 1)),
    ("another project's service", |project| format!("p{}_db", project + 1)),
];

fn own_container(project: usize) -> String {
    format!("p{project}-db-1")
}

struct Cluster {
    /// The DNS clients, each with its project.
    clients: Vec<(usize, Client)>,
    testbed: Testbed,
}

/// Runs the benchmark on a separate thread, because it keeps that thread busy.
pub(crate) async fn measure(baseline: Option<PathBuf>) -> anyhow::Result<Vec<Row>> {
    let baseline = baseline.context("`--baseline` is missing")?;
    let work = move || tokio::runtime::Runtime::new()?.block_on(compare(&baseline));
    tokio::task::spawn_blocking(work).await?
}

async fn compare(baseline: &Path) -> anyhow::Result<Vec<Row>> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    let mut clusters = [Cluster::create(Some(baseline)).await, Cluster::create(None).await];
    // The clusters grow together, so that their agents have the same age.
    for project in 0..PROJECTS {
        for cluster in &mut clusters {
            cluster.add_project(project).await?;
        }
    }
    for cluster in &clusters {
        cluster.testbed.hosts[0].enforce(POLICY);
    }
    settle(AFTER_SETUP).await;

    let mut rows = Vec::new();
    for (kind, query) in LOOKUPS {
        let mut times = [Vec::new(), Vec::new()];
        for index in (0..LOOKUP_ROUNDS).flat_map(|round| order(clusters.len(), round)) {
            times[index].push(clusters[index].lookup_time(query)?);
        }
        rows.push(row(&format!("lookup of {kind}"), times)?);
    }
    let (mut times, mut cpu_times) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
    for round in 0..ATTACH_ROUNDS {
        for index in order(clusters.len(), round) {
            let (time, cpu_time) = clusters[index].attach_times(round).await?;
            times[index].push(milliseconds(time));
            cpu_times[index].push(milliseconds(cpu_time));
        }
    }
    rows.push(row("attach, until the call returns", times)?);
    rows.push(row("attach, CPU time of all agents and resolvers", cpu_times)?);
    Ok(rows)
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

fn row(metric: &str, [baseline, own]: [Vec<f64>; 2]) -> anyhow::Result<Row> {
    let ratio = Quartiles::of_ratios(&own, &baseline).context("no round was measured")?;
    let baseline = Quartiles::of(baseline).context("no round was measured")?;
    let (metric, target) = (format!("{PROJECTS} projects: {metric}"), format!("<= {RATIO_MAX:.2}"));
    let row = Row::judged(&metric, &target, ratio.text(), ratio.median <= RATIO_MAX);
    Ok(row.against(format!("last release: {} ms", short(baseline.median))))
}

impl Cluster {
    /// Starts the agents of `program`, or of this build.
    async fn create(program: Option<&Path>) -> Self {
        let mut testbed = Testbed::new(Underlay::V4).await;
        for _ in SERVICES {
            let host = testbed.add_host().await;
            program.inspect(|program| testbed.hosts[host].install(program));
        }
        testbed.found(&[]).await;
        testbed.hosts[0].weft(&["network", "create", NETWORK, "--subnet", "10.96.0.0/20"]).done();
        knows(&testbed.hosts[1].client, NETWORK).await;
        Self { clients: Vec::new(), testbed }
    }

    async fn add_project(&mut self, project: usize) -> anyhow::Result<()> {
        for (host, service) in SERVICES.into_iter().enumerate() {
            let sandbox = self.testbed.sandbox(&format!("p{project}-{service}"));
            self.attach(host, project, service, &sandbox).await?;
            if host == 0 && project.is_multiple_of(CLIENT_STEP) {
                self.clients.push((project, Client::inside(sandbox.namespace(), SERVER, None)?));
            }
        }
        Ok(())
    }

    async fn attach(
        &self,
        host: usize,
        project: usize,
        service: &str,
        sandbox: &Sandbox,
    ) -> anyhow::Result<EndpointResource> {
        let label = |key: &str, value| (format!("weft.label.com.docker.compose.{key}"), value);
        let labels =
            [label("project", format!("p{project}")), label("service", service.to_owned())];
        let request = AttachRequest {
            network: NETWORK.to_owned(),
            name: Some(format!("p{project}-{service}-1")),
            addresses: Vec::new(),
            mac: None,
            netns: sandbox.text().to_owned(),
            ifname: None,
            options: labels.into(),
        };
        Ok(self.testbed.hosts[host].client.attach(&request).await?)
    }

    /// Returns the median time of one lookup by each client, in milliseconds.
    fn lookup_time(&self, query: Query) -> anyhow::Result<f64> {
        let mut times = Vec::new();
        for (project, client) in &self.clients {
            let name = query(*project);
            let answer = client.ask(&name, TIMEOUT)?.with_context(|| format!("no `{name}`"))?;
            anyhow::ensure!(answer.addresses.len() == 1, "the answer for `{name}` is {answer:?}");
            times.push(milliseconds(answer.took));
        }
        Ok(Quartiles::of(times).context("there are no clients")?.median)
    }

    fn cpu_time(&self) -> anyhow::Result<Duration> {
        self.testbed.hosts.iter().map(|host| cpu_with_resolver(host.namespace.inode())).sum()
    }

    /// Adds a service to a project, and removes it again. Returns the time of the attach call, and
    /// the CPU time that the attach has taken on all hosts.
    async fn attach_times(&self, project: usize) -> anyhow::Result<(Duration, Duration)> {
        let (host, sandbox) = (project % SERVICES.len(), self.testbed.sandbox("worker"));
        let (before, start) = (self.cpu_time()?, Instant::now());
        let endpoint = self.attach(host, project, "worker", &sandbox).await?;
        let time = start.elapsed();
        settle(AFTER_CHANGE).await;
        let cpu_time = self.cpu_time()? - before;
        self.testbed.hosts[host].detach(&endpoint.id.to_string()).await;
        sandbox.vanish();
        settle(AFTER_CHANGE).await;
        Ok((time, cpu_time))
    }
}
