//! A host whose init process is a real systemd, which runs the agent from its unit file.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::Instant;

use weft_datapath::kernel::namespace::run_in;

use super::program::{Ran, weft_binary};
use super::world::cgroup;
use super::{Host, PATIENCE, POLL_INTERVAL};

const OUTSIDE: &str = include_str!("systemd/outside.sh");
const INSIDE: &str = include_str!("systemd/inside.sh");
const DISK: &str = include_str!("systemd/disk.sh");
/// The shipped unit file, unmodified.
const UNIT: &str = include_str!("../../../dist/weft.service");
/// The targets that the unit or systemd itself needs. The test provides empty stubs.
const TARGETS: [&str; 5] = ["basic", "multi-user", "network-online", "shutdown", "sysinit"];

/// A host's systemd. Dropping it kills systemd and all its services.
#[derive(Debug)]
pub struct Systemd {
    keeper: Child,
    lifeline: Option<ChildStdin>,
    init: String,
}

impl Systemd {
    /// Boots systemd on a host whose agent has not been started. Network namespaces that the agent
    /// needs to see must already exist.
    ///
    /// # Panics
    /// Without root, or without systemd.
    pub fn boot(host: &Host) -> Self {
        let units = write_units(host);
        fs::write(units.join("weft.service"), UNIT).expect("a unit");
        let wants = "[Unit]\nDescription=The test's\nWants=weft.service\n";
        fs::write(units.join("multi-user.target"), wants).expect("a target");
        Self::start(host, "systemd", INSIDE, &[units.as_os_str(), weft_binary().as_os_str()])
    }

    /// Adds a unit file for a later [`Self::boot`].
    ///
    /// # Panics
    /// The file cannot be written.
    pub fn add_unit(host: &Host, name: &str, text: &str) {
        fs::write(write_units(host).join(name), text).expect("a unit");
    }

    /// Boots systemd on a host without an agent, for installing packages. The host sees the
    /// machine's files through an in-memory overlay.
    ///
    /// # Panics
    /// Without root, or without systemd.
    pub fn boot_for_packages(host: &Host) -> Self {
        Self::start(host, "systemd", INSIDE, &[write_units(host).as_os_str()])
    }

    /// Boots the Debian system whose root directory is `release`, with access to the directories in
    /// `shared`. Files that the system changes are stored in the host's directory.
    pub fn boot_release(host: &Host, release: &Path, shared: &[PathBuf]) -> Self {
        let disk = host.directory().join("disk");
        let own = [release.as_os_str(), disk.as_os_str(), host.name.as_ref()];
        let arguments = own.into_iter().chain(shared.iter().map(|path| path.as_os_str()));
        // Recent releases of systemd need cgroup v2.
        Self::start(host, "unified", DISK, &arguments.collect::<Vec<_>>())
    }

    /// Returns when systemd responds. Its units may still be starting.
    fn start(host: &Host, hierarchy: &str, script: &str, arguments: &[&OsStr]) -> Self {
        let directory = host.directory();
        fs::create_dir_all(host.run_dir()).expect("a directory");
        let log = File::create(directory.join("log")).expect("a log file");
        let mut command = Command::new("bash");
        command
            .args(["-c", OUTSIDE, "keeper", &cgroup(directory), hierarchy, script])
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            // Use a separate process group, so that Ctrl-C stops only the test, which then stops
            // this process.
            .process_group(0);
        let spawned = run_in(&host.namespace, || command.spawn()).expect("the namespace");
        let mut keeper = spawned.expect("bash starts");
        let lifeline = keeper.stdin.take();
        let mut init = String::new();
        let stdout = keeper.stdout.take().expect("a pipe");
        BufReader::new(stdout).read_line(&mut init).expect("a line");
        let init = init.trim().to_owned();
        assert!(!init.is_empty(), "systemd starts: {}", host.log());
        let systemd = Self { keeper, lifeline, init };
        // The script prints the PID before it executes systemd.
        let deadline = Instant::now() + PATIENCE;
        while systemd.systemctl(&["show", "--property=Version"]).stdout.is_empty() {
            assert!(Instant::now() < deadline, "systemd responds: {}", host.log());
            std::thread::sleep(POLL_INTERVAL);
        }
        systemd
    }

    /// Runs `systemctl` on the host.
    ///
    /// # Panics
    /// The command cannot be started.
    pub fn systemctl(&self, arguments: &[&str]) -> Ran {
        self.run(&[&["systemctl"], arguments].concat())
    }

    /// Runs a command on the host.
    ///
    /// # Panics
    /// The command cannot be started.
    pub fn run(&self, line: &[&str]) -> Ran {
        let mut command = Command::new("timeout");
        command
            .args(["--kill-after=5", "150", "nsenter", "--target", &self.init])
            .args(["--mount", "--pid", "--net", "--uts", "--"])
            .args(line)
            .stdin(Stdio::null());
        Ran::of(&command.output().expect("nsenter starts"))
    }

    /// Runs a bash script as root in `/root`. It stops at the first command that fails.
    pub fn sh(&self, script: &str) -> Ran {
        let environment = ["env", "-i", "--chdir=/root", "HOME=/root", "PATH=/usr/sbin:/usr/bin"];
        self.run(&[&environment[..], &["bash", "-eo", "pipefail", "-c", script]].concat())
    }

    /// Returns the path through which the test can access `file`, which is relative to the host's
    /// root.
    pub(super) fn path(&self, file: &str) -> PathBuf {
        format!("/proc/{}/root/{file}", self.init).into()
    }

    /// A property of the agent's unit.
    ///
    /// # Panics
    /// systemd does not respond.
    pub fn property(&self, name: &str) -> String {
        self.systemctl(&["show", "--value", "--property", name, "weft.service"]).line()
    }
}

impl Drop for Systemd {
    fn drop(&mut self) {
        drop(self.lifeline.take());
        // `drop` cannot report errors.
        let _ = self.keeper.wait();
    }
}

/// Writes the stub targets, and a drop-in for the agent's unit as `systemctl edit` would.
fn write_units(host: &Host) -> PathBuf {
    let units = host.directory().join("units");
    let own = units.join("weft.service.d");
    fs::create_dir_all(&own).expect("a directory");
    let socket = host.run_dir().join("weft.sock");
    let settings = format!(
        "[Service]\nEnvironment=WEFT_NAME={} WEFT_ADVERTISE={} WEFT_SOCKET={}\n",
        host.name,
        host.address(),
        socket.display()
    );
    fs::write(own.join("test.conf"), settings).expect("settings");
    for target in TARGETS {
        let text = format!("[Unit]\nDescription=The test's {target}\n");
        fs::write(units.join(format!("{target}.target")), text).expect("a target");
    }
    units
}
