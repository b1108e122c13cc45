//! Waits for files to be moved into a directory, using inotify.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::net::unix::pipe::Receiver;

/// Size of the read buffer, in bytes. It must hold at least one inotify event.
const EVENTS_BYTES: usize = 4096;

/// A watch on one directory.
pub(super) struct DirectoryWatch {
    /// The inotify descriptor, which is polled and read like a pipe.
    events: Receiver,
}

impl DirectoryWatch {
    /// Starts watching. Existing files are not reported.
    ///
    /// # Errors
    /// The directory does not exist, or the inotify watch limit is reached.
    pub(super) fn watch(directory: &Path) -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        let mask = AddWatchFlags::IN_MOVED_TO
            | AddWatchFlags::IN_DELETE_SELF
            | AddWatchFlags::IN_MOVE_SELF
            | AddWatchFlags::IN_ONLYDIR;
        inotify.add_watch(directory, mask)?;
        Ok(Self { events: Receiver::from_owned_fd_unchecked(OwnedFd::from(inotify))? })
    }

    /// Waits until a file is renamed into the directory, or the directory is deleted or moved.
    ///
    /// # Errors
    /// The inotify descriptor cannot be read.
    pub(super) async fn next(&self) -> io::Result<()> {
        let mut events = [0; EVENTS_BYTES];
        loop {
            self.events.readable().await?;
            match self.events.try_read(&mut events) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result.map(drop),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn reports_new_files_and_directory_removal() {
        let directory = tempfile::tempdir().unwrap();
        let (watched, outside) = (directory.path().join("in"), directory.path().join("out"));
        fs::create_dir(&watched).unwrap();
        let arrivals = DirectoryWatch::watch(&watched).unwrap();
        for name in ["a", "b"] {
            fs::write(&outside, name).unwrap();
            fs::rename(&outside, watched.join(name)).unwrap();
            arrivals.next().await.unwrap();
        }
        fs::remove_dir_all(&watched).unwrap();
        arrivals.next().await.unwrap();
        assert!(DirectoryWatch::watch(&watched).is_err());
    }
}
