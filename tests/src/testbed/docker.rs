//! Hosts that each run a real Docker engine and an agent.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use nix::mount::{MntFlags, umount2};
use tokio::runtime::Runtime;

use super::distribution::{Distribution, reset_forwarding};
use super::engine::{Engine, IMAGE};
use super::world::Entrance;
use super::{Host, Testbed, Underlay, mounts_below};

/// The image's only program, from Debian's busybox-static.
const BUSYBOX: &str = "/bin/busybox";
/// Name prefix of a testbed's directory. The process id follows it.
const PREFIX: &str = "weft-docker-";
/// Number of hosts in the testbed that the tests of one binary share.
const SHARED_HOSTS: usize = 3;
/// The agent's plugin socket. Each host has its own `/run/docker`.
const PLUGIN: &str = "/run/docker/plugins/weft.sock";

/// Hosts with one engine each. Their agents form a cluster, and are the engines' plugins.
#[derive(Debug)]
pub struct Docker {
    /// The engines, in the order of the hosts.
    pub engines: Vec<Engine>,
    /// The hosts.
    pub testbed: Testbed,
    pub(super) mode: Mode,
}

/// Whether the engines form a Swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Standalone,
    Swarm,
}

impl Docker {
    /// Starts the engines and a converged cluster.
    ///
    /// # Panics
    /// Without root, or without Docker.
    pub async fn cluster(hosts: usize) -> Self {
        Self::cluster_with(hosts, &[]).await
    }

    /// As [`Docker::cluster`], with extra engine arguments such as `--live-restore`.
    ///
    /// # Panics
    /// Without root, or without Docker.
    pub async fn cluster_with(hosts: usize, more: &[&str]) -> Self {
        Self::cluster_of(hosts, &Distribution::under_test(), more).await
    }

    /// As [`Docker::cluster_with`], with the engines of a distribution.
    ///
    /// # Panics
    /// Without root, or without Docker.
    pub async fn cluster_of(hosts: usize, distribution: &Distribution, more: &[&str]) -> Self {
        let mut docker = Self::hosts_with(hosts, distribution).await;
        docker.testbed.found(&["--docker-socket", PLUGIN]).await;
        docker.start(more).await;
        docker
    }

    /// Creates hosts with the engine under test, without starting engines or agents.
    ///
    /// # Panics
    /// Without root, or without Docker.
    pub async fn hosts(hosts: usize) -> Self {
        Self::hosts_with(hosts, &Distribution::under_test()).await
    }

    /// As [`Docker::hosts`], with the engines of a distribution.
    pub(super) async fn hosts_with(hosts: usize, distribution: &Distribution) -> Self {
        Self::with_engines(isolated_hosts(hosts).await.0, distribution)
    }

    /// Adds the engine under test to the hosts of an [`Internet`](super::Internet), without
    /// starting engines or agents.
    pub fn on(testbed: Testbed) -> Self {
        Self::with_engines(testbed, &Distribution::under_test())
    }

    fn with_engines(testbed: Testbed, distribution: &Distribution) -> Self {
        let engine = |host: &Host| {
            let entrance = host.entrance().expect("a host with its own PID namespace");
            reset_forwarding(entrance);
            let mut engine = Engine::new(&host.name, entrance, host.directory());
            engine.install(distribution);
            engine
        };
        let engines = testbed.hosts.iter().map(engine).collect();
        Self { engines, testbed, mode: Mode::Standalone }
    }

    /// Starts all engines, with `more` as for [`Engine::start`], and imports the test image.
    ///
    /// # Panics
    /// An engine does not start.
    pub async fn start(&mut self, more: &[&str]) {
        for engine in &mut self.engines {
            engine.start(more);
        }
        let layer = self.testbed.path("image.tar");
        make_layer(&self.testbed.path("image"), &layer);
        for engine in 0..self.engines.len() {
            self.engines[engine].answers().await;
            self.import(engine, IMAGE, &[]);
        }
    }

    /// Imports the test image under a name, with labels of the form `KEY=VALUE`.
    ///
    /// # Panics
    /// The engine returns an error.
    pub fn import(&self, engine: usize, name: &str, labels: &[&str]) {
        let labels = Vec::from_iter(labels.iter().map(|label| format!("--change=LABEL {label}")));
        let layer = self.testbed.path("image.tar");
        let mut command = vec!["import", "--change", r#"CMD ["sleep", "inf"]"#];
        command.extend(labels.iter().map(String::as_str));
        command.extend([layer.to_str().expect("a path of ours"), name]);
        self.engines[engine].docker(&command).line();
    }

    /// Starts one agent, as [`Docker::cluster`] does, and waits for it.
    ///
    /// # Panics
    /// The agent does not start.
    pub async fn start_agent(&mut self, host: usize) {
        self.testbed.hosts[host].start(&["--docker-socket", PLUGIN]);
        self.testbed.hosts[host].answers().await;
    }

    /// Simulates a power failure and reboot of a host whose engine and agent are running. Only its
    /// disk survives. The agent starts before the engine, as in the unit file.
    ///
    /// # Panics
    /// Something survives the reboot, or does not start.
    pub async fn reboot(&mut self, host: usize) {
        self.power_off(host);
        self.start_agent(host).await;
        self.engines[host].start(&[]);
        self.engines[host].answers().await;
    }

    /// Simulates a power failure of a host.
    ///
    /// # Panics
    /// Something survives.
    pub fn power_off(&mut self, host: usize) {
        if self.engines[host].runs() {
            self.engines[host].kill();
        }
        self.testbed.hosts[host].power_off();
        reset_forwarding(self.engines[host].cli.entrance());
    }

    /// Starts a distribution's engine on the data of the host's stopped engine.
    ///
    /// # Panics
    /// The engine does not start.
    pub async fn upgrade(&mut self, host: usize, distribution: &Distribution) {
        let engine = &mut self.engines[host];
        engine.install(distribution);
        engine.start(&[]);
        engine.answers().await;
    }

    fn show_logs(&self) {
        for engine in &self.engines {
            engine.show_log();
        }
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.show_logs();
        }
    }
}

/// A three-host testbed, shared by the tests of one binary that leave engines and agents running.
/// Each test uses unique network and container names, and removes its own objects.
#[derive(Debug)]
pub struct Shared(&'static Docker);

impl Shared {
    /// Returns the testbed, which is created on first use and lasts until the process exits.
    ///
    /// # Panics
    /// Without root, or without Docker.
    pub async fn docker() -> Self {
        static MADE: OnceLock<(Docker, Runtime)> = OnceLock::new();
        let make = || {
            // Each test has its own Tokio runtime, so the shared testbed needs a separate runtime
            // that outlives the tests.
            let runtime = Runtime::new().expect("a runtime");
            (runtime.block_on(Docker::cluster(SHARED_HOSTS)), runtime)
        };
        let made = tokio::task::spawn_blocking(move || &MADE.get_or_init(make).0).await;
        Self(made.expect("a testbed"))
    }
}

impl std::ops::Deref for Shared {
    type Target = Docker;

    fn deref(&self) -> &Docker {
        self.0
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.show_logs();
        }
    }
}

impl Testbed {
    /// Creates an empty testbed whose directory a later run removes if this run is killed.
    pub(super) async fn for_isolated_hosts() -> Self {
        sweep();
        Self::new_in(Underlay::V4, &format!("{PREFIX}{}-", std::process::id())).await
    }
}

/// Creates hosts with their own PID and mount namespaces, and the handles to enter them.
pub(super) async fn isolated_hosts(hosts: usize) -> (Testbed, Vec<Entrance>) {
    let mut testbed = Testbed::for_isolated_hosts().await;
    let mut entrances = Vec::new();
    for _ in 0..hosts {
        let number = testbed.add_host().await;
        entrances.push(testbed.hosts[number].isolate());
    }
    (testbed, entrances)
}

/// Creates a container's root directory, with busybox and a link for each of its programs.
pub(super) fn make_root(directory: &Path) {
    let bin = directory.join("bin");
    fs::create_dir_all(&bin).expect("a directory");
    for name in ["tmp", "etc", "proc", "sys", "dev"] {
        fs::create_dir_all(directory.join(name)).expect("a directory");
    }
    fs::copy(BUSYBOX, bin.join("busybox"))
        .unwrap_or_else(|error| panic!("{BUSYBOX}: {error}; install busybox-static"));
    let list = Command::new(BUSYBOX).arg("--list").output().expect("busybox runs");
    let list = String::from_utf8(list.stdout).expect("names");
    for name in list.lines().filter(|name| *name != "busybox") {
        std::os::unix::fs::symlink("busybox", bin.join(name)).expect("a link");
    }
}

/// Creates a root directory and packs it as an image layer.
fn make_layer(directory: &Path, layer: &Path) {
    make_root(directory);
    let packed =
        Command::new("tar").arg("-C").arg(directory).arg("-cf").arg(layer).arg(".").status();
    assert!(packed.expect("tar runs").success(), "tar packs the image");
}

/// Removes the directories of earlier runs that were killed together with their cleanup scripts.
fn sweep() {
    for entry in fs::read_dir(std::env::temp_dir()).expect("a directory").flatten() {
        let name = entry.file_name();
        let process = name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.split('-').next());
        let Some(process) = process else { continue };
        if Path::new("/proc").join(process).exists() {
            continue;
        }
        let directory: PathBuf = entry.path();
        for point in mounts_below(&directory).iter().rev() {
            // Ignore errors, because another test run may be removing the same directory. The next
            // run removes anything that remains.
            let _ = umount2(point, MntFlags::MNT_DETACH);
        }
        if mounts_below(&directory).is_empty() {
            let _ = fs::remove_dir_all(&directory);
        }
    }
}
