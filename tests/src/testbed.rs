//! Several hosts on one machine and one underlay. Each host is a network namespace that runs a real
//! `weft agent`. Dropping the [`Testbed`] removes everything, however the test ends.
//!
//! Agents are spawned by a thread inside the namespace. `ip netns exec` would give them their own
//! mount namespace, and the network namespaces that they pin would vanish when they exit.

mod adoption;
mod agent;
mod browser;
pub mod caller;
mod capture;
mod clock;
pub mod connections;
mod container;
mod containerd;
mod crowd;
mod delay;
mod distribution;
mod docker;
mod doctor_watch;
mod engine;
mod engine_api;
mod fault;
mod freezer;
mod ground;
mod internet;
mod kernel;
mod leftovers;
pub mod lookup;
mod machines;
mod managed;
mod nomad;
mod page;
mod podman;
pub mod policy;
mod process;
mod program;
mod quorum;
mod recording;
mod release;
pub mod reporter;
pub mod router;
pub mod rule_count;
mod runtime;
mod sandbox;
mod server;
mod swarm;
mod systemd;
pub mod tap;
mod trace;
mod transfer;
pub mod web;
mod wireguard;
mod world;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::mount::{MntFlags, umount2};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use weft_agent_client::client::Client;
use weft_api::control::{
    EndpointResource, InitRequest, JoinRequest, NetworkCreate, NetworkResource, SubnetRequest,
};

pub use adoption::{Registry, Role};
pub use agent::Host;
pub use browser::Browser;
pub use capture::{Capture, Captured};
pub use clock::Clock;
pub use container::Container;
pub use containerd::{Containerd, Containerds};
pub use distribution::Distribution;
pub use docker::{Docker, Shared};
pub use doctor_watch::{CLIENT_WARNINGS, DoctorWatch, Sample};
pub use engine::{COMPOSE_5, Cli, Engine, IMAGE};
pub use fault::{Cut, SmallDisk};
pub use freezer::{Frozen, Programs};
pub use ground::{GOSSIP_PORT, Underlay};
pub use internet::{Fault, Internet, Nat, Site, Stack};
pub use kernel::Kernel;
pub use machines::Machines;
pub use nomad::Nomad;
pub use page::Page;
pub use podman::Podman;
pub use program::{Ran, built, weft_binary};
pub use quorum::replacement_rounds;
pub use recording::Recording;
pub use release::Release;
pub use runtime::{Runtime, of, pod};
pub use sandbox::{Sandbox, SteadyPing, addresses};
pub use server::{Server, bind_in};
pub use systemd::Systemd;
pub use trace::Trace;
pub use transfer::{transfer, transfer_between};
pub use wireguard::kernel_has_wireguard;

use ground::UnderlayBridge;

/// The timeout for anything that a test waits for, with a wide margin for a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pause between polls doubles up to this limit. Many polls start a process, and would
/// otherwise take the CPU from the agents that they wait for.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(160);

/// Hosts on one underlay.
#[derive(Debug)]
pub struct Testbed {
    ground: UnderlayBridge,
    /// The hosts, in the order they were added.
    pub hosts: Vec<Host>,
    directory: TempDir,
}

impl Testbed {
    /// An underlay without hosts.
    ///
    /// # Panics
    /// Without root.
    pub async fn new(underlay: Underlay) -> Self {
        assert!(
            nix::unistd::geteuid().is_root(),
            "these tests create network namespaces: run them as root"
        );
        Self::new_in(underlay, "weft-e2e-").await
    }

    /// Creates an underlay without hosts, in a temporary directory with this name prefix.
    async fn new_in(underlay: Underlay, prefix: &str) -> Self {
        let directory = tempfile::Builder::new().prefix(prefix).tempdir().expect("a directory");
        Self { ground: UnderlayBridge::lay(underlay).await, hosts: Vec::new(), directory }
    }

    /// Creates a converged cluster on an IPv4 underlay.
    pub async fn cluster(hosts: usize) -> Self {
        Self::cluster_on(Underlay::V4, hosts).await
    }

    /// Creates a converged cluster on the given underlay.
    pub async fn cluster_on(underlay: Underlay, hosts: usize) -> Self {
        let mut testbed = Self::new(underlay).await;
        for _ in 0..hosts {
            testbed.add_host().await;
        }
        testbed.found(&[]).await;
        testbed
    }

    /// Creates a converged cluster on IPv4, whose agents read their configuration from
    /// [`Self::config`].
    pub async fn configured(hosts: usize, config: &str) -> Self {
        Self::configured_on(Underlay::V4, hosts, config).await
    }

    /// Like `configured`, on the given underlay.
    pub async fn configured_on(underlay: Underlay, hosts: usize, config: &str) -> Self {
        let mut testbed = Self::new(underlay).await;
        std::fs::write(testbed.path("weft.toml"), config).expect("a file");
        for _ in 0..hosts {
            testbed.add_host().await;
        }
        let config = testbed.config();
        testbed.found(&["--config", &config]).await;
        testbed
    }

    /// Returns the path of the configuration that [`Self::configured`] wrote.
    pub fn config(&self) -> String {
        self.path("weft.toml").display().to_string()
    }

    /// Starts all agents with the extra arguments `more`, and forms an [`unencrypted`] cluster.
    ///
    /// # Panics
    /// The cluster does not form.
    pub async fn found(&mut self, more: &[&str]) {
        self.start_agents(more).await;
        let founder = &self.hosts[0];
        let request =
            if founder.runs_release().await { InitRequest::default() } else { unencrypted() };
        founder.client.init(&request).await.expect("init");
        for host in 1..self.hosts.len() {
            self.join(host).await;
        }
        self.settled().await;
    }

    /// Starts all agents with the extra arguments `more`, and waits until they respond.
    pub async fn start_agents(&mut self, more: &[&str]) {
        for host in &mut self.hosts {
            host.start(more);
        }
        for host in &mut self.hosts {
            host.answers().await;
        }
    }

    /// Pipes `weft invite` on one host into `weft join` on another, with the arguments `more`.
    ///
    /// # Panics
    /// `weft invite` fails.
    pub fn invite_and_join(&self, issuer: usize, host: usize, more: &[&str]) -> Ran {
        let mut invite = self.hosts[issuer].command(&["invite"]);
        let mut invite = invite.stdout(Stdio::piped()).spawn().expect("weft starts");
        let mut join = self.hosts[host].command(&[&["join"], more].concat());
        let joined = join.stdin(invite.stdout.take().expect("a pipe")).output();
        assert!(invite.wait().expect("our own child").success(), "`weft invite` failed");
        Ran::of(&joined.expect("weft starts"))
    }

    /// Adds a host without an agent, and returns its index.
    pub async fn add_host(&mut self) -> usize {
        let number = self.hosts.len();
        let (namespace, addresses) = self.ground.add_host(number + 1).await;
        let directory = self.directory.path().join(format!("h{}", number + 1));
        self.hosts.push(Host::new(number, namespace, addresses, directory));
        number
    }

    /// Joins a host to the first host's cluster.
    pub async fn join(&self, host: usize) {
        self.hosts[host].client.join(&self.invitation().await).await.expect("join");
    }

    /// Returns a join request for the first host's cluster.
    pub async fn invitation(&self) -> JoinRequest {
        let first = &self.hosts[0];
        let token = first.client.token().await.expect("token").token;
        JoinRequest::new(token, vec![SocketAddr::new(first.address(), GOSSIP_PORT)])
    }

    /// Waits until every running agent is ready and counts as many alive members as there are
    /// running agents.
    pub async fn settled(&self) {
        let running: Vec<&Host> = self.hosts.iter().filter(|host| host.runs()).collect();
        let count = running.len() as u64;
        for host in running {
            host.is_one_of(count).await;
        }
    }

    /// Replaces each running agent with `program`, one after the other.
    pub async fn upgrade_to(&mut self, program: &Path) {
        for host in 0..self.hosts.len() {
            if self.hosts[host].runs() {
                self.replace_agent(host, program).await;
            }
        }
    }

    /// Replaces one host's agent with `program`, and waits until the cluster has converged.
    pub async fn replace_agent(&mut self, host: usize, program: &Path) {
        self.hosts[host].stop();
        self.hosts[host].install(program);
        self.hosts[host].start(&[]);
        self.settled().await;
    }

    /// Creates a network namespace to attach.
    pub fn sandbox(&self, name: &str) -> Sandbox {
        Sandbox::make(self.directory.path().join(format!("ns-{name}")))
    }

    /// Returns a path in the testbed's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Disconnects a host from the underlay permanently.
    pub async fn cut_off(&mut self, host: usize) {
        self.ground.cut_off(host + 1).await;
    }

    /// Creates a sandbox and attaches it to a network on a host.
    pub async fn attach(
        &self,
        host: usize,
        network: &str,
        name: &str,
    ) -> (Sandbox, EndpointResource) {
        let file = format!("{network}-{name}");
        let sandbox = match self.hosts[host].entrance() {
            // A host with its own mount namespace sees only the mounts in its `/run`.
            Some(_) => {
                Sandbox::make(self.hosts[host].run_dir().with_file_name(format!("ns-{file}")))
            }
            None => self.sandbox(&file),
        };
        let endpoint = self.hosts[host].attach(network, name, &sandbox).await;
        (sandbox, endpoint)
    }
}

/// Returns the request for a cluster whose networks are unencrypted unless they ask otherwise.
pub fn unencrypted() -> InitRequest {
    InitRequest { encrypted: Some(false), ..InitRequest::default() }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        for host in &mut self.hosts {
            host.end();
        }
        // Linux 5.10 can deadlock if a WireGuard namespace ends before the VXLAN devices that send
        // from it (docs/design/kernel-objects.md), so these files stay open until the end.
        let pins = mounts_below(self.directory.path()).into_iter();
        let pins = pins.filter(|path| path.ends_with(weft_planner::wireguard::NAMESPACE));
        let _wireguard: Vec<_> = pins.map(std::fs::File::open).collect();
        // Unmount repeatedly, because mounts can be stacked on one path. In a shared directory,
        // each agent start adds another bind mount on a network's namespace file.
        for _ in 0..100 {
            let mounts = mounts_below(self.directory.path());
            for path in mounts.iter().rev() {
                // `drop` cannot report errors. The next pass retries the remaining mounts.
                let _ = umount2(path, MntFlags::MNT_DETACH);
            }
            if mounts.is_empty() {
                break;
            }
        }
    }
}

fn mounts_below(directory: &Path) -> BTreeSet<PathBuf> {
    let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    table
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .map(PathBuf::from)
        .filter(|path| path.starts_with(directory))
        .collect()
}

/// Polls `look` until it returns a value.
///
/// # Panics
/// The wait times out.
pub async fn eventually<T>(what: &str, look: impl AsyncFnMut() -> Option<T>) -> T {
    eventually_within(PATIENCE, what, look).await
}

/// Like `eventually`, with a custom timeout, for waits on software other than Weft.
///
/// # Panics
/// The wait times out.
pub async fn eventually_within<T>(
    timeout: Duration,
    what: &str,
    mut look: impl AsyncFnMut() -> Option<T>,
) -> T {
    let deadline = Instant::now() + timeout;
    let mut pause = POLL_INTERVAL;
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(Instant::now() < deadline, "not within {timeout:?}: {what}");
        sleep(pause).await;
        pause = (pause * 2).min(POLL_INTERVAL_MAX);
    }
}

/// Waits until a node knows a network of this name.
pub async fn knows(client: &Client, network: &str) -> NetworkResource {
    eventually(&format!("network `{network}` is known"), async || {
        client.network(network, weft_agent_daemon::control::Detail::Plain).await.ok()
    })
    .await
}

/// A network with explicit subnets.
pub fn with_subnets(name: &str, subnets: &[&str]) -> NetworkCreate {
    let subnets = subnets.iter().map(|s| SubnetRequest::of(s.parse().expect("a subnet"))).collect();
    NetworkCreate { subnets, ..NetworkCreate::named(name) }
}
