//! Handover from a running DNS resolver process to its replacement.
//!
//! The new resolver fetches the old resolver's records and starts serving the same containers. Only
//! then does it let the old resolver exit, so no query is lost. It does so over a second
//! connection, because its setup can take longer than the old resolver keeps a connection.

use std::fs::File;
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy, sink};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};
use weft_names::Update;

use super::Shared;

/// How long the new resolver waits for each of the old one's records.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(2);
/// After this many checks without a newly served sandbox, the new resolver stops waiting for the
/// remaining ones, whose namespaces may never appear. Unlike a deadline, this count ignores a pause
/// of the process.
const IDLE_CHECKS_MAX: u32 = 7;
/// How long the old resolver keeps a connection from the new one.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the new resolver waits for another new resolver to finish its handover.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the new resolver requests the records, if the old one closes the connection early.
const SNAPSHOT_ATTEMPTS_MAX: usize = 3;
/// The byte that the new resolver sends to let the old resolver exit.
const END: u8 = b'\n';

/// The state of the old resolver.
enum Predecessor {
    /// There is none, or it exited before it had sent all records.
    Absent,
    /// It serves queries until it receives `END`.
    Serving,
    /// It stopped responding, and was killed.
    Stuck,
}

/// The new resolver's side of a handover in progress.
///
/// It holds a file lock that makes any other new resolvers wait. The old resolver's socket is
/// replaced only at the end, so if this process is killed earlier, the waiting resolvers can still
/// connect to the old resolver.
pub(super) struct Takeover {
    predecessor: Predecessor,
    was_lock_stuck: bool,
    idle_checks: u32,
    settled_sandboxes: usize,
    own: PathBuf,
    socket: PathBuf,
    _lock: File,
}

/// Fetches the records of the resolver at `socket`, and prepares to replace it.
pub(super) async fn take_over(
    socket: &Path,
    shared: &Shared,
) -> io::Result<(Takeover, HandoverListener)> {
    let lock = open_lock(&socket.with_extension("lock"))?;
    let own = socket.with_extension("new");
    let mut locking = tokio::task::spawn_blocking(move || lock.lock().map(|()| lock));
    let in_time = timeout(LOCK_TIMEOUT, &mut locking).await;
    let was_lock_stuck = in_time.is_err();
    if was_lock_stuck && let Ok(holder) = UnixStream::connect(&own).await {
        kill_peer(&holder);
    }
    let locked = match in_time {
        Ok(locked) => locked,
        Err(_) => locking.await,
    };
    let _lock = locked.map_err(io::Error::other)??;
    let handover = HandoverListener::listen(&own)?;
    let predecessor = fetch_snapshot(socket, shared).await;
    let takeover = Takeover {
        predecessor,
        was_lock_stuck,
        idle_checks: 0,
        settled_sandboxes: 0,
        own,
        socket: socket.to_owned(),
        _lock,
    };
    Ok((takeover, handover))
}

/// Opens the lock file, which only its owner may open, because any reader can hold the lock.
///
/// A file that others can read is replaced. Changing its mode would not close the descriptors that
/// other users already have.
fn open_lock(path: &Path) -> io::Result<File> {
    if std::fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o077 != 0) {
        std::fs::remove_file(path)?;
    }
    File::options().create(true).append(true).mode(0o600).open(path)
}

impl Takeover {
    pub(super) const fn was_predecessor_stuck(&self) -> bool {
        self.was_lock_stuck || matches!(self.predecessor, Predecessor::Stuck)
    }

    /// Records a periodic check of the number of sandboxes whose setup has finished.
    pub(super) const fn check_progress(&mut self, settled_sandboxes: usize) {
        // Only a new maximum counts, because short jobs make the number fall and rise for ever.
        if settled_sandboxes > self.settled_sandboxes {
            (self.settled_sandboxes, self.idle_checks) = (settled_sandboxes, 0);
        } else {
            self.idle_checks += 1;
        }
    }

    /// Returns whether the setup of the remaining sandboxes makes no progress.
    pub(super) const fn is_stalled(&self) -> bool {
        self.idle_checks > IDLE_CHECKS_MAX
    }

    /// Replaces the old resolver's socket, and lets that resolver exit.
    pub(super) async fn finish(self) -> io::Result<()> {
        let predecessor = match self.predecessor {
            Predecessor::Serving => UnixStream::connect(&self.socket).await.ok(),
            Predecessor::Absent | Predecessor::Stuck => None,
        };
        std::fs::rename(&self.own, &self.socket)?;
        // An error means that the old resolver has already exited.
        if let Some(mut predecessor) = predecessor
            && predecessor.write_all(&[END]).await.is_ok()
        {
            // Release 0.5.0 sends all of its records again before it reads `END`.
            tokio::spawn(async move { copy(&mut predecessor, &mut sink()).await });
        }
        Ok(())
    }
}

/// Fetches all of the old resolver's records. Kills an old resolver that is stuck, which would
/// keep its sockets, and serve outdated records if it resumed.
async fn fetch_snapshot(socket: &Path, shared: &Shared) -> Predecessor {
    let mut attempts = 0;
    // The old resolver closes the connection if it exits, but also if this process was paused.
    while let Ok(stream) = UnixStream::connect(socket).await {
        attempts += 1;
        let mut stream = BufReader::new(stream);
        match read_snapshot(&mut stream, shared).await {
            Transfer::Complete => return Predecessor::Serving,
            Transfer::Closed if attempts < SNAPSHOT_ATTEMPTS_MAX => {}
            Transfer::Closed | Transfer::Stalled => {
                kill_peer(stream.get_ref());
                return Predecessor::Stuck;
            }
        }
    }
    Predecessor::Absent
}

/// How a transfer of the old resolver's records has ended.
enum Transfer {
    Complete,
    Closed,
    Stalled,
}

async fn read_snapshot(stream: &mut BufReader<UnixStream>, shared: &Shared) -> Transfer {
    let (mut lines, mut is_incomplete) = (stream.lines(), false);
    while let Ok(line) = timeout(SNAPSHOT_TIMEOUT, lines.next_line()).await {
        let Ok(Some(line)) = line else { return Transfer::Closed };
        match serde_json::from_str(&line) {
            Ok(Update::Incomplete) => is_incomplete = true,
            Ok(Update::SyncEnd) => {
                if !is_incomplete {
                    shared.apply_update(Update::SyncEnd);
                }
                return Transfer::Complete;
            }
            Ok(update) => drop(shared.write().apply(update)),
            // Ignore an update that cannot be parsed. The old resolver may be from another Weft
            // release.
            Err(_) => {}
        }
    }
    Transfer::Stalled
}

fn kill_peer(stream: &UnixStream) {
    // The id is 0 if the process is outside this PID namespace.
    if let Some(id @ 1..) = stream.peer_cred().ok().and_then(|peer| peer.pid()) {
        let _ = kill(Pid::from_raw(id), Signal::SIGKILL);
    }
}

/// The socket on which the next resolver connects to this one.
pub(super) struct HandoverListener(UnixListener);

impl HandoverListener {
    fn listen(socket: &Path) -> io::Result<Self> {
        match std::fs::remove_file(socket) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let listener = UnixListener::bind(socket)?;
        std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600))?;
        Ok(Self(listener))
    }

    /// Waits until a new resolver process has taken over from this one.
    pub(super) async fn wait_for_successor(&self, shared: &Shared) {
        loop {
            match self.0.accept().await {
                Ok((stream, _)) => {
                    if let Ok(true) = timeout(HANDOVER_TIMEOUT, hand_over(stream, shared)).await {
                        return;
                    }
                }
                // `accept` most likely failed because the process is out of file descriptors. Retry
                // later.
                Err(_) => sleep(SNAPSHOT_TIMEOUT).await,
            }
        }
    }
}

/// Sends all DNS records to the new resolver. Returns whether the new resolver confirmed that this
/// resolver may exit.
async fn hand_over(mut stream: UnixStream, shared: &Shared) -> bool {
    let updates: Vec<Update> = shared.read().snapshot().chain([Update::SyncEnd]).collect();
    let lines = updates.iter().filter_map(|update| serde_json::to_string(update).ok());
    let text: String = lines.flat_map(|line| [line, "\n".to_owned()]).collect();
    let (mut reader, mut writer) = stream.split();
    let mut end = std::pin::pin!(async { reader.read_u8().await.ok() == Some(END) });
    // On its second connection, the new resolver sends `END` before it reads anything.
    tokio::select! {
        is_end = &mut end => is_end,
        _ = writer.write_all(text.as_bytes()) => end.await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_interrupted_transfer_is_repeated() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("dns.sock");
        let (old, new) = (Shared::default(), Shared::default());
        let listener = HandoverListener::listen(&socket).unwrap();
        let serve = async {
            drop(listener.0.accept().await);
            listener.wait_for_successor(&old).await;
        };
        let replace = async {
            let (takeover, _listener) = take_over(&socket, &new).await.unwrap();
            assert!(matches!(takeover.predecessor, Predecessor::Serving));
            takeover.finish().await.unwrap();
        };
        tokio::join!(serve, replace);
    }
}
