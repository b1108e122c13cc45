//! Access control for the control socket: root, the socket's owner and the socket's group.
//!
//! The socket's mode (0660) already excludes other users. Checking the peer credentials also
//! excludes them if the mode was loosened or the socket was mounted into a container.

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::net::UnixListener;
use tokio::net::unix::UCred;
use weft_agent_client::failure::Failure;

/// How long to wait for a killed agent's socket to close. A child process that the agent had just
/// forked keeps copies of all the agent's sockets until the child calls `exec`.
const STALE_SOCKET_GRACE: Duration = Duration::from_millis(500);
/// Mode of the control socket.
const SOCKET_MODE: u32 = 0o660;

/// An error from creating the control socket.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another agent is listening on the socket.
    #[error("another agent is listening on `{}`", .0.display())]
    InUse(PathBuf),
    /// The path exists and is not a socket.
    #[error("`{}` exists and is not a socket", .0.display())]
    NotASocket(PathBuf),
    /// A system call failed.
    #[error("cannot create socket `{}`: {source}", .path.display())]
    Io {
        /// The socket's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl BindError {
    /// Returns the suggested fix.
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::InUse(_) => "stop that agent, or give this one its own --run-dir and --data-dir",
            Self::NotASocket(_) => "remove it, or choose another path with --socket",
            Self::Io { .. } => "run as root, or choose another path with --socket",
        }
    }
}

impl From<BindError> for Failure {
    fn from(error: BindError) -> Self {
        Self::failed(error.to_string()).with_hint(error.hint())
    }
}

/// The credentials of a connection's client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Supplementary groups.
    pub(crate) groups: Vec<u32>,
}

/// The socket's user and group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// Returns whether `peer` may use a socket that belongs to `owner`.
pub(crate) fn is_authorized(peer: &Peer, owner: Owner) -> bool {
    peer.uid == 0
        || peer.uid == owner.uid
        || peer.gid == owner.gid
        || peer.groups.contains(&owner.gid)
}

impl Peer {
    /// Builds the client's identity from the credentials that the kernel recorded at connect time.
    ///
    /// Those credentials lack the supplementary groups, which are read from `/proc`, so the client
    /// process must still exist. That read is skipped for root, which needs no groups and makes
    /// most calls.
    pub(crate) fn of(credentials: &UCred) -> Self {
        let groups = credentials
            .pid()
            .filter(|_| credentials.uid() != 0)
            .and_then(|pid| fs::read_to_string(format!("/proc/{pid}/status")).ok())
            .map(|status| parse_groups(&status))
            .unwrap_or_default();
        Self { uid: credentials.uid(), gid: credentials.gid(), groups }
    }
}

fn parse_groups(status: &str) -> Vec<u32> {
    status
        .lines()
        .find_map(|line| line.strip_prefix("Groups:"))
        .map(|groups| groups.split_whitespace().filter_map(|gid| gid.parse().ok()).collect())
        .unwrap_or_default()
}

/// Removes the socket file on drop, so an agent that fails to start leaves none behind.
#[derive(Debug)]
pub(crate) struct SocketFile(pub(crate) PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.0) {
            tracing::debug!(%error, socket = %self.0.display(), "cannot remove socket");
        }
    }
}

/// Binds the socket, replacing a stale socket file.
pub(crate) fn bind(path: &Path) -> Result<(UnixListener, Owner), BindError> {
    let failed = |source| BindError::Io { path: path.to_owned(), source };
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(failed)?;
    }
    remove_stale(path)?;
    let listener = UnixListener::bind(path).map_err(failed)?;
    fs::set_permissions(path, fs::Permissions::from_mode(SOCKET_MODE)).map_err(failed)?;
    let metadata = fs::metadata(path).map_err(failed)?;
    Ok((listener, Owner { uid: metadata.uid(), gid: metadata.gid() }))
}

fn remove_stale(path: &Path) -> Result<(), BindError> {
    let failed = |source| BindError::Io { path: path.to_owned(), source };
    let metadata = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(error)),
    };
    if !metadata.file_type().is_socket() {
        return Err(BindError::NotASocket(path.to_owned()));
    }
    let deadline = Instant::now() + STALE_SOCKET_GRACE;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        match std::os::unix::net::UnixStream::connect(path) {
            Ok(mut stream) if !left.is_zero() => {
                // The kernel resets this connection when the listener closes.
                stream.set_read_timeout(Some(left)).map_err(failed)?;
                drop(stream.read(&mut [0]));
            }
            Ok(_) => return Err(BindError::InUse(path.to_owned())),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                return fs::remove_file(path).map_err(failed);
            }
            Err(error) => return Err(failed(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: Owner = Owner { uid: 0, gid: 990 };

    fn peer(uid: u32, gid: u32, groups: &[u32]) -> Peer {
        Peer { uid, gid, groups: groups.to_vec() }
    }

    #[test]
    fn only_root_owner_and_group_are_authorized() {
        assert!(is_authorized(&peer(0, 0, &[]), OWNER));
        assert!(is_authorized(&peer(1000, 990, &[]), OWNER));
        assert!(is_authorized(&peer(1000, 1000, &[4, 990]), OWNER));
        assert!(is_authorized(&peer(7, 7, &[]), Owner { uid: 7, gid: 8 }));
        assert!(!is_authorized(&peer(1000, 1000, &[4]), OWNER));
    }

    #[test]
    fn groups_are_read_from_a_process_status() {
        let status = "Name:\tx\nUid:\t1\t1\t1\t1\nGroups:\t4 24 990 \nVmPeak:\t1 kB\n";
        assert_eq!(parse_groups(status), [4, 24, 990]);
        assert!(parse_groups("Groups:\n").is_empty());
        assert!(parse_groups("").is_empty());
    }

    #[tokio::test]
    async fn only_a_stale_socket_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("run/weft.sock");
        let (first, _) = bind(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, SOCKET_MODE);
        assert!(matches!(bind(&path), Err(BindError::InUse(_))));
        // A child forked by the killed agent closes the socket shortly afterwards.
        let child = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(50));
            drop(first);
        });
        assert!(bind(&path).is_ok());
        child.join().unwrap();
    }

    #[tokio::test]
    async fn regular_file_at_socket_path_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("weft.sock");
        fs::write(&path, "precious").unwrap();
        assert!(matches!(bind(&path), Err(BindError::NotASocket(_))));
        assert_eq!(fs::read_to_string(&path).unwrap(), "precious");
    }
}
