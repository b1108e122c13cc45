//! Watches directories for changes with inotify.
//!
//! Every ancestor of a directory is watched for the creation, deletion or replacement of the next
//! path component. A directory may therefore be recreated, or created after the watch starts.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, InotifyEvent, WatchDescriptor};

/// A burst of file changes is considered complete after this long without inotify events.
const DEBOUNCE_QUIET: Duration = Duration::from_millis(20);
/// The maximum time to wait for a burst of file changes to complete.
const DEBOUNCE_MAX: Duration = Duration::from_millis(300);
/// The polling interval for directories that cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Why the wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitOutcome {
    /// Something changed, or may have.
    Changed,
    /// The watch has ended, because its owner closed the peer of the `stop` socket.
    Stopped,
}

/// Which inotify events count as a change in one watched directory.
#[derive(Clone, Debug, Default)]
struct Interest {
    /// Whether the caller asked to watch this directory itself, rather than only a directory below
    /// it. If so, every inotify event in this directory counts as a change.
    whole: bool,
    /// The names of this directory's children that are on the path to a directory that the caller
    /// asked to watch. Creating, deleting or moving such a child counts as a change.
    names: Vec<OsString>,
}

/// Watches directories with inotify. Closing the peer of the `stop` socket ends the watch.
#[derive(Debug)]
pub(super) struct DirectoryWatch {
    directories: Vec<PathBuf>,
    inotify: Inotify,
    interests: BTreeMap<WatchDescriptor, Interest>,
    /// Whether every inotify watch was added successfully. If not, the directories are polled.
    is_fully_watched: bool,
    stop: UnixStream,
}

impl DirectoryWatch {
    pub(super) fn new(directories: Vec<PathBuf>, stop: UnixStream) -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        let directories = directories
            .into_iter()
            .map(std::path::absolute)
            .collect::<io::Result<Vec<PathBuf>>>()?;
        let interests = BTreeMap::new();
        let mut watch = Self { directories, inotify, interests, is_fully_watched: true, stop };
        watch.arm();
        Ok(watch)
    }

    /// Waits for a change. Changes between calls are not missed.
    pub(super) fn wait(&mut self) -> WaitOutcome {
        loop {
            let limit = if self.is_fully_watched { None } else { Some(POLL_INTERVAL) };
            let began = Instant::now();
            match self.readable(limit) {
                Ok(Readable::Stop) => return WaitOutcome::Stopped,
                Ok(Readable::Nothing) => {
                    self.arm();
                    return WaitOutcome::Changed;
                }
                Ok(Readable::Events) => match self.take_events() {
                    Ok(true) => return self.debounce(),
                    Ok(false) => {}
                    Err(error) => return self.recover(&error, began),
                },
                Err(error) => return self.recover(&error, began),
            }
        }
    }

    /// Falls back to polling after an error. Sleeps first, because the error may persist.
    fn recover(&mut self, error: &io::Error, began: Instant) -> WaitOutcome {
        tracing::warn!(%error, "cannot read inotify events; polling the directories instead");
        std::thread::sleep(POLL_INTERVAL.saturating_sub(began.elapsed()));
        self.arm();
        WaitOutcome::Changed
    }

    /// Waits for a burst of changes, such as a package installation, to end. Then updates the
    /// watches.
    fn debounce(&mut self) -> WaitOutcome {
        let began = Instant::now();
        while began.elapsed() < DEBOUNCE_MAX {
            match self.readable(Some(DEBOUNCE_QUIET)) {
                Ok(Readable::Stop) => return WaitOutcome::Stopped,
                Ok(Readable::Events) if self.take_events().is_ok() => {}
                Ok(Readable::Events | Readable::Nothing) | Err(_) => break,
            }
        }
        self.arm();
        WaitOutcome::Changed
    }

    /// Adds inotify watches for all directories and their ancestors, skipping those that do not
    /// exist.
    fn arm(&mut self) {
        let mut interests = BTreeMap::new();
        let mut whole = true;
        for directory in &self.directories {
            if let Err(errno) = arm_one(&self.inotify, directory, &mut interests) {
                whole = false;
                // Log only when polling begins, not on every retry.
                if self.is_fully_watched {
                    let directory = directory.display();
                    tracing::warn!(
                        %directory, %errno,
                        "cannot watch directory; polling it instead"
                    );
                }
            }
        }
        for descriptor in self.interests.keys().filter(|known| !interests.contains_key(known)) {
            // Ignore errors: the kernel removes a watch when its directory is deleted.
            let _ignored = self.inotify.rm_watch(*descriptor);
        }
        self.interests = interests;
        self.is_fully_watched = whole;
    }

    /// Drains the pending events and returns whether any is relevant.
    fn take_events(&mut self) -> io::Result<bool> {
        let mut counts = false;
        loop {
            match self.inotify.read_events() {
                Ok(events) => {
                    counts |= events.iter().any(|event| is_relevant(&self.interests, event));
                }
                Err(Errno::EAGAIN) => return Ok(counts),
                Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }

    fn readable(&self, limit: Option<Duration>) -> io::Result<Readable> {
        let limit = match limit {
            None => PollTimeout::NONE,
            Some(limit) => PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX),
        };
        let mut waited = [
            PollFd::new(self.stop.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.inotify.as_fd(), PollFlags::POLLIN),
        ];
        loop {
            match poll(&mut waited, limit) {
                Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
                Ok(0) => return Ok(Readable::Nothing),
                Ok(_) if waited[0].any().unwrap_or(true) => return Ok(Readable::Stop),
                Ok(_) => return Ok(Readable::Events),
            }
        }
    }
}

/// The outcome of a poll.
enum Readable {
    Stop,
    Events,
    Nothing,
}

/// The event mask: changes in a directory, and the directory's own deletion or move.
fn changes() -> AddWatchFlags {
    AddWatchFlags::IN_CREATE
        | AddWatchFlags::IN_DELETE
        | AddWatchFlags::IN_MOVE
        | AddWatchFlags::IN_MODIFY
        | AddWatchFlags::IN_CLOSE_WRITE
        | AddWatchFlags::IN_ATTRIB
        | AddWatchFlags::IN_DELETE_SELF
        | AddWatchFlags::IN_MOVE_SELF
        | AddWatchFlags::IN_ONLYDIR
}

/// Watches a directory and its ancestors. The watches are added from the root down, so a
/// subdirectory that is created meanwhile is reported by the watch on its parent.
fn arm_one(
    inotify: &Inotify,
    directory: &Path,
    interests: &mut BTreeMap<WatchDescriptor, Interest>,
) -> Result<(), Errno> {
    let names: Vec<&std::ffi::OsStr> = directory
        .components()
        .filter(|component| !matches!(component, Component::RootDir))
        .map(Component::as_os_str)
        .collect();
    let mut path = PathBuf::from("/");
    for depth in 0..=names.len() {
        let descriptor = match inotify.add_watch(&path, changes()) {
            Ok(descriptor) => descriptor,
            // The path is missing or not a directory. Its parent is already watched, so the
            // creation of the directory will be detected.
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => return Ok(()),
            Err(errno) => return Err(errno),
        };
        let interest = interests.entry(descriptor).or_default();
        let Some(name) = names.get(depth) else {
            interest.whole = true;
            return Ok(());
        };
        interest.names.push((*name).to_owned());
        path.push(name);
    }
    Ok(())
}

fn is_relevant(interests: &BTreeMap<WatchDescriptor, Interest>, event: &InotifyEvent) -> bool {
    if event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW) {
        return true;
    }
    let Some(interest) = interests.get(&event.wd) else { return false };
    match &event.name {
        Some(name) => interest.whole || changes_path_component(interest, name, event.mask),
        // An event on the directory itself: deletion, move or attribute change.
        None => true,
    }
}

/// Returns whether an inotify event reports that the child `name` was created, deleted or moved,
/// and that child is on the path to a watched directory. Writes and attribute changes are ignored,
/// because the child's own inotify watch reports them.
fn changes_path_component(interest: &Interest, name: &OsString, mask: AddWatchFlags) -> bool {
    let moved = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVE;
    mask.intersects(moved) && interest.names.contains(name)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Returns a watch and the socket that stops it.
    fn watch(directories: Vec<PathBuf>) -> (DirectoryWatch, UnixStream) {
        let (stop, stopped) = UnixStream::pair().unwrap();
        (DirectoryWatch::new(directories, stopped).unwrap(), stop)
    }

    #[test]
    fn unrelated_changes_in_ancestors_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let watched = dir.path().join("a/b");
        fs::create_dir_all(&watched).unwrap();
        let (watch, _stop) = watch(vec![watched.clone()]);
        let mut watch = watch;
        for beside in [dir.path().join("x"), dir.path().join("a/x")] {
            fs::write(&beside, "").unwrap();
            fs::remove_file(&beside).unwrap();
        }
        fs::create_dir(watched.join("../c")).unwrap();
        assert!(!watch.take_events().unwrap());
        fs::write(watched.join("x"), "").unwrap();
        assert!(watch.take_events().unwrap());
    }

    #[test]
    fn change_between_two_waits_is_not_missed() {
        let dir = tempfile::tempdir().unwrap();
        let watched = dir.path().join("a/b/c");
        let (mut watch, _stop) = watch(vec![watched.clone()]);
        for _ in 0..3 {
            fs::create_dir_all(&watched).unwrap();
            assert_eq!(watch.wait(), WaitOutcome::Changed);
            fs::write(watched.join("x"), "").unwrap();
            assert_eq!(watch.wait(), WaitOutcome::Changed);
            fs::remove_dir_all(dir.path().join("a")).unwrap();
            assert_eq!(watch.wait(), WaitOutcome::Changed);
        }
    }

    #[test]
    fn watch_ends_when_its_other_end_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let (mut watch, stop) = watch(vec![dir.path().to_owned()]);
        drop(stop);
        assert_eq!(watch.wait(), WaitOutcome::Stopped);
    }

    #[test]
    fn unwatchable_directory_is_polled() {
        // The name exceeds the length limit, so adding the watch fails.
        let (mut watch, stop) = watch(vec![PathBuf::from("/").join("x".repeat(300))]);
        assert!(!watch.is_fully_watched);
        assert_eq!(watch.wait(), WaitOutcome::Changed);
        drop(stop);
        assert_eq!(watch.wait(), WaitOutcome::Stopped);
    }
}
