//! Handover between resolvers. The new one fetches the old one's records and serves the same
//! sandboxes before it lets the old one exit, so no query is lost.

use std::fs::File;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{Instant, sleep, timeout};
use weft_names::Update;

use super::Known;

/// How long the new resolver waits for the old one's records.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long the new resolver may take to serve all sandboxes. With `PATIENCE`, below `LONGER`.
const SETUP_TIMEOUT: Duration = Duration::from_secs(7);
/// How long the old one waits for the new one.
const LONGER: Duration = Duration::from_secs(10);
/// Says that the old one may end.
const END: u8 = b'\n';

/// A new resolver before it has taken the place of the old one. Others wait their turn meanwhile,
/// and where this one is killed they find the old one still.
pub(super) struct TakingOver {
    predecessor: Option<UnixStream>,
    begun: Instant,
    own: PathBuf,
    socket: PathBuf,
    _turn: File,
}

/// Learns what the resolver at a socket knows, and prepares to take its place.
pub(super) async fn take_over(
    socket: &Path,
    known: &Known,
) -> io::Result<(TakingOver, HandoverListener)> {
    let lock = File::create(socket.with_extension("lock"))?;
    let locked = tokio::task::spawn_blocking(move || lock.lock().map(|()| lock));
    let turn = locked.await.map_err(io::Error::other)??;
    let predecessor = ask(socket, known).await;
    let own = socket.with_extension("new");
    let handover = HandoverListener::listen(&own)?;
    let (begun, socket) = (Instant::now(), socket.to_owned());
    Ok((TakingOver { predecessor, begun, own, socket, _turn: turn }, handover))
}

impl TakingOver {
    /// It is not to wait any longer for the last sandboxes.
    pub(super) fn has_waited(&self) -> bool {
        self.begun.elapsed() > SETUP_TIMEOUT
    }

    /// Takes the place of the old one, and lets it end.
    pub(super) async fn finish(self) -> io::Result<()> {
        std::fs::rename(&self.own, &self.socket)?;
        if let Some(mut predecessor) = self.predecessor {
            // One that is gone has ended.
            let _ = predecessor.write_all(&[END]).await;
        }
        Ok(())
    }
}

/// Learns all that the old one knows; none where there is none.
async fn ask(socket: &Path, known: &Known) -> Option<UnixStream> {
    let mut stream = UnixStream::connect(socket).await.ok()?;
    let learn = async {
        let mut lines = BufReader::new(&mut stream).lines();
        let mut is_partly = false;
        while let Ok(Some(line)) = lines.next_line().await {
            match serde_json::from_str(&line) {
                Ok(Update::Incomplete) => is_partly = true,
                Ok(Update::SyncEnd) => {
                    if !is_partly {
                        known.hear(Update::SyncEnd);
                    }
                    return true;
                }
                Ok(update) => drop(known.write().apply(update)),
                // It is of another release.
                Err(_) => {}
            }
        }
        false
    };
    let is_whole = timeout(PATIENCE, learn).await.unwrap_or(false);
    is_whole.then_some(stream)
}

/// Where the next resolver finds this one.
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

    /// Waits until another one serves in place of this one.
    pub(super) async fn comes(&self, known: &Known) {
        loop {
            match self.0.accept().await {
                Ok((stream, _)) => {
                    if let Ok(true) = timeout(LONGER, hand_over(stream, known)).await {
                        return;
                    }
                }
                // Out of file descriptors, most likely.
                Err(_) => sleep(PATIENCE).await,
            }
        }
    }
}

/// Tells all; whether this one may end then.
async fn hand_over(mut stream: UnixStream, known: &Known) -> bool {
    let told: Vec<Update> = known.read().snapshot().chain([Update::SyncEnd]).collect();
    let lines = told.iter().filter_map(|told| serde_json::to_string(told).ok());
    let text: String = lines.flat_map(|line| [line, "\n".to_owned()]).collect();
    stream.write_all(text.as_bytes()).await.is_ok() && stream.read_u8().await.ok() == Some(END)
}
