//! A test host's own PID and mount namespaces, which isolate its Docker engine.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};

use weft_datapath::kernel::namespace::{Namespace, run_in};

const OUTSIDE: &str = include_str!("world/outside.sh");
const INSIDE: &str = include_str!("world/inside.sh");
const REBOOT: &str =
    concat!(include_str!("world/reboot.sh"), include_str!("world/clear_network.sh"));

/// The namespaces of one host. Their processes and mounts, and the host's directory and cgroups,
/// are removed on drop, and also if the test dies without cleaning up.
#[derive(Debug)]
pub(super) struct HostNamespaces {
    entrance: Entrance,
    keeper: Child,
    lifeline: Option<ChildStdin>,
}

/// A handle for entering a host's namespaces.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entrance {
    init: u32,
}

impl HostNamespaces {
    /// Creates the namespaces inside the host's network namespace. `directory` belongs to the host,
    /// and is removed with them.
    pub(super) fn make(namespace: &Namespace, directory: &Path) -> Self {
        let mut command = Command::new("bash");
        command
            .args(["-c", OUTSIDE, "keeper"])
            .arg(directory)
            .args([&cgroup(directory), INSIDE])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // Use a separate process group, so that Ctrl-C stops only the test, which then stops
            // this process.
            .process_group(0);
        let spawned = run_in(namespace, || command.spawn()).expect("the namespace");
        let mut keeper = spawned.expect("bash starts");
        let lifeline = keeper.stdin.take();
        let mut line = String::new();
        let stdout = keeper.stdout.take().expect("a pipe");
        BufReader::new(stdout).read_line(&mut line).expect("a line");
        let init = line.trim().parse().expect("the host's init process prints its PID");
        Self { entrance: Entrance { init }, keeper, lifeline }
    }

    pub(super) fn entrance(&self) -> Entrance {
        self.entrance
    }
}

impl Drop for HostNamespaces {
    fn drop(&mut self) {
        drop(self.lifeline.take());
        // `drop` cannot report errors.
        let _ = self.keeper.wait();
    }
}

impl Entrance {
    /// The PID of the host's init process, as the test sees it.
    pub(super) fn init_id(self) -> u32 {
        self.init
    }

    /// Wraps a command so that it runs in the host's namespaces.
    pub(super) fn enter(self, inner: &Command) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &self.init.to_string(), "--net", "--mount", "--uts", "--pid", "--"])
            .arg(inner.get_program())
            .args(inner.get_args())
            .stdin(Stdio::null())
            .process_group(0);
        for (name, value) in inner.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command
    }

    /// Kills the host's processes that have this name, with SIGKILL.
    ///
    /// # Panics
    /// No such process is running.
    pub(super) fn kill_by_name(self, name: &str) {
        // The command runs in this host's PID namespace, so it cannot kill other hosts' processes.
        let mut kill = Command::new("bash");
        kill.args(["-c", r#"kill -KILL $(pidof "$1")"#, "kill", name]);
        let killed = self.enter(&kill).status().expect("nsenter starts");
        assert!(killed.success(), "`{name}` runs and is killed");
    }

    /// Kills the host's processes and clears its in-memory and kernel state. Keeps `directory` and
    /// `uplink`.
    ///
    /// # Panics
    /// Some state remains.
    pub(super) fn reboot(self, directory: &Path, uplink: &str) {
        self.run_script(REBOOT, &[directory.as_os_str(), uplink.as_ref()]);
    }

    /// Runs a testbed script in the host's namespaces.
    ///
    /// # Panics
    /// The script fails.
    pub(super) fn run_script(self, script: &str, arguments: &[&OsStr]) {
        let mut command = Command::new("bash");
        command.args(["-c", script, "world"]).args(arguments);
        let done = self.enter(&command).status().expect("nsenter starts");
        assert!(done.success(), "a test host script with {arguments:?} failed: {done}");
    }

    /// The path of a process's network namespace, given its PID inside the host.
    pub(super) fn namespace_of(self, process: u32) -> PathBuf {
        format!("/proc/{}/root/proc/{process}/ns/net", self.init).into()
    }
}

/// The name of a host's cgroups: the last two components of its directory, joined by a dash.
pub(super) fn cgroup(directory: &Path) -> String {
    let names: Vec<_> = directory.iter().map(|name| name.to_string_lossy()).collect();
    names[names.len().saturating_sub(2)..].join("-")
}
