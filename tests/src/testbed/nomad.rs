//! A real single-node Nomad on a test host, which runs tasks in that host's Docker Engine.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use nix::sys::signal::Signal;

use super::docker::Docker;
use super::engine::IMAGE;
use super::eventually_within;
use super::process::Process;
use super::program::{self, Ran};
use super::world::Entrance;

/// Timeout in seconds, after which a command is killed.
const COMMAND_SECONDS: &str = "120";
/// The API, on the loopback interface of the host's network namespace.
const ADDRESS: &str = "http://127.0.0.1:4646";
/// Gives the host its own, empty directories for CNI plugins, configurations and the cache.
const MOUNT_CNI_DIRS: &str = r#"set -eu
mkdir -p /opt/cni /var/lib/cni
for place in /opt/cni /usr/lib/cni /var/lib/cni; do
  [[ ! -d $place ]] || mount -t tmpfs tmpfs "$place"
done
"#;
/// The cgroups that Nomad creates, with cgroup v1 or v2. Their names cannot be configured.
const CGROUPS: [&str; 5] =
    ["cpu/nomad", "cpuset/nomad", "freezer/nomad", "memory/nomad", "nomad.slice"];
/// Lines of Nomad's log that a failed test shows.
const LOG_LINES: usize = 30;

/// The users of Nomad's cgroups, which parallel tests share.
static CGROUP_USERS: Mutex<CgroupUsers> = Mutex::new(CgroupUsers { count: 0, created: Vec::new() });

struct CgroupUsers {
    count: usize,
    /// The cgroups that did not exist before the first user. The last user removes them.
    created: Vec<PathBuf>,
}

impl CgroupUsers {
    fn add(&mut self) {
        if self.count == 0 {
            let all = CGROUPS.iter().map(|name| Path::new("/sys/fs/cgroup").join(name));
            self.created = all.filter(|path| !path.exists()).collect();
        }
        self.count += 1;
    }

    fn remove(&mut self) {
        self.count -= 1;
        if self.count > 0 {
            return;
        }
        for cgroup in self.created.iter().filter(|path| path.exists()) {
            // `drop` cannot report errors.
            let _ = Command::new("find").arg(cgroup).args(["-type", "d", "-delete"]).status();
        }
    }
}

/// A Nomad agent that is both server and client.
#[derive(Debug)]
pub struct Nomad {
    entrance: Entrance,
    directory: PathBuf,
    process: Option<Process>,
}

impl Nomad {
    /// The timeout for Nomad to elect a leader or to place a job.
    pub const TIMEOUT: Duration = Duration::from_secs(180);

    /// Configures Nomad on a host, with its default CNI directories, and does not start it.
    ///
    /// # Panics
    /// The files cannot be written.
    pub fn install(docker: &Docker, host: usize) -> Self {
        let entrance = docker.engines[host].cli.entrance();
        entrance.run_script(MOUNT_CNI_DIRS, &[]);
        let place = docker.testbed.hosts[host].directory();
        let directory = place.join("nomad");
        let place = place.display();
        let socket = format!("{place}/docker/docker.sock");
        let settings = settings(&format!("{place}/nomad/data"), &socket, IMAGE);
        fs::create_dir_all(&directory).expect("a directory");
        fs::write(directory.join("agent.hcl"), settings).expect("a file");
        CGROUP_USERS.lock().unwrap_or_else(PoisonError::into_inner).add();
        Self { entrance, directory, process: None }
    }

    /// Starts Nomad, and waits until its node is ready.
    ///
    /// # Panics
    /// Nomad exits, or the wait times out.
    pub async fn start(&mut self) {
        let mut command = Command::new(binary());
        command
            .args(["agent", "-log-level=trace", "-config"])
            .arg(self.directory.join("agent.hcl"));
        let log = File::options().create(true).append(true).open(self.directory.join("log"));
        let mut process = Process::spawn_in(self.entrance, &command, log.expect("a log file"));
        eventually_within(Self::TIMEOUT, "Nomad's node is ready", async || {
            assert_eq!(process.ended(), None, "Nomad exited");
            self.nomad(&["node", "status"]).stdout.contains(" ready").then_some(())
        })
        .await;
        self.process = Some(process);
    }

    /// Stops Nomad. Its tasks keep running.
    ///
    /// # Panics
    /// Nomad is not running.
    pub fn stop(&mut self) {
        self.process.take().expect("a running Nomad").end_by(Signal::SIGTERM);
    }

    /// Counts the results of CNI CHECK in Nomad's log.
    pub fn checks(&self) -> usize {
        let log = fs::read_to_string(self.directory.join("log")).unwrap_or_default();
        log.matches("passed check").count() + log.matches("configuration check failed").count()
    }

    /// Submits a job without waiting for it.
    ///
    /// # Panics
    /// Nomad rejects the job.
    pub fn submit(&self, job: &str) {
        let file = self.directory.join("job.hcl");
        fs::write(&file, job).expect("a file");
        self.nomad(&["job", "run", "-detach", file.to_str().expect("a path of ours")]).done();
    }

    /// Runs a `nomad` command against this agent.
    ///
    /// # Panics
    /// The program cannot be started.
    pub fn nomad(&self, arguments: &[&str]) -> Ran {
        let mut command = Command::new("timeout");
        command.args(["--kill-after=5", COMMAND_SECONDS]).arg(binary()).args(arguments);
        command.env("NOMAD_ADDR", ADDRESS).env("CHECKPOINT_DISABLE", "1");
        Ran::of(&self.entrance.enter(&command).output().expect("nsenter starts"))
    }
}

impl Drop for Nomad {
    fn drop(&mut self) {
        CGROUP_USERS.lock().unwrap_or_else(PoisonError::into_inner).remove();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.directory.join("log")).unwrap_or_default();
            let is_shown = |line: &&str| !line.contains("[TRACE]") && !line.contains("[DEBUG]");
            let lines: Vec<&str> = log.lines().rev().filter(is_shown).take(LOG_LINES).collect();
            lines.iter().rev().for_each(|line| eprintln!("nomad | {line}"));
        }
    }
}

pub(super) fn binary() -> PathBuf {
    program::runtime_prefix("nomad").join("bin/nomad")
}

/// Returns the agent's configuration. Nothing may contact HashiCorp, a cloud's metadata service,
/// Consul or Vault.
pub(super) fn settings(data: &str, socket: &str, pause_image: &str) -> String {
    format!(
        r#"data_dir = "{data}"
bind_addr = "127.0.0.1"
disable_update_check = true
advertise {{
  http = "127.0.0.1"
  rpc = "127.0.0.1"
  serf = "127.0.0.1"
}}
consul {{
  auto_advertise = false
  server_auto_join = false
  client_auto_join = false
}}
server {{
  enabled = true
  bootstrap_expect = 1
  heartbeat_grace = "5m"
}}
client {{
  enabled = true
  network_interface = "eth0"
  cpu_total_compute = 2000
  options = {{
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"
    "driver.allowlist" = "docker"
  }}
}}
plugin "docker" {{
  config {{
    endpoint = "unix://{socket}"
    infra_image = "{pause_image}"
    gc {{
      image = false
    }}
  }}
}}
"#
    )
}
