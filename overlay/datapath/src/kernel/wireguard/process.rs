//! The `wireguard-go` process that serves a device on a host whose kernel has no WireGuard.
//!
//! The process outlives the agent, which finds it again by its control socket. The kernel deletes
//! the TUN device when the process exits, and the process exits when the device is deleted.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{AccessFlags, access};
use rtnetlink::{LinkMessageBuilder, LinkUnspec};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

use super::uapi::Client;
use crate::kernel::connection::Connection;
use crate::kernel::error::NetlinkError;
use crate::kernel::link::{self, Link};
use crate::kernel::namespace::{self, Namespace};

const PROGRAM: &str = "wireguard-go";
/// The program's name in the package `wireguard-go` of Debian 11 and Ubuntu 22.04.
const FORMER_NAME: &str = "wireguard";
/// The program creates its control socket here, and has no option for another directory.
const SOCKETS: &str = "/var/run/wireguard";
const TUN: &str = "/dev/net/tun";
/// The time that the process has to start, and to exit.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long to wait for a new process to become idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why `wireguard-go` cannot run on this host, although it is installed.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Unusable(String);

fn unusable(reason: String) -> NetlinkError {
    let doing = "this kernel has no WireGuard, and `wireguard-go` cannot run";
    NetlinkError::io(doing, io::Error::other(Unusable(reason)))
}

impl NetlinkError {
    /// Whether the host has no usable implementation of WireGuard.
    pub fn lacks_wireguard(&self) -> bool {
        matches!(self, Self::NoWireguard) || self.is_wireguard_go_unusable()
    }

    /// Whether the kernel has no WireGuard, and the installed `wireguard-go` cannot run.
    pub(crate) fn is_wireguard_go_unusable(&self) -> bool {
        matches!(self, Self::Io { source, .. }
            if source.get_ref().is_some_and(|cause| cause.is::<Unusable>()))
    }
}

/// The process of one device, which need not be running.
#[derive(Debug)]
pub(super) struct Process {
    /// The name of the TUN device and of the control socket.
    name: String,
}

impl Process {
    /// The process for `device` in a pinned namespace. Its name contains a hash (FNV-1a) of the
    /// pin's path, because the agents of one machine share the directory of the sockets.
    pub(super) fn of(namespace: &Namespace, device: &str) -> Self {
        let path = namespace.path().as_os_str().as_encoded_bytes();
        let hash = path.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
        });
        Self { name: format!("{device}-{:011x}", hash >> 20) }
    }

    /// The process that serves a TUN device.
    pub(super) fn behind(device: &Link) -> Self {
        Self { name: device.name.clone() }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn socket(&self) -> PathBuf {
        Path::new(SOCKETS).join(format!("{}.sock", self.name))
    }

    pub(super) async fn connect(&self) -> Result<Client, NetlinkError> {
        let client = Client::connect(&self.socket()).await;
        client.map_err(|error| NetlinkError::io("connect to `wireguard-go`", error))
    }

    /// Starts the process in `outer`, and moves its TUN device into `inner`.
    pub(super) async fn start(
        &self,
        outer: &Namespace,
        inner: &Namespace,
        mtu: u32,
    ) -> Result<(), NetlinkError> {
        check_installation().await?;
        let mut command = command();
        // Signals from the agent's terminal must not reach the process.
        command.args(["--foreground", &self.name]).process_group(0);
        let runtime = tokio::runtime::Handle::current();
        let spawned = namespace::visit(outer, || {
            let _context = runtime.enter();
            command.spawn()
        });
        // The runtime reaps the process after `child` is dropped.
        let mut child = spawned?.map_err(not_started)?;
        let moved = async {
            self.wait_until_listening(&mut child).await?;
            let mut connection = Connection::open(outer).await?;
            // The process pads packets up to the MTU, which it can read only in its own namespace.
            // With an outdated value, full-sized packets would be fragmented.
            link::set_mtu(&mut connection, &self.name, mtu).await?;
            wait_until_idle(&child).await;
            let change = LinkMessageBuilder::<LinkUnspec>::new().name(&self.name);
            let change = change.setns_by_fd(inner.as_fd().as_raw_fd());
            link::set(&mut connection, &self.name, change).await
        };
        let moved = moved.await;
        if moved.is_err() {
            // Report the original error, not a cleanup error.
            drop(child.kill().await);
            drop(fs::remove_file(self.socket()));
        }
        moved
    }

    /// Waits until the process has a UDP socket. Until then, it accepts a port that is in use.
    async fn wait_until_listening(&self, child: &mut Child) -> Result<(), NetlinkError> {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            if let Ok(Some(status)) = child.try_wait() {
                return Err(unusable(format!("it stopped at startup ({status})")));
            }
            if let Ok(mut client) = self.connect().await
                && client.read().await.is_ok_and(|device| device.port != 0)
            {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(unusable(format!("it did not start in {} s", TIMEOUT.as_secs())))
    }

    /// Kills the process if it is running, and waits until it has released its UDP port.
    pub(super) async fn stop(&self) -> Result<(), NetlinkError> {
        let failed = |error| NetlinkError::io("stop `wireguard-go`", error);
        let socket = self.socket();
        let deadline = Instant::now() + TIMEOUT;
        if let Ok(client) = Client::connect(&socket).await
            && let Some(pid) = client.server()
        {
            // The process may have exited since. A survivor is reported at the deadline.
            let _ = kill(pid, Signal::SIGKILL);
            while has_thread(pid.as_raw().cast_unsigned(), |state| !matches!(state, 'Z' | 'X')) {
                if Instant::now() >= deadline {
                    return Err(failed(io::Error::from(ErrorKind::TimedOut)));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        // A process in another PID namespace exits when its socket is removed.
        match fs::remove_file(&socket) {
            Err(error) if socket.exists() => Err(failed(error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

/// The program, without the agent's environment, which can contain a join token.
fn command() -> Command {
    let path = std::env::var_os("PATH");
    let is_installed = |name: &&str| {
        path.iter().flat_map(std::env::split_paths).any(|directory| directory.join(name).is_file())
    };
    let name = [PROGRAM, FORMER_NAME].into_iter().find(is_installed);
    let mut command = Command::new(name.unwrap_or(PROGRAM));
    command.env_clear().envs(path.map(|path| ("PATH", path)));
    command.current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

fn not_started(error: io::Error) -> NetlinkError {
    if error.kind() == ErrorKind::NotFound {
        NetlinkError::NoWireguard
    } else {
        unusable(error.to_string())
    }
}

/// Checks that the program runs, and that the host has what the program needs.
pub(super) async fn check_installation() -> Result<(), NetlinkError> {
    let version = timeout(TIMEOUT, command().arg("--version").kill_on_drop(true).status()).await;
    let status = version.unwrap_or_else(|late| Err(late.into())).map_err(not_started)?;
    if !status.success() {
        return Err(unusable(format!("`{PROGRAM} --version` failed ({status})")));
    }
    let tun = File::options().read(true).write(true).open(TUN);
    tun.map_err(|error| unusable(format!("cannot open `{TUN}`: {error}")))?;
    let sockets = Path::new(SOCKETS);
    let existing = sockets.ancestors().find(|path| path.exists()).unwrap_or(sockets);
    access(existing, AccessFlags::W_OK)
        .map_err(|errno| unusable(format!("cannot write to `{SOCKETS}`: {}", errno.desc())))
}

/// Waits until the process has handled the kernel's notifications, which it does not acknowledge.
/// The threads are inspected one at a time, so a single pass could miss a handover between them.
async fn wait_until_idle(child: &Child) {
    let Some(pid) = child.id() else { return };
    let deadline = Instant::now() + IDLE_TIMEOUT;
    let mut idle_passes = 0;
    while idle_passes < 3 && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        idle_passes = if has_thread(pid, |state| state != 'S') { 0 } else { idle_passes + 1 };
    }
}

/// Whether the state of one of the process's threads (proc(5)) satisfies `is_wanted`.
fn has_thread(pid: u32, is_wanted: fn(char) -> bool) -> bool {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    threads.flatten().any(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next()).is_some_and(is_wanted)
    })
}
