//! One host of a test cluster: a namespace and a real agent process inside it.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use weft_agent_client::client::Client;
use weft_agent_client::failure::Failure;
use weft_datapath::kernel::namespace::{Namespace, run_in};

use super::plan::HostPlan;
use super::topology::explain;

/// Timeout for an agent to start responding. A restart in a busy emulated machine takes over 20 s.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Polling interval for the agent's socket.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Number of log lines that an error includes.
const LOG_LINES: usize = 5;
const CONFIG: &str = "weft.toml";

/// A host with its agent.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) plan: HostPlan,
    pub(super) client: Client,
    namespace: Namespace,
    process: Child,
}

impl Host {
    /// Starts the agent and waits until it responds.
    pub(super) async fn start(
        plan: HostPlan,
        namespace: Namespace,
        weft: &Path,
        encrypted: Option<bool>,
    ) -> Result<Self, Failure> {
        configure(&plan, encrypted).map_err(|error| {
            Failure::failed(format!("cannot configure the agent of `{}`: {error}", plan.name))
        })?;
        let process = spawn(&plan, &namespace, weft)?;
        let client = Client::new(&plan.socket);
        let mut host = Self { plan, client, namespace, process };
        host.wait_until_ready().await?;
        Ok(host)
    }

    /// Kills the agent with SIGKILL, restarts it, and waits until it responds.
    pub(super) async fn kill_and_restart(&mut self, weft: &Path) -> Result<(), Failure> {
        let killed = self.process.kill().and_then(|()| self.process.wait());
        killed.map_err(|error| {
            Failure::failed(format!("cannot kill the agent of `{}`: {error}", self.plan.name))
        })?;
        self.process = spawn(&self.plan, &self.namespace, weft)?;
        self.wait_until_ready().await
    }

    async fn wait_until_ready(&mut self) -> Result<(), Failure> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            if let Ok(Some(status)) = self.process.try_wait() {
                return Err(self.failed(&format!("exited ({status})")));
            }
            if let Ok(Ok(_)) = timeout(START_TIMEOUT, self.client.status()).await {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(self.failed("does not respond"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn failed(&self, what: &str) -> Failure {
        let log = last_lines(&self.plan.log);
        let name = &self.plan.name;
        Failure::failed(format!("the agent of `{name}` {what}{log}"))
            .with_hint("see the last lines of its log above, if there are any")
    }
}

fn last_lines(log: &Path) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<_> = text.lines().rev().take(LOG_LINES).collect();
    lines.iter().rev().fold(String::new(), |all, line| format!("{all}\n  | {line}"))
}

/// Starts a host's agent process, which inherits the network namespace of the thread that starts
/// it.
fn spawn(plan: &HostPlan, namespace: &Namespace, weft: &Path) -> Result<Child, Failure> {
    let failed = |error: io::Error| {
        Failure::failed(format!("cannot start the agent of `{}`: {error}", plan.name))
    };
    let mut command = prepare(plan, weft).map_err(failed)?;
    // As in the systemd unit, so that the benchmarks measure an installed agent's memory.
    command.env("MALLOC_ARENA_MAX", "1");
    run_in(namespace, || command.spawn()).map_err(explain)?.map_err(failed)
}

fn run_directory(plan: &HostPlan) -> &Path {
    plan.socket.parent().unwrap_or(Path::new("."))
}

/// Creates the directories, and a file that keeps the agent from reading the machine's settings.
fn configure(plan: &HostPlan, encrypted: Option<bool>) -> io::Result<()> {
    for directory in [run_directory(plan), &plan.data] {
        fs::create_dir_all(directory)?;
    }
    let settings = encrypted.map(|it| format!("encrypted = {it}\n")).unwrap_or_default();
    fs::write(plan.log.with_file_name(CONFIG), settings)
}

fn prepare(plan: &HostPlan, weft: &Path) -> io::Result<Command> {
    let (run, config) = (run_directory(plan), plan.log.with_file_name(CONFIG));
    let log = File::options().create(true).append(true).open(&plan.log)?;
    let mut command = Command::new(weft);
    let ours = |name: &std::ffi::OsStr| name.to_string_lossy().starts_with("WEFT_");
    for (name, _) in std::env::vars_os().filter(|(name, _)| ours(name)) {
        command.env_remove(name);
    }
    command
        .arg("agent")
        .args([Path::new("--config"), &config])
        .args([Path::new("--data-dir"), &plan.data])
        .args([Path::new("--run-dir"), run])
        .args([Path::new("--socket"), &plan.socket])
        .args(["--name", &plan.name])
        .args(["--advertise", &plan.address.ip().to_string()])
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        // Use a separate process group, so that Ctrl-C reaches only the `weft lab` process and not
        // its agents.
        .process_group(0);
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_shows_the_end_of_the_log() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        assert_eq!(last_lines(&log), "");
        fs::write(&log, "1\n2\n3\n4\n5\n6\n").unwrap();
        assert_eq!(last_lines(&log), "\n  | 2\n  | 3\n  | 4\n  | 5\n  | 6");
    }
}
