//! A Docker engine in a test host's namespaces, and its command line.

use std::fs::{self, File};
use std::net::IpAddr;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::container::Container;
use super::distribution::Distribution;
use super::eventually;
use super::process::Process;
use super::program::Ran;
use super::world::{self, Entrance};

/// The test image on every engine: a static busybox that sleeps by default.
pub const IMAGE: &str = "weft-test:1";
/// The Compose program that `scripts/runtimes compose` installs.
pub const COMPOSE_5: &str = "/var/cache/weft/runtimes/compose/bin/docker-compose";
/// Lines of an engine's log that a failed test shows.
const LOG_LINES: usize = 30;
/// The time after which a command is killed. An engine waits 30 seconds for each call to
/// an unresponsive plugin.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// The engine's settings. Each container gets an init process, so that it exits on SIGTERM.
const SETTINGS: &str = r#"{"init": true}"#;
/// The host's `/etc/docker/daemon.json`, relative to the engine's directory.
const SETTINGS_FILE: &str = "etc/daemon.json";

/// A real `dockerd`, running or stopped, with its own containerd.
#[derive(Debug)]
pub struct Engine {
    /// The host's name: `h1`, `h2` and so on.
    pub name: String,
    /// The `docker` client for this engine.
    pub cli: Cli,
    entrance: Entrance,
    directory: PathBuf,
    cgroup: String,
    firewall_flags: &'static [&'static str],
    process: Option<Process>,
}

/// The command line of an engine.
#[derive(Debug, Clone)]
pub struct Cli {
    directory: PathBuf,
    entrance: Entrance,
    timeout: Duration,
}

impl Engine {
    /// Creates an engine without starting it. `host` is the directory of the host in whose
    /// namespaces the engine runs.
    pub(super) fn new(name: &str, entrance: Entrance, host: &Path) -> Self {
        let directory = host.join("docker");
        fs::write(directory.join(SETTINGS_FILE), SETTINGS).expect("a file");
        symlink("../host-run/docker.sock", directory.join("docker.sock")).expect("a link");
        let cli = Cli { directory: directory.clone(), entrance, timeout: COMMAND_TIMEOUT };
        let cgroup = world::cgroup(host);
        Self {
            name: name.to_owned(),
            cli,
            entrance,
            directory,
            cgroup,
            firewall_flags: &[],
            process: None,
        }
    }

    /// Installs a distribution's programs on the host, for the engine's next start.
    pub(super) fn install(&mut self, distribution: &Distribution) {
        distribution.install(self.entrance);
        self.firewall_flags = distribution.firewall_flags();
    }

    /// Starts the engine with the extra arguments `more`, such as `--live-restore`.
    ///
    /// # Panics
    /// The engine cannot be started.
    pub fn start(&mut self, more: &[&str]) {
        // The testing guide lists every difference from a stock engine. The soft limit is systemd's
        // default for a service.
        let mut command = Command::new("prlimit");
        command
            .args(["--nofile=1024:", "dockerd", "--log-level=warn"])
            .arg(format!("--cgroup-parent=/{}", self.cgroup))
            .args(self.firewall_flags)
            .args(more);
        let log = File::options().create(true).append(true).open(self.directory.join("log"));
        self.process = Some(Process::spawn_in(self.entrance, &command, log.expect("a log file")));
    }

    /// Waits until the engine responds.
    ///
    /// # Panics
    /// The engine exits, or the wait times out.
    pub async fn answers(&mut self) {
        let process = self.process.as_mut().expect("an engine that was started");
        let (cli, name) = (&self.cli, &self.name);
        eventually(&format!("the engine of {name} answers"), async || {
            let ended = process.ended();
            assert!(ended.is_none(), "the engine of {name} ended: {ended:?}");
            // Check first that the socket accepts connections. The request below then blocks until
            // the engine has finished starting.
            UnixStream::connect(cli.directory.join("docker.sock")).ok()?;
            (cli.run(&["version"]).code == 0).then_some(())
        })
        .await;
    }

    /// Returns true if the engine was started and has not been stopped.
    pub fn runs(&self) -> bool {
        self.process.is_some()
    }

    /// Kills the engine with SIGKILL. Its containerd exits too; containers and shims keep running.
    pub fn kill(&mut self) {
        self.process.take().expect("an engine that runs").end_by(Signal::SIGKILL);
    }

    /// Stops the engine with SIGTERM, and checks that it exits cleanly. Its containers stop too,
    /// unless it was started with `--live-restore`.
    pub fn stop(&mut self) {
        let ended = self.process.take().expect("an engine that runs").end_by(Signal::SIGTERM);
        assert!(ended.success(), "the engine of {} exits cleanly: {ended}", self.name);
    }

    /// Replaces the settings, and makes the running engine reload them.
    ///
    /// # Panics
    /// The engine is not running.
    pub fn reload(&mut self, settings: &str) {
        fs::write(self.directory.join(SETTINGS_FILE), settings).expect("a file");
        self.process.as_mut().expect("an engine that runs").signal(Signal::SIGHUP);
    }

    /// Replaces `/etc/resolv.conf` in the host's mount namespace.
    ///
    /// # Panics
    /// The file cannot be mounted.
    pub fn set_name_servers(&self, servers: &[IpAddr]) {
        let file = self.directory.join("resolv.conf");
        let lines: Vec<_> = servers.iter().map(|server| format!("nameserver {server}\n")).collect();
        fs::write(&file, lines.concat()).expect("a file");
        let arguments = ["--bind", file.to_str().expect("a path of ours"), "/etc/resolv.conf"];
        Ran::of(&self.cli.bounded("mount", &arguments).output().expect("mount starts")).done();
    }

    /// The engine's major version, such as 28.
    ///
    /// # Panics
    /// The engine is not running.
    pub fn major_version(&self) -> u32 {
        let version = self.docker(&["version", "--format={{.Server.Version}}"]).line();
        version.split('.').next().and_then(|major| major.parse().ok()).expect("a version")
    }

    /// Runs `docker`.
    pub fn docker(&self, arguments: &[&str]) -> Ran {
        self.cli.run(arguments)
    }

    /// Runs a sleeping container of the test image. `arguments` go to `docker run`.
    ///
    /// # Panics
    /// The engine returns an error.
    pub fn run(&self, arguments: &[&str]) -> Container {
        self.run_program(arguments, &[])
    }

    /// Runs `program` in a container of the test image. `arguments` go to `docker run`.
    ///
    /// # Panics
    /// The engine returns an error.
    pub fn run_program(&self, arguments: &[&str], program: &[&str]) -> Container {
        let run = ["run", "--detach", "--pull", "never"];
        let id = self.docker(&[&run, arguments, &[IMAGE], program].concat()).line();
        self.container(&id)
    }

    /// Creates a Docker network for the cluster network of the same name. `more` goes to `docker
    /// network create`.
    ///
    /// # Panics
    /// The engine returns an error.
    pub fn create_network(&self, name: &str, more: &[&str]) {
        let option = format!("network={name}");
        let create = ["network", "create", "--driver", "weft"];
        let ipam = ["--ipam-driver", "weft", "--ipam-opt", &option];
        self.docker(&[&create, &ipam, more, &[name]].concat()).line();
    }

    /// Removes the engine's network.
    ///
    /// # Panics
    /// The engine returns an error.
    pub fn remove_network(&self, name: &str) {
        self.docker(&["network", "rm", name]).line();
    }

    /// A container by its name or id.
    pub fn container(&self, name: &str) -> Container {
        Container::new(name, self.cli.clone())
    }

    /// The engine's standard output and standard error, across all starts.
    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.join("log")).unwrap_or_default()
    }

    /// Prints the tail of the log, for a failed test.
    pub(super) fn show_log(&self) {
        let log = self.log();
        // Test hosts have no upstream DNS server, and share the machine's `/sys`. The other lines
        // appear in every run, and would displace the agent's.
        let expected = [
            "query external DNS server",
            "/sys/class/net/",
            "error reading the kernel parameter",
            "msg=\"loading plugin",
            "starting signal loop",
            // The engines repeat these every second while a Swarm node is down.
            "error sending message to peer",
            "Failed to join memberlist",
        ];
        let lines = log.lines().filter(|line| !expected.iter().any(|text| line.contains(text)));
        let lines: Vec<&str> = lines.rev().take(LOG_LINES).collect();
        for line in lines.iter().rev() {
            eprintln!("docker {} | {line}", self.name);
        }
    }
}

/// Prefers the client packaged with the engine, because a newer client rejects some commands that
/// the engine supports.
pub(super) fn client() -> &'static str {
    let beside_engine = "/usr/bin/docker";
    if Path::new(beside_engine).exists() { beside_engine } else { "docker" }
}

impl Cli {
    /// Returns a client whose commands are killed after `timeout`.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Builds a `docker` command for this engine.
    pub fn command(&self, arguments: &[&str]) -> Command {
        self.bounded(client(), arguments)
    }

    /// Runs a `docker` command against this engine.
    ///
    /// # Panics
    /// When the program cannot be started.
    pub fn run(&self, arguments: &[&str]) -> Ran {
        Ran::of(&self.command(arguments).output().expect("docker starts"))
    }

    /// Runs the `docker-compose` that came with this engine, in a directory with a file
    /// `docker-compose.yml`.
    ///
    /// # Panics
    /// When the program cannot be started.
    pub fn compose(&self, directory: &Path, arguments: &[&str]) -> Ran {
        self.compose_with("/usr/bin/docker-compose", directory, arguments)
    }

    /// As [`Cli::compose`], with another Compose program.
    ///
    /// # Panics
    /// When the program cannot be started.
    pub fn compose_with(&self, program: &str, directory: &Path, arguments: &[&str]) -> Ran {
        let directory = format!("--chdir={}", directory.display());
        let compose = [&directory, program];
        let mut command = self.bounded("env", &[&compose, arguments].concat());
        Ran::of(&command.output().expect("docker-compose starts"))
    }

    pub(super) fn bounded(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new("timeout");
        command
            .args(["--kill-after=5", &self.timeout.as_secs().to_string(), program])
            .args(arguments);
        for (name, _) in std::env::vars_os() {
            let name = name.to_string_lossy();
            if name.starts_with("DOCKER_") || name.starts_with("COMPOSE_") {
                command.env_remove(&*name);
            }
        }
        let socket = format!("unix://{}", self.directory.join("docker.sock").display());
        command.env("DOCKER_HOST", socket);
        command.env("DOCKER_CONFIG", self.directory.join("client"));
        self.entrance.enter(&command)
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.directory.join("docker.sock")
    }

    pub(super) fn entrance(&self) -> Entrance {
        self.entrance
    }
}
