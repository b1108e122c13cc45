//! A daemon that a test started.

use std::fs::{self, File};
use std::process::{Child, Command, ExitStatus};
use std::thread::sleep;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::world::Entrance;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A running process that the test started, either directly or through `nsenter`.
#[derive(Debug)]
pub(super) struct Process {
    child: Child,
    target: Pid,
}

impl Process {
    /// Wraps a direct child.
    pub(super) fn plain(child: Child) -> Self {
        let target = pid(child.id());
        Self { child, target }
    }

    /// Starts a command in a host's namespaces, with its output going to `log`.
    pub(super) fn spawn_in(entrance: Entrance, inner: &Command, log: File) -> Self {
        let mut command = entrance.enter(inner);
        command.stdout(log.try_clone().expect("a descriptor")).stderr(log);
        Self::entered(command.spawn().expect("nsenter starts"))
    }

    /// Finds the only child of `nsenter`, which exits with that child but does not forward signals.
    fn entered(mut child: Child) -> Self {
        let target = loop {
            if let Some(target) = only_child_of(child.id()) {
                break target;
            }
            let ended = child.try_wait().expect("our own child");
            assert!(ended.is_none(), "the command in the test host exited immediately: {ended:?}");
            sleep(POLL_INTERVAL);
        };
        Self { child, target }
    }

    /// Sends a signal, and waits for the process to exit.
    pub(super) fn end_by(&mut self, signal: Signal) -> ExitStatus {
        self.signal(signal);
        if self.ended().is_none() {
            // `nsenter` stops itself when its child is stopped, but does not resume when the child
            // does.
            kill(pid(self.child.id()), Signal::SIGCONT).expect("our own child");
        }
        self.child.wait().expect("our own child")
    }

    /// Sends a signal, unless the process has already exited.
    pub(super) fn signal(&mut self, signal: Signal) {
        if self.ended().is_some() {
            return;
        }
        match kill(self.target, signal) {
            // `ESRCH` means that the process has just exited, and that `nsenter` is about to exit.
            Ok(()) | Err(Errno::ESRCH) => (),
            Err(error) => panic!("{signal} for our own child {}: {error}", self.target),
        }
    }

    /// The process id.
    pub(super) fn id(&self) -> i32 {
        self.target.as_raw()
    }

    /// The exit status, if the process has exited.
    pub(super) fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("our own child")
    }
}

fn pid(id: u32) -> Pid {
    Pid::from_raw(i32::try_from(id).expect("a process id"))
}

/// Finds a process by its parent. In /proc/PID/stat, the parent is the second field after the name,
/// which ends at the last parenthesis (proc(5)).
fn only_child_of(parent: u32) -> Option<Pid> {
    let parent = parent.to_string();
    fs::read_dir("/proc").expect("/proc").find_map(|entry| {
        let id = entry.ok()?.file_name().to_str()?.parse().ok()?;
        let stat = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
        let (_, rest) = stat.rsplit_once(')')?;
        (rest.split_whitespace().nth(1) == Some(&parent)).then(|| pid(id))
    })
}
