//! A queue on disk for CNI DEL requests that could not reach the agent.
//!
//! Each attachment has one file in the directory `cni-detached`, beside the control socket, until
//! the agent has deleted the attachment. The directory need not survive a reboot, because the
//! containers' network namespaces do not survive one either.
//!
//! File names are digests, so container and network names cannot cause path traversal, and a
//! repeated DEL rewrites the same file.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::OFlag;
use sha2::{Digest, Sha256};
use weft_api::control::AttachmentRef;

use crate::atomic_file::{PARTIAL, write_durably};

/// The directory's name.
pub(crate) const DIRECTORY: &str = "cni-detached";
/// Maximum number of files in the directory.
const FILES_MAX: usize = 10_000;
/// Maximum size of a file.
const BYTES_MAX: u64 = 64 << 10;
/// The suffix of a complete file.
const COMPLETE: &str = ".json";
/// A partly written file of this age is considered abandoned by a process that died.
const PARTIAL_AGE: Duration = Duration::from_secs(60);
/// Number of digest bytes in a file name.
const DIGEST_BYTES: usize = 20;

/// Maximum number of symbolic links to follow from the socket's path.
const LINKS_MAX: usize = 8;
/// The write permission bits for the group and other users.
const OTHERS_WRITE: u32 = 0o022;

/// The spool's contents.
#[derive(Debug, Default)]
pub struct Listed {
    /// The attachments to delete.
    pub detached: Vec<AttachmentRef>,
    /// Invalid files, which were removed.
    pub damaged: Vec<PathBuf>,
}

/// The spool directory.
#[derive(Debug, Clone)]
pub struct Spool {
    directory: PathBuf,
}

impl Spool {
    /// Returns the deletion queue whose directory is next to this control socket, after following
    /// symbolic links.
    pub fn beside(socket: &Path) -> Self {
        Self { directory: target(socket).with_file_name(DIRECTORY) }
    }

    /// Returns the directory's path.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Queues the deletion of an attachment, by writing its file atomically and durably.
    ///
    /// # Errors
    /// When the directory is full, cannot be written, or can be written by other users.
    pub fn add(&self, detached: &AttachmentRef) -> io::Result<()> {
        self.make()?;
        let files = fs::read_dir(&self.directory)?.take(FILES_MAX).count();
        if files == FILES_MAX && !self.has(detached) {
            return Err(io::Error::other(format!(
                "{FILES_MAX} deletions are already queued for the agent"
            )));
        }
        let bytes = serde_json::to_vec(detached)?;
        if bytes.len() as u64 > BYTES_MAX {
            return Err(io::Error::other("the attachment's names are too long to queue"));
        }
        write_durably(&self.path(detached), 0o600, &bytes)
    }

    /// Returns whether the deletion of an attachment is queued.
    pub fn has(&self, detached: &AttachmentRef) -> bool {
        self.check().is_ok() && self.path(detached).exists()
    }

    /// Removes an attachment's queued deletion, if there is one.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub fn remove(&self, detached: &AttachmentRef) -> io::Result<()> {
        match fs::remove_file(self.path(detached)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Reads all queued deletions, and removes invalid files.
    ///
    /// # Errors
    /// When the directory or a file in it cannot be read, or the directory can be written by other
    /// users. A missing directory is not an error.
    pub fn list(&self) -> io::Result<Listed> {
        let mut listed = Listed::default();
        match self.check() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(listed),
            checked => checked?,
        }
        for entry in fs::read_dir(&self.directory)?.take(FILES_MAX) {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.ends_with(PARTIAL) {
                clear_if_old(&path);
                continue;
            }
            match read(&path) {
                Ok(Some(detached)) if self.path(&detached) == path => {
                    listed.detached.push(detached);
                }
                // The file was removed concurrently.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                // The error may be temporary, so the file is kept.
                Err(error) => return Err(error),
                Ok(_) => {
                    // The invalid file is listed as damaged even if its removal fails. The next
                    // call to `list` then retries the removal.
                    let _ = fs::remove_file(&path);
                    listed.damaged.push(path);
                }
            }
        }
        Ok(listed)
    }

    /// Creates the directory if needed, and its parent if no agent has run yet. Checks that no
    /// other user can write to the directory.
    ///
    /// # Errors
    /// When the path cannot be created, is not a directory, or can be written by other users.
    pub fn make(&self) -> io::Result<()> {
        let make = |directory: &Path, mode| match DirBuilder::new().mode(mode).create(directory) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            Ok(()) | Err(_) => Ok(()),
        };
        if let Some(above) = self.directory.parent() {
            make(above, 0o755)?;
        }
        make(&self.directory, 0o700)?;
        self.check()
    }

    fn check(&self) -> io::Result<()> {
        let found = fs::symlink_metadata(&self.directory)?;
        let own = found.uid() == nix::unistd::geteuid().as_raw();
        if found.is_dir() && own && found.mode() & OTHERS_WRITE == 0 {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!(
                "`{}` is not a directory that only this user can write to",
                self.directory.display()
            ),
        ))
    }

    fn path(&self, detached: &AttachmentRef) -> PathBuf {
        self.directory.join(digest(detached) + COMPLETE)
    }
}

/// Follows symbolic links, including dangling ones.
pub(crate) fn target(socket: &Path) -> PathBuf {
    let mut path = socket.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(next) = fs::read_link(&path) else { break };
        path = path.parent().map(|above| above.join(&next)).unwrap_or(next);
    }
    path
}

/// Hashes the fields that identify an attachment. Different attachments always have different hash
/// inputs, because the separator (a zero byte) occurs in no name, and a network name is never
/// empty.
fn digest(AttachmentRef { network, configuration, key }: &AttachmentRef) -> String {
    let of = if configuration.is_empty() { network.clone() } else { format!("\0{configuration}") };
    let spelled = [&of[..], &key.container_id, &key.ifname].join("\0");
    hex::encode(&Sha256::digest(spelled)[..DIGEST_BYTES])
}

/// Reads one queued deletion. Returns `None` if the path is not a regular file or its content is
/// invalid.
fn read(path: &Path) -> io::Result<Option<AttachmentRef>> {
    if !fs::symlink_metadata(path)?.is_file() {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    let flags = (OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK).bits();
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    file.take(BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes).ok())
}

fn clear_if_old(path: &Path) {
    let modified = fs::metadata(path).and_then(|metadata| metadata.modified());
    let age = modified.ok().and_then(|modified| modified.elapsed().ok());
    if age.is_some_and(|age| age > PARTIAL_AGE) {
        // The error is ignored: either the file is already gone, or the next call retries the
        // removal.
        let _ = fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::symlink;

    use weft_api::control::AttachmentKey;

    use super::*;

    fn detached(container: &str, ifname: &str) -> AttachmentRef {
        let key = AttachmentKey { container_id: container.into(), ifname: ifname.into() };
        AttachmentRef { network: "blue".into(), configuration: "pods".into(), key }
    }

    fn spool() -> (tempfile::TempDir, Spool) {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("run")).unwrap();
        let spool = Spool::beside(&directory.path().join("run/weft.sock"));
        (directory, spool)
    }

    #[test]
    fn record_is_listed_until_removed() {
        let (_directory, spool) = spool();
        assert!(spool.list().unwrap().detached.is_empty());
        let (web, db) = (detached("web", "eth0"), detached("db", "eth0"));
        spool.add(&web).unwrap();
        spool.add(&web).unwrap();
        spool.add(&db).unwrap();
        assert_eq!(spool.list().unwrap().detached.len(), 2);
        assert!(spool.has(&web) && !spool.has(&detached("web", "eth1")));
        spool.remove(&web).unwrap();
        spool.remove(&web).unwrap();
        assert_eq!(spool.list().unwrap().detached, [db]);
    }

    #[test]
    fn names_cannot_escape_the_directory() {
        let (directory, spool) = spool();
        for name in ["../../../out", "/out", "", ".", "a\0b"] {
            let configuration = name.into();
            let hostile = AttachmentRef { configuration, ..detached(name, name) };
            spool.add(&hostile).unwrap();
            assert!(spool.has(&hostile));
        }
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        assert_eq!(fs::read_dir(directory.path().join("run")).unwrap().count(), 1);
        assert_eq!(spool.list().unwrap().detached.len(), 5);
    }

    #[test]
    fn attachment_is_keyed_by_configuration_or_else_network() {
        let (_directory, spool) = spool();
        let before = AttachmentRef { network: "green".into(), ..detached("web", "eth0") };
        spool.add(&before).unwrap();
        assert!(spool.has(&detached("web", "eth0")), "the configuration has another network now");
        let nameless = |network: &str| {
            let (network, configuration) = (network.into(), String::new());
            AttachmentRef { network, configuration, ..detached("web", "eth0") }
        };
        assert!(!spool.has(&nameless("pods")) && !spool.has(&nameless("green")));
        spool.add(&nameless("blue")).unwrap();
        assert!(spool.has(&nameless("blue")) && !spool.has(&nameless("green")));
    }

    #[test]
    fn socket_directory_is_created_but_not_its_parents() {
        let directory = tempfile::tempdir().unwrap();
        let near = Spool::beside(&directory.path().join("run/weft.sock"));
        near.add(&detached("web", "eth0")).unwrap();
        assert!(near.has(&detached("web", "eth0")));
        let far = Spool::beside(&directory.path().join("no/such/weft.sock"));
        assert!(far.add(&detached("web", "eth0")).is_err());
        assert!(!directory.path().join("no").exists());
    }

    #[test]
    fn symlinked_socket_uses_the_agents_directory() {
        let (directory, spool) = spool();
        let (first, second) = (directory.path().join("a.sock"), directory.path().join("b.sock"));
        symlink("run/weft.sock", &first).unwrap();
        symlink(&first, &second).unwrap();
        Spool::beside(&second).add(&detached("web", "eth0")).unwrap();
        assert!(spool.has(&detached("web", "eth0")));
        symlink("round.sock", directory.path().join("round.sock")).unwrap();
        let round = Spool::beside(&directory.path().join("round.sock"));
        assert_eq!(round.directory(), directory.path().join(DIRECTORY));
    }

    #[test]
    fn world_writable_or_symlinked_directory_is_refused() {
        use std::os::unix::fs::PermissionsExt;
        let (directory, spool) = spool();
        spool.add(&detached("web", "eth0")).unwrap();
        let inside = directory.path().join("run").join(DIRECTORY);
        fs::set_permissions(&inside, fs::Permissions::from_mode(0o777)).unwrap();
        assert!(spool.add(&detached("db", "eth0")).is_err());
        assert!(spool.list().is_err() && !spool.has(&detached("web", "eth0")));
        let elsewhere = directory.path().join("elsewhere");
        fs::rename(&inside, &elsewhere).unwrap();
        fs::set_permissions(&elsewhere, fs::Permissions::from_mode(0o700)).unwrap();
        symlink(&elsewhere, &inside).unwrap();
        assert!(spool.add(&detached("db", "eth0")).is_err());
        assert_eq!(fs::read_dir(&elsewhere).unwrap().count(), 1);
    }

    #[test]
    fn reads_and_writes_do_not_follow_symlinks() {
        let (directory, spool) = spool();
        spool.make().unwrap();
        let inside = directory.path().join("run").join(DIRECTORY);
        let outside = directory.path().join("outside");
        fs::write(&outside, serde_json::to_vec(&detached("web", "eth0")).unwrap()).unwrap();
        let name = digest(&detached("web", "eth0"));
        symlink(&outside, inside.join(format!("{name}.{}{PARTIAL}", std::process::id()))).unwrap();
        symlink(&outside, inside.join(name + COMPLETE)).unwrap();
        assert_eq!(spool.list().unwrap().damaged.len(), 1, "a symlink is not a valid record");
        spool.add(&detached("web", "eth0")).unwrap();
        assert_eq!(spool.list().unwrap().detached.len(), 1);
        let kept: AttachmentRef = serde_json::from_slice(&fs::read(&outside).unwrap()).unwrap();
        assert_eq!(kept, detached("web", "eth0"), "the symlink's target is unchanged");
    }

    #[test]
    fn damaged_and_renamed_files_are_reported_and_removed() {
        let (directory, spool) = spool();
        spool.add(&detached("web", "eth0")).unwrap();
        let inside = directory.path().join("run").join(DIRECTORY);
        let whole = serde_json::to_vec(&detached("db", "eth0")).unwrap();
        for (name, bytes) in [("a.json", &b""[..]), ("b.json", b"{"), ("c.json", &whole)] {
            fs::write(inside.join(name), bytes).unwrap();
        }
        let listed = spool.list().unwrap();
        assert_eq!((listed.detached.len(), listed.damaged.len()), (1, 3));
        assert!(spool.list().unwrap().damaged.is_empty());
    }

    #[test]
    fn partial_file_is_ignored_and_removed_when_old() {
        let (directory, spool) = spool();
        spool.add(&detached("web", "eth0")).unwrap();
        let partial = directory.path().join("run").join(DIRECTORY).join("x.1.part");
        fs::write(&partial, "{").unwrap();
        assert_eq!(spool.list().unwrap().detached.len(), 1);
        assert!(partial.exists());
        let old = std::time::SystemTime::now() - 2 * PARTIAL_AGE;
        File::options().write(true).open(&partial).unwrap().set_modified(old).unwrap();
        assert_eq!(spool.list().unwrap().detached.len(), 1);
        assert!(!partial.exists());
    }

    #[test]
    fn full_directory_refuses_new_records() {
        let (directory, spool) = spool();
        spool.add(&detached("web", "eth0")).unwrap();
        let inside = directory.path().join("run").join(DIRECTORY);
        for number in 1..FILES_MAX {
            File::create(inside.join(format!("{number}{COMPLETE}"))).unwrap();
        }
        assert!(spool.add(&detached("db", "eth0")).is_err());
    }
}
