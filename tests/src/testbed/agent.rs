//! A test host and its agent process.

use std::fs::{self, File};
use std::net::IpAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::time::{Instant, sleep};
use weft_agent_client::client::Client;
use weft_agent_client::views::{Finding, NodeReport};
use weft_api::control::{
    AttachRequest, CheckStatus, ClusterState, DetachRequest, EndpointResource,
};
use weft_datapath::kernel::namespace::{Namespace, run_in};

use super::clock::Clock;
use super::ground::UPLINK;
use super::kernel::Kernel;
use super::process::Process;
use super::program::{self, Ran};
use super::sandbox::Sandbox;
use super::world::{Entrance, HostNamespaces};
use super::{PATIENCE, eventually, rule_count};

/// The agent's control socket in its run directory.
const SOCKET: &str = "weft.sock";
/// The nftables table that exists while the agent probes the firewall.
const PROBE_TABLE: &str = "weft-probe";
/// Lines of an agent's log that a failed test shows.
const LOG_LINES: usize = 30;
/// Pause between runs of `weft doctor`, which probes the kernel's features each time.
const DOCTOR_INTERVAL: Duration = Duration::from_millis(250);

/// A host on the underlay, and its agent if one is running.
#[derive(Debug)]
pub struct Host {
    /// `h1`, `h2` and so on.
    pub name: String,
    /// A client for the agent's control socket.
    pub client: Client,
    /// The host's network namespace.
    pub namespace: Namespace,
    addresses: [IpAddr; 2],
    directory: PathBuf,
    run_dir: PathBuf,
    process: Option<Process>,
    world: Option<HostNamespaces>,
    environment: Vec<(String, PathBuf)>,
    weft: PathBuf,
    detects_address: bool,
}

impl Host {
    pub(super) fn new(
        number: usize,
        namespace: Namespace,
        addresses: [IpAddr; 2],
        directory: PathBuf,
    ) -> Self {
        fs::create_dir_all(&directory).expect("a directory");
        let run_dir = directory.join("run");
        let client = Client::new(run_dir.join(SOCKET));
        let name = format!("h{}", number + 1);
        Self {
            name,
            client,
            namespace,
            addresses,
            directory,
            run_dir,
            process: None,
            world: None,
            environment: Vec::new(),
            weft: program::weft_binary(),
            detects_address: false,
        }
    }

    /// Gives the host its own PID and mount namespaces and `/run`. Returns the handle to enter
    /// them.
    pub(super) fn isolate(&mut self) -> Entrance {
        self.run_dir = self.directory.join("host-run/weft");
        self.client = Client::new(self.run_dir.join(SOCKET));
        let world = HostNamespaces::make(&self.namespace, &self.directory);
        self.world.insert(world).entrance()
    }

    /// The handle to enter the host's own PID and mount namespaces, if it has them.
    pub(super) fn entrance(&self) -> Option<Entrance> {
        self.world.as_ref().map(HostNamespaces::entrance)
    }

    /// Simulates a power failure. Only the disk and the uplink's configuration survive.
    ///
    /// # Panics
    /// The host does not have its own PID namespace, or something else survives.
    pub fn power_off(&mut self) {
        if self.runs() {
            self.kill();
        }
        self.entrance().expect("a host with its own PID namespace").reboot(&self.directory, UPLINK);
    }

    /// The host's directory.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// The address that the agent advertises.
    pub fn address(&self) -> IpAddr {
        self.addresses[0]
    }

    /// The host's IPv4 and IPv6 underlay addresses, the advertised one first.
    pub fn addresses(&self) -> [IpAddr; 2] {
        self.addresses
    }

    /// The agent's state directory.
    pub fn data_dir(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// The directory of the agent's socket and namespace pins.
    pub fn run_dir(&self) -> PathBuf {
        self.run_dir.clone()
    }

    /// The namespace of one of this host's networks.
    ///
    /// # Panics
    /// The host has no network.
    pub fn network_namespace(&self) -> PathBuf {
        let pins = fs::read_dir(self.run_dir.join("netns")).expect("the pins").flatten();
        let mut pins =
            pins.filter(|pin| weft_planner::names::is_ours(&pin.file_name().to_string_lossy()));
        pins.next().expect("a network").path()
    }

    /// The agent's standard output and standard error, across all starts.
    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.join("log")).unwrap_or_default()
    }

    /// The agent's command line. Arguments in `more` override the defaults.
    pub fn agent_command(&self, more: &[&str]) -> Command {
        let config = self.directory.join("weft.toml");
        if !config.exists() {
            // Keep the agent from reading the machine's configuration.
            fs::write(&config, "").expect("a file");
        }
        let text = |path: PathBuf| path.to_str().expect("a path of ours").to_owned();
        let usual = [
            ("--config", text(config)),
            ("--data-dir", text(self.data_dir())),
            ("--run-dir", text(self.run_dir())),
            ("--name", self.name.clone()),
            ("--advertise", self.address().to_string()),
        ];
        let mut command = program::command_of(&self.weft);
        command.arg("agent");
        for (flag, value) in usual {
            let is_detected = self.detects_address && flag == "--advertise";
            if !is_detected && !more.contains(&flag) {
                command.args([flag, &value]);
            }
        }
        // Keep the agent from using the machine's Docker engine.
        command.env("WEFT_DOCKER_ENGINE", self.directory.join("docker/docker.sock"));
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        // Use a separate process group, so that Ctrl-C stops the test, which then stops the agents.
        command.args(more).stdin(Stdio::null()).process_group(0);
        command
    }

    /// Starts agents without `--advertise` from now on, so they use the default route's address.
    pub fn detect_address(&mut self) {
        self.detects_address = true;
    }

    /// Uses another `weft` binary for agents and commands started from now on.
    pub fn install(&mut self, weft: &Path) {
        self.weft = weft.to_owned();
    }

    /// Whether the running agent is an earlier release, which has no opt-out and does not encrypt.
    pub async fn runs_release(&self) -> bool {
        self.client.status().await.expect("a running agent");
        self.client.require_this_release().await.is_err()
    }

    /// The `weft` binary that this host runs.
    pub(super) fn binary(&self) -> &Path {
        &self.weft
    }

    /// Uses this wall clock for agents started from now on.
    pub fn set_clock(&mut self, clock: &Clock) {
        for (name, value) in clock.environment() {
            self.set_variable(name, value);
        }
    }

    /// Sets an environment variable of the agents started from now on.
    pub fn set_variable(&mut self, name: &str, value: &Path) {
        self.environment.retain(|(known, _)| known != name);
        self.environment.push((name.to_owned(), value.to_owned()));
    }

    /// Starts the agent with the extra arguments `more`.
    ///
    /// # Panics
    /// The agent cannot be started.
    pub fn start(&mut self, more: &[&str]) {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.directory.join("log"))
            .expect("a log file");
        let mut command = self.agent_command(more);
        self.process = Some(match &self.world {
            None => {
                command.stdout(log.try_clone().expect("a descriptor")).stderr(log);
                let child = run_in(&self.namespace, || command.spawn()).expect("the namespace");
                Process::plain(child.expect("the agent starts"))
            }
            Some(world) => Process::spawn_in(world.entrance(), &command, log),
        });
    }

    /// Runs a program such as `ip` or `nft` in this host's namespace.
    ///
    /// # Panics
    /// The program fails.
    pub fn run(&self, program: &str, arguments: &[&str]) {
        let ran = self.run_agent(Command::new(program).args(arguments));
        assert_eq!(ran.code, 0, "{program} {arguments:?}: {ran:?}");
    }

    /// Runs an agent command in this host's namespace, and waits for it to exit.
    ///
    /// # Panics
    /// The command cannot be started.
    pub fn run_agent(&self, command: &mut Command) -> Ran {
        let output = run_in(&self.namespace, || command.output()).expect("the namespace");
        Ran::of(&output.expect("the agent starts"))
    }

    /// Waits until the agent is ready and sees `count` alive members, including itself.
    ///
    /// # Panics
    /// The wait times out.
    pub async fn is_one_of(&self, count: u64) {
        eventually(&format!("{} knows {count} members", self.name), async || {
            let status = self.client.status().await.ok()?;
            (status.state == ClusterState::Ready && status.members.alive == count).then_some(())
        })
        .await;
    }

    /// Waits until the agent responds.
    ///
    /// # Panics
    /// The agent exits, or the wait times out.
    pub async fn answers(&mut self) {
        let process = self.process.as_mut().expect("an agent that was started");
        let (client, name) = (&self.client, &self.name);
        eventually(&format!("the agent of {name} answers"), async || {
            let ended = process.ended();
            assert!(ended.is_none(), "the agent of {name} ended: {ended:?}");
            client.status().await.ok()
        })
        .await;
    }

    /// Returns true if the agent was started and has not been stopped.
    pub fn runs(&self) -> bool {
        self.process.is_some()
    }

    /// Kills the agent with SIGKILL.
    pub fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
    }

    /// Kills the resolver process with SIGKILL. The host must have its own PID namespace.
    ///
    /// # Panics
    /// No resolver is running.
    pub fn kill_resolver(&self) {
        let world = self.world.as_ref().expect("a host with its own PID namespace");
        world.entrance().kill_by_name("weft-resolver");
    }

    /// Stops the agent with SIGTERM, and checks that it exits with code 0.
    pub fn stop(&mut self) {
        let code = self.signal(Signal::SIGTERM);
        assert_eq!(code, Some(0), "the agent of {} exits cleanly", self.name);
    }

    /// Freezes the agent with SIGSTOP, so that it stops responding without closing its sockets.
    ///
    /// # Panics
    /// The agent is not running.
    pub fn freeze(&mut self) {
        self.process.as_mut().expect("an agent that runs").signal(Signal::SIGSTOP);
    }

    /// Freezes the agent while it does not probe the firewall. The table of a probe belongs to the
    /// agent's socket, so `nft` could not load a ruleset that contains it.
    ///
    /// # Panics
    /// The agent is not running, or its probe does not end.
    pub async fn freeze_between_probes(&mut self) {
        eventually("the probe of the firewall ends", async || {
            self.freeze();
            let is_probing = self.nft("list tables").stdout.contains(PROBE_TABLE);
            if is_probing {
                self.thaw();
            }
            (!is_probing).then_some(())
        })
        .await;
    }

    /// Returns the output of `nft list ruleset`, at a moment without a probe of the firewall.
    ///
    /// # Panics
    /// `nft` fails, or the probe does not end.
    pub async fn saved_ruleset(&self) -> String {
        eventually("the probe of the firewall ends", async || {
            let listed = self.nft("list ruleset");
            listed.done();
            (!listed.stdout.contains(PROBE_TABLE)).then_some(listed.stdout)
        })
        .await
    }

    /// Saves the ruleset, and replaces it with the saved one in one transaction.
    ///
    /// # Panics
    /// `nft` cannot load what it has listed.
    pub async fn reload_ruleset(&self) {
        rule_count::load(&self.namespace, &self.saved_ruleset().await);
    }

    /// Resumes a frozen agent with SIGCONT.
    ///
    /// # Panics
    /// The agent is not running.
    pub fn thaw(&mut self) {
        self.process.as_mut().expect("an agent that runs").signal(Signal::SIGCONT);
    }

    /// Waits for the agent to exit, and returns its exit code.
    ///
    /// # Panics
    /// The wait times out.
    pub async fn ends(&mut self) -> Option<i32> {
        let process = self.process.as_mut().expect("an agent that was started");
        let what = format!("the agent of {} ends", self.name);
        let ended = eventually(&what, async || process.ended()).await;
        self.process = None;
        ended.code()
    }

    /// Returns the agent's exit status, if it has exited.
    ///
    /// # Panics
    /// The agent was not started.
    pub fn ended(&mut self) -> Option<std::process::ExitStatus> {
        self.process.as_mut().expect("an agent that was started").ended()
    }

    /// The agent's PID.
    ///
    /// # Panics
    /// The agent is not running.
    pub fn process_id(&self) -> i32 {
        self.process.as_ref().expect("an agent that runs").id()
    }

    /// Sets the running agent's soft limit of descriptors. With a limit of 3, it can open none.
    pub fn limit_descriptors(&self, limit: u32) {
        let pid = self.process_id().to_string();
        self.run("prlimit", &["--pid", &pid, &format!("--nofile={limit}:")]);
    }

    /// Counts the resolver process's open files. Returns 0 if no resolver is running.
    pub fn resolvers_files(&self) -> usize {
        let socket = self.run_dir.join("dns.sock");
        let is_its = |process: &PathBuf| {
            let words = fs::read(process.join("cmdline")).unwrap_or_default();
            words.split(|byte| *byte == 0).any(|word| word == socket.as_os_str().as_encoded_bytes())
        };
        let processes = fs::read_dir("/proc").expect("/proc").flatten().map(|entry| entry.path());
        let its = processes.filter(is_its);
        its.filter_map(|process| Some(fs::read_dir(process.join("fd")).ok()?.count())).sum()
    }

    /// Returns the report of `weft doctor`, regardless of its exit code.
    ///
    /// # Panics
    /// The output cannot be parsed.
    pub fn doctor(&self) -> NodeReport {
        let ran = self.weft(&["doctor", "--json"]);
        serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}: {ran:?}"))
    }

    /// Waits until `weft doctor` reports a problem in `check`, with `words` in its detail.
    ///
    /// # Panics
    /// The wait times out.
    pub async fn finds(&self, check: &str, words: &str) {
        let what = format!("`weft doctor` on {} finds `{check}`: {words}", self.name);
        let deadline = Instant::now() + PATIENCE;
        loop {
            let report = self.doctor();
            let finds = |found: &Finding| {
                found.status != CheckStatus::Ok
                    && found.check == check
                    && found.detail.contains(words)
            };
            if report.checks.iter().any(finds) {
                return;
            }
            assert!(Instant::now() < deadline, "not within {PATIENCE:?}: {what}: {report:#?}");
            sleep(DOCTOR_INTERVAL).await;
        }
    }

    /// Waits until `weft doctor` reports no problem in `check`.
    ///
    /// # Panics
    /// The wait times out.
    pub async fn finds_well(&self, check: &str) {
        eventually(&format!("`weft doctor` on {} passes `{check}`", self.name), async || {
            sleep(DOCTOR_INTERVAL).await;
            let is_wrong =
                |found: &Finding| found.check == check && found.status != CheckStatus::Ok;
            (!self.doctor().checks.iter().any(is_wrong)).then_some(())
        })
        .await;
    }

    fn signal(&mut self, signal: Signal) -> Option<i32> {
        self.process.take().expect("an agent that runs").end_by(signal).code()
    }

    /// Kills the host's processes at the end of a test. Prints the log's tail if the test failed.
    pub(super) fn end(&mut self) {
        if let Some(process) = &mut self.process {
            process.end_by(Signal::SIGKILL);
        }
        self.end_wireguard_go();
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            // A backtrace is longer than `LOG_LINES`, and would hide the agent's panic message.
            let panic = lines.iter().position(|line| line.contains("panicked"));
            for line in &lines[panic.unwrap_or(lines.len()).saturating_sub(LOG_LINES)..] {
                eprintln!("{} | {line}", self.name);
            }
        }
        drop(self.world.take());
    }

    /// Builds a `weft` command for this host's agent.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = program::command_of(&self.weft);
        command.args(arguments).env("WEFT_SOCKET", self.client.socket()).stdin(Stdio::null());
        command
    }

    /// Runs a `weft` command against this host's agent.
    ///
    /// # Panics
    /// The program cannot be started.
    pub fn weft(&self, arguments: &[&str]) -> Ran {
        Ran::of(&self.command(arguments).output().expect("weft starts"))
    }

    /// Runs a `weft` command in the host's namespaces, for commands that inspect the kernel.
    ///
    /// # Panics
    /// The program cannot be started.
    pub fn weft_there(&self, arguments: &[&str]) -> Ran {
        self.run_there(self.command(arguments))
    }

    /// Runs the host's own `nft`. The machine's older one crashes on the rules of an engine with
    /// the nftables backend.
    ///
    /// # Panics
    /// The program cannot be started.
    pub fn nft(&self, script: &str) -> Ran {
        let mut command = Command::new("nft");
        command.arg(script);
        self.run_there(command)
    }

    /// Runs a command in all of the host's namespaces, and so with the host's own programs.
    ///
    /// # Panics
    /// The command cannot be started.
    pub fn run_there(&self, mut command: Command) -> Ran {
        if let Some(world) = &self.world {
            command = world.entrance().enter(&command);
        }
        let ran = run_in(&self.namespace, || command.output()).expect("the namespace");
        Ran::of(&ran.expect("the program starts"))
    }

    /// Attaches a sandbox with the defaults.
    pub async fn attach(&self, network: &str, name: &str, sandbox: &Sandbox) -> EndpointResource {
        let request = AttachRequest {
            network: network.to_owned(),
            name: Some(name.to_owned()),
            addresses: Vec::new(),
            mac: None,
            netns: sandbox.path().display().to_string(),
            ifname: None,
            options: Default::default(),
        };
        let attached = self.client.attach(&request).await;
        let endpoint =
            attached.unwrap_or_else(|error| panic!("attach {name} on {}: {error}", self.name));
        sandbox.shorten_neighbour_retries();
        endpoint
    }

    /// Detaches an endpoint.
    ///
    /// # Panics
    /// The agent returns an error.
    pub async fn detach(&self, endpoint: &str) {
        let request = DetachRequest { endpoint: endpoint.to_owned() };
        let detached = self.client.detach(&request).await;
        detached.unwrap_or_else(|error| panic!("detach {endpoint} on {}: {error}", self.name));
    }

    /// Reads Weft's kernel state on this host.
    pub async fn kernel(&self) -> Kernel {
        Kernel::read(&self.namespace, &self.run_dir()).await
    }
}
