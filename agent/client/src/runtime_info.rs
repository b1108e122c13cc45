//! Files that the agent writes beside its control socket. While the agent is down, clients read
//! them to find its state file and to check whether it is restarting or waiting.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::atomic_file;
use crate::spool::target;

/// Appended to the control socket's path to name the runtime info file.
const INFO_SUFFIX: &str = ".places";
const EXPECTED_SUFFIX: &str = ".expected";
const WAITING_SUFFIX: &str = ".waiting";
/// Maximum size of the runtime info file.
const INFO_BYTES_MAX: u64 = 16 << 10;
/// How long callers wait for an agent that is stopping or starting.
pub const EXPECTED_FOR: Duration = Duration::from_secs(10);

/// The identity and the directories of the agent that last listened on a control socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuntimeInfo {
    /// The node's name.
    pub name: String,
    /// The node's gossip address.
    pub advertise: SocketAddr,
    /// The state file.
    pub state: PathBuf,
    /// The directory of runtime files.
    pub run_dir: PathBuf,
    /// The inode of the agent's network namespace.
    pub namespace: Option<u64>,
}

impl RuntimeInfo {
    /// Writes the runtime info beside the control socket.
    pub fn save(&self, socket: &Path) {
        write_or_warn(&beside(socket, INFO_SUFFIX), &serde_json::to_vec(self).unwrap_or_default());
    }

    /// Reads the runtime info of the agent that last listened on `socket`.
    pub fn read(socket: &Path) -> Option<Self> {
        let file = File::open(beside(socket, INFO_SUFFIX)).ok()?;
        serde_json::from_reader(io::BufReader::new(file.take(INFO_BYTES_MAX))).ok()
    }
}

/// Writes a marker file that makes clients wait for the agent, because the agent is stopping or
/// starting, as in an upgrade.
pub fn set_restart_marker(socket: &Path) {
    write_or_warn(&beside(socket, EXPECTED_SUFFIX), &[]);
}

/// Removes the file that makes callers wait for the agent. Called once the agent runs or has
/// failed.
pub fn clear_restart_marker(socket: &Path) {
    // A failed removal is harmless: clients ignore a marker file older than `EXPECTED_FOR`.
    let _ = fs::remove_file(beside(socket, EXPECTED_SUFFIX));
}

/// Returns whether callers should wait for the agent.
pub fn is_expected(socket: &Path) -> bool {
    let since = fs::metadata(beside(socket, EXPECTED_SUFFIX)).and_then(|file| file.modified());
    since.is_ok_and(|since| since.elapsed().is_ok_and(|passed| passed < EXPECTED_FOR))
}

/// Shows clients why the agent has not opened its control socket yet. The agent locks the file, so
/// that the notice also ends if the agent is killed.
#[derive(Debug)]
pub struct WaitNotice {
    path: PathBuf,
    locked: Option<File>,
}

impl WaitNotice {
    /// Creates a notice without a file.
    pub fn new(socket: &Path) -> Self {
        Self { path: beside(socket, WAITING_SUFFIX), locked: None }
    }

    /// Replaces the cause. A failure is ignored, because the agent's log also has the cause.
    pub fn publish(&mut self, cause: &str, hint: &str) {
        let _ = self.path.parent().map(fs::create_dir_all);
        let text = format!("{cause}\n{hint}");
        // Lock before the rename, so that no client sees the file unlocked or holds the lock.
        let new = self.path.with_extension("waits");
        let written = atomic_file::write(&new, 0o666, text.as_bytes());
        let locked = written.ok().filter(|file| file.try_lock().is_ok());
        self.locked = locked.filter(|_| fs::rename(&new, &self.path).is_ok());
    }

    /// Returns the cause and its hint, if an agent is waiting.
    pub fn read(socket: &Path) -> Option<(String, String)> {
        let file = File::open(beside(socket, WAITING_SUFFIX)).ok()?;
        let Err(TryLockError::WouldBlock) = file.try_lock_shared() else { return None };
        let text = io::read_to_string(file.take(INFO_BYTES_MAX)).ok()?;
        text.split_once('\n').map(|(cause, hint)| (cause.to_owned(), hint.to_owned()))
    }
}

impl Drop for WaitNotice {
    fn drop(&mut self) {
        if self.locked.is_some() {
            // Clients ignore a file that is not locked.
            let _ = fs::remove_file(&self.path);
        }
    }
}

fn write_or_warn(path: &Path, bytes: &[u8]) {
    if let Err(error) = atomic_file::write(path, 0o666, bytes) {
        tracing::warn!(path = %path.display(), %error, "runtime info was not written");
    }
}

pub(crate) fn beside(socket: &Path, suffix: &str) -> PathBuf {
    let mut path = target(socket).into_os_string();
    path.push(suffix);
    path.into()
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn restart_mark_is_visible_through_a_symlink_and_expires() {
        let directory = tempfile::tempdir().unwrap();
        let [socket, link] = ["weft.sock", "link"].map(|name| directory.path().join(name));
        std::os::unix::fs::symlink(&socket, &link).unwrap();
        assert!(!is_expected(&link));
        set_restart_marker(&socket);
        assert!(is_expected(&link));
        let marker = File::open(beside(&socket, EXPECTED_SUFFIX)).unwrap();
        marker.set_modified(SystemTime::now() - EXPECTED_FOR).unwrap();
        assert!(!is_expected(&link));
    }
}
