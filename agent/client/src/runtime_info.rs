//! What an agent leaves beside its control socket for callers who find nobody there: where its
//! state is, and that it is expected back.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::spool::target;

/// What goes behind the socket's name.
const PLACES: &str = ".places";
const EXPECTED: &str = ".expected";
/// Bytes of the places that are read: two paths and some.
const PLACES_BYTES_MAX: u64 = 16 << 10;
/// For how long an agent is expected that was stopped, or began to start.
pub const EXPECTED_FOR: Duration = Duration::from_secs(10);

/// Who the agent of a socket was, and where it kept things.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Places {
    /// The node's name.
    pub name: String,
    /// The node's gossip address.
    pub advertise: SocketAddr,
    /// The state file.
    pub state: PathBuf,
    /// The directory of runtime files.
    pub run_dir: PathBuf,
    /// Its network namespace, by its inode.
    pub namespace: Option<u64>,
}

impl Places {
    /// Writes this beside the control socket.
    pub fn keep(&self, socket: &Path) {
        leave(&beside(socket, PLACES), &serde_json::to_vec(self).unwrap_or_default());
    }

    /// Reads what the last agent of this socket wrote.
    pub fn read(socket: &Path) -> Option<Self> {
        let file = File::open(beside(socket, PLACES)).ok()?;
        serde_json::from_reader(io::BufReader::new(file.take(PLACES_BYTES_MAX))).ok()
    }
}

/// Says that the agent stops or starts, as it does for an upgrade: it is worth waiting for.
pub fn expect(socket: &Path) {
    leave(&beside(socket, EXPECTED), &[]);
}

/// Takes that back: it is there, or will not come.
pub fn expect_no_more(socket: &Path) {
    // What stays runs out.
    let _ = fs::remove_file(beside(socket, EXPECTED));
}

/// Tells whether the agent is worth waiting for.
pub fn is_expected(socket: &Path) -> bool {
    let since = fs::metadata(beside(socket, EXPECTED)).and_then(|file| file.modified());
    since.is_ok_and(|since| since.elapsed().is_ok_and(|passed| passed < EXPECTED_FOR))
}

/// Replaces a file at once, and writes through no link that stands there.
fn leave(path: &Path, bytes: &[u8]) {
    let new = path.with_extension("new");
    // There is none, as a rule.
    let _ = fs::remove_file(&new);
    let written = File::create_new(&new).and_then(|mut file| file.write_all(bytes));
    if let Err(error) = written.and_then(|()| fs::rename(&new, path)) {
        tracing::warn!(path = %path.display(), %error, "no word is left for callers");
    }
}

fn beside(socket: &Path, suffix: &str) -> PathBuf {
    let mut path = target(socket).into_os_string();
    path.push(suffix);
    path.into()
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn an_agent_is_expected_for_a_while_also_by_a_link_to_its_socket() {
        let directory = tempfile::tempdir().unwrap();
        let [socket, link] = ["weft.sock", "link"].map(|name| directory.path().join(name));
        std::os::unix::fs::symlink(&socket, &link).unwrap();
        assert!(!is_expected(&link));
        expect(&socket);
        assert!(is_expected(&link));
        let word = File::open(beside(&socket, EXPECTED)).unwrap();
        word.set_modified(SystemTime::now() - EXPECTED_FOR).unwrap();
        assert!(!is_expected(&link));
    }
}
