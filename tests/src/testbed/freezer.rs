//! Freezes the programs of a host with SIGSTOP, as a model of a stalled disk.

use std::fs;
use std::path::PathBuf;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::Docker;

/// The programs to freeze.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Programs {
    /// `dockerd` and `containerd`. The containers keep running.
    Engine,
    /// The agent, its resolver, the engine and all containers. The kernel keeps responding, and so
    /// does `wireguard-go`, which uses no disk.
    All,
}

/// Frozen processes, which continue when this value is dropped. Drop it before their host.
#[derive(Debug)]
pub struct Frozen {
    /// The processes and their parents. `nsenter` stops itself together with its child.
    processes: Vec<Pid>,
}

#[derive(Debug)]
struct Process {
    id: Pid,
    parent: Pid,
    name: String,
    pid_namespace: PathBuf,
}

impl Docker {
    /// Freezes programs that run in a host's PID namespace.
    ///
    /// # Panics
    /// No such program runs.
    pub fn freeze(&self, host: usize, programs: Programs) -> Frozen {
        let init = Process::read(self.engines[host].cli.entrance().init_id()).expect("the host");
        let ids = fs::read_dir("/proc").expect("/proc").flatten();
        let all = ids.filter_map(|it| Process::read(it.file_name().to_str()?.parse().ok()?));
        let (mut own, mut others): (Vec<_>, Vec<_>) = all
            .filter(|it| it.id != init.id)
            .partition(|it| it.pid_namespace == init.pid_namespace);
        // Containers have nested PID namespaces.
        while let Some(child) = others.iter().position(|it| own.iter().any(|p| p.id == it.parent)) {
            own.push(others.swap_remove(child));
        }
        own.retain(|it| it.name != "wireguard-go");
        if programs == Programs::Engine {
            own.retain(|it| it.name == "dockerd" || it.name == "containerd");
        }
        assert!(!own.is_empty(), "{programs:?} runs on host {host}");
        // A short-lived process may have exited since the listing.
        own.retain(|it| kill(it.id, Signal::SIGSTOP).is_ok());
        Frozen { processes: own.iter().flat_map(|it| [it.id, it.parent]).collect() }
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        for process in &self.processes {
            // A continued process may exit, and end its parent.
            let _ = kill(*process, Signal::SIGCONT);
        }
    }
}

impl Process {
    fn read(id: u32) -> Option<Self> {
        let status = fs::read_to_string(format!("/proc/{id}/status")).ok()?;
        let field = |key| status.lines().find_map(|line| Some(line.strip_prefix(key)?.trim()));
        Some(Self {
            id: Pid::from_raw(id.try_into().ok()?),
            parent: Pid::from_raw(field("PPid:")?.parse().ok()?),
            name: field("Name:")?.to_owned(),
            pid_namespace: fs::read_link(format!("/proc/{id}/ns/pid")).ok()?,
        })
    }
}
