//! Creates and removes the labs (clusters of agents in network namespaces) in which benchmarks run.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context;
use weft_agent_client::client::Client;
use weft_agent_diagnostics::ping::{Families, Source};
use weft_agent_lab::{Inside, LabEndpoint, Name, Options, Progress, RunningLab, Size};
use weft_datapath::kernel::namespace::Namespace;

use crate::process;

/// Creates test clusters (labs) in network namespaces, and tracks them for removal.
#[derive(Debug, Clone)]
pub(crate) struct Fixtures {
    weft: PathBuf,
    made: Arc<AtomicUsize>,
    removed: Arc<AtomicUsize>,
}

/// A running test cluster with one network.
#[derive(Debug)]
pub(crate) struct Fixture {
    pub(crate) standing: RunningLab,
    pub(crate) clients: Vec<Client>,
}

impl Fixtures {
    pub(crate) fn new(weft: PathBuf) -> Self {
        Self { weft, made: Arc::default(), removed: Arc::default() }
    }

    /// Creates a test cluster of `nodes` hosts, with one network and one endpoint per host.
    pub(crate) async fn make(&self, nodes: u32) -> anyhow::Result<Fixture> {
        let number = self.made.fetch_add(1, Ordering::Relaxed);
        let size = Size { nodes, networks: 1, endpoints: 1, inside: Inside::V4, ..Size::default() };
        let weft = self.weft.clone();
        let options = Options { size, encrypted: Some(false), weft, progress: Progress::Quiet };
        let standing = weft_agent_lab::up(&name(number)?, options).await?;
        let clients = standing.hosts.iter().map(|host| Client::new(&host.socket)).collect();
        Ok(Fixture { standing, clients })
    }

    /// Removes all remaining labs.
    pub(crate) async fn sweep(&self) {
        let made = self.made.load(Ordering::Relaxed);
        for number in self.removed.load(Ordering::Relaxed)..made {
            let Ok(name) = name(number) else { continue };
            if name.directory().exists()
                && let Err(failure) = weft_agent_lab::down(&name).await
            {
                eprintln!("bench: {}", failure.report());
            }
        }
        self.removed.store(made, Ordering::Relaxed);
    }
}

fn name(number: usize) -> anyhow::Result<Name> {
    Ok(Name::new(&format!("weft-bench-{}-{number}", std::process::id()))?)
}

impl Fixture {
    pub(crate) fn network(&self) -> &str {
        &self.standing.networks[0]
    }

    /// The endpoint of a host.
    pub(crate) fn endpoint(&self, host: usize) -> anyhow::Result<&LabEndpoint> {
        let name = &self.standing.hosts[host].name;
        let mut endpoints = self.standing.endpoints.iter();
        endpoints.find(|endpoint| &endpoint.host == name).context("each host has an endpoint")
    }

    /// The first address of a host's endpoint.
    pub(crate) fn address(&self, host: usize) -> anyhow::Result<IpAddr> {
        self.endpoint(host)?.addresses.first().copied().context("each endpoint has an address")
    }

    /// Opens a ping source in a host's endpoint.
    pub(crate) fn source(&self, host: usize, identifier: u16) -> anyhow::Result<Source> {
        let namespace = Namespace::open(&self.endpoint(host)?.netns)?;
        Ok(Source::open(&namespace, Families::V4, identifier)?)
    }

    /// The agents' PIDs, in host order.
    pub(crate) fn agents(&self) -> anyhow::Result<Vec<i32>> {
        let one = |netns: &Path| process::agent_in(Namespace::open(netns)?.inode());
        self.standing.hosts.iter().map(|host| one(&host.netns)).collect()
    }
}

/// Waits for background activity to subside.
pub(crate) async fn settle(time: Duration) {
    tokio::time::sleep(time).await;
}
