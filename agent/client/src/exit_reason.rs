//! Why the previous agent exited or failed to start. It is stored beside the control socket, for
//! `weft doctor`.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use crate::failure::Failure;
use crate::runtime_info::{beside, clear_restart_marker};

/// Appended to the control socket's path to name the file that stores the exit reason.
const SUFFIX: &str = ".ended";
/// Maximum number of bytes read from the exit reason file.
const REASON_BYTES_MAX: usize = 4096;

/// Why an agent exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExitReason {
    /// The error, as in the agent's log.
    pub reason: String,
    /// Time since the exit. `None` if the clock was set back since then.
    pub ago: Option<Duration>,
}

impl ExitReason {
    /// Stores the exit reason, unless another agent is listening on the socket.
    pub fn keep(socket: &Path, failure: &Failure) {
        if UnixStream::connect(socket).is_err() {
            Self::record(socket, &failure.to_string());
        }
    }

    /// Stores the exit reason of the agent that owns the socket.
    pub fn record(socket: &Path, reason: &str) {
        clear_restart_marker(socket);
        // A failed write is ignored, because the agent's log also contains the reason.
        let _ = fs::write(beside(socket, SUFFIX), reason);
    }

    /// Deletes the stored exit reason. Called once a new agent is running.
    pub fn forget(socket: &Path) {
        // The error is ignored, because the file usually does not exist.
        let _ = fs::remove_file(beside(socket, SUFFIX));
    }

    /// Returns the stored reason, if the last agent failed.
    pub fn read(socket: &Path) -> Option<Self> {
        let path = beside(socket, SUFFIX);
        let bytes = fs::read(&path).ok()?;
        let reason = &bytes[..bytes.len().min(REASON_BYTES_MAX)];
        let modified = fs::metadata(&path).and_then(|metadata| metadata.modified()).ok();
        Some(Self {
            reason: String::from_utf8_lossy(reason).into_owned(),
            ago: modified.and_then(|at| at.elapsed().ok()),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn exit_reason_is_stored_unless_another_agent_listens() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("weft.sock");
        assert_eq!(ExitReason::read(&socket), None);
        ExitReason::keep(&socket, &Failure::failed("the disk is full"));
        let read = ExitReason::read(&socket).unwrap();
        assert_eq!(read.reason, "the disk is full");
        let link = directory.path().join("link");
        std::os::unix::fs::symlink(&socket, &link).unwrap();
        assert_eq!(ExitReason::read(&link).unwrap().reason, read.reason);
        ExitReason::forget(&socket);
        assert_eq!(ExitReason::read(&socket), None);
        let _agent = UnixListener::bind(&socket).unwrap();
        ExitReason::keep(&socket, &Failure::failed("the port is taken"));
        assert_eq!(ExitReason::read(&socket), None);
    }
}
