//! The `wireguard-go` processes of a test host.

use std::fs;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use weft_datapath::kernel::connection::Connection;
use weft_datapath::kernel::link;
use weft_datapath::kernel::namespace::Namespace;
use weft_planner::wireguard::{DEVICE, NAMESPACE};

use super::Host;

const PROGRAM: &str = "wireguard-go";

/// Whether this machine's kernel has WireGuard, so that agents never use `wireguard-go`.
pub fn kernel_has_wireguard() -> bool {
    let probe = "ip link add probe type wireguard";
    let ran = std::process::Command::new("unshare").args(["-n", "sh", "-c", probe]).output();
    ran.expect("unshare starts").status.success()
}

impl Host {
    /// Hides `wireguard-go`, and every other program, from the agents started from now on.
    pub fn hide_wireguard_go(&mut self) {
        self.set_variable("PATH", &self.directory().join("bin"));
    }

    /// The namespace of the host's WireGuard device.
    ///
    /// # Panics
    /// The host uses no encrypted network.
    pub fn wireguard_namespace(&self) -> Namespace {
        Namespace::open(self.run_dir().join("netns").join(NAMESPACE)).expect("the namespace")
    }

    /// The name of the link of the host's WireGuard device, which `wireguard-go` lengthens.
    ///
    /// # Panics
    /// The host has no such device.
    pub async fn wireguard_device(&self) -> String {
        let mut inside = Connection::open(&self.wireguard_namespace()).await.expect("netlink");
        let links = link::list(&mut inside).await.expect("links").into_iter();
        links.map(|link| link.name).find(|name| name.starts_with(DEVICE)).expect("a device")
    }

    /// The PIDs of the `wireguard-go` processes that this host's agents have started.
    pub fn wireguard_go(&self) -> Vec<i32> {
        let inner = Namespace::open(self.run_dir().join("netns").join(NAMESPACE));
        let own = [Some(self.namespace.inode()), inner.ok().map(|inner| inner.inode())];
        let is_own = |pid: &i32| {
            let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            name.trim_end() == PROGRAM
                && Namespace::of_pid(pid.cast_unsigned())
                    .is_ok_and(|namespace| own.contains(&Some(namespace.inode())))
        };
        let processes = fs::read_dir("/proc").expect("/proc").flatten();
        let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.filter(is_own).collect()
    }

    /// Sends a signal to each of [`Self::wireguard_go`].
    pub fn signal_wireguard_go(&self, signal: Signal) {
        for pid in self.wireguard_go() {
            // The process may have exited since.
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    /// Kills the processes, and removes their control sockets.
    pub(super) fn end_wireguard_go(&self) {
        let arguments = |pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).ok();
        let commands: Vec<_> = self.wireguard_go().into_iter().filter_map(arguments).collect();
        self.signal_wireguard_go(Signal::SIGKILL);
        for name in commands.iter().filter_map(|line| line.split_terminator('\0').next_back()) {
            // A host with its own `/run` has the socket there.
            drop(fs::remove_file(Path::new("/var/run/wireguard").join(format!("{name}.sock"))));
        }
    }
}
