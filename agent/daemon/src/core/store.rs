//! Durable state: one redb file with one table. Each batch of the core's writes is one fsynced
//! transaction.
//!
//! Each key is prefixed with the [`Space`] of the component that owns it. The file has mode 0600,
//! because it holds the cluster's keys.
//!
//! After a clean close, redb reads pages without verifying checksums, so corruption can return
//! wrong records or cause a panic on write. All checksums are therefore verified first. The check
//! uses a copy, because redb repairs files that it opens and a damaged file must stay unchanged.

mod locked_file;

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use redb::backends::InMemoryBackend;
use redb::{
    Database, DatabaseError, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition,
};
use weft_api::{Space, Write};
use weft_networkdb::RecordStore;

use locked_file::LockedFile;

/// The newest layout of keys and values that this build reads and writes.
pub const FORMAT: u32 = 2;
/// The layout of a file without an archive of removal markers, which all releases read (ADR 74).
const FIRST_FORMAT: u32 = 1;

/// Size of redb's cache. The state is small and read only once.
const CACHE_BYTES: usize = 2 << 20;

const STATE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("state");
/// The key of the file's format version. It is in key space 0, which is reserved for the store.
const FORMAT_KEY: &[u8] = b"\0format";

/// An error from the state file. Nothing was changed on disk.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process has the file open.
    #[error("state file `{0}` is in use by another agent")]
    InUse(PathBuf),
    /// The file is corrupt, truncated or not a state file.
    #[error("state file `{path}` is damaged: {reason}")]
    Damaged {
        /// The file's path.
        path: PathBuf,
        /// The cause, usually from redb.
        reason: String,
    },
    /// A newer version wrote the file.
    #[error("state file `{path}` has format {found}; this version reads up to {FORMAT}")]
    Newer {
        /// The file's path.
        path: PathBuf,
        /// The file's format version.
        found: u32,
    },
    /// A file system operation failed.
    #[error("state file `{path}`: {source}")]
    Io {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A transaction did not reach the disk, so the in-memory state may be newer.
    #[error("cannot read or write the state file: {0}")]
    Commit(String),
}

impl StoreError {
    /// Returns the suggested fix.
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::InUse(_) => "stop the other agent, or give this agent its own --data-dir",
            Self::Damaged { .. } => {
                "move the data directory aside and join again as a new node; do not restore an \
                 older copy, which would roll back the node's state"
            }
            Self::Newer { .. } => "run the version that wrote it, or a later one",
            Self::Io { .. } => {
                "free some space if the disk is full, and check that root may write to the data \
                 directory"
            }
            Self::Commit(_) => {
                "free some space or repair the disk, then start the agent again; keep the state \
                 file"
            }
        }
    }
}

/// A key without its space prefix, and its value.
pub type Record = (Vec<u8>, Vec<u8>);

/// The open state file.
#[derive(Debug)]
pub struct Store {
    db: Database,
}

impl Store {
    /// Opens the file, creating it if needed.
    ///
    /// # Errors
    /// See [`StoreError`]; a damaged or newer file is left as it is.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let io = |source| StoreError::Io { path: path.to_owned(), source };
        let damaged = |reason: String| StoreError::Damaged { path: path.to_owned(), reason };
        let locked = match LockedFile::new(open_private(path).map_err(io)?) {
            Ok(locked) => locked,
            Err(TryLockError::WouldBlock) => return Err(StoreError::InUse(path.to_owned())),
            Err(TryLockError::Error(source)) => return Err(io(source)),
        };
        let file = locked.file();
        // A non-empty file shorter than redb's header is a torn creation or a foreign file. redb
        // would treat it as new.
        let length = file.metadata().map_err(io)?.len();
        if length > 0 && length < 512 {
            return Err(damaged(format!("only {length} bytes long")));
        }
        if length > 0 {
            examine(file, length).map_err(io)?.map_err(damaged)?;
        }
        let db = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(locked)
            .map_err(|error| open_error(error, path))?;
        let store = Self { db };
        store.check_format(path)?;
        if length == 0
            && let Some(parent) = path.parent()
        {
            // A new file survives a power failure only once its directory is synced too.
            File::open(parent).and_then(|directory| directory.sync_all()).map_err(io)?;
        }
        Ok(store)
    }

    /// Opens an in-memory copy of the state file. The file is neither locked nor changed, so an
    /// agent can start while the copy is in use.
    pub(crate) fn copy_of(path: &Path) -> Result<Self, StoreError> {
        let io = |source| StoreError::Io { path: path.to_owned(), source };
        let damaged = |reason| StoreError::Damaged { path: path.to_owned(), reason };
        let file = File::open(path).map_err(io)?;
        let length = file.metadata().map_err(io)?.len();
        let store = Self { db: examine(&file, length).map_err(io)?.map_err(damaged)? };
        store.check_format(path)?;
        Ok(store)
    }

    fn check_format(&self, path: &Path) -> Result<(), StoreError> {
        let damaged = |reason: String| StoreError::Damaged { path: path.to_owned(), reason };
        let failed = |error: redb::Error| {
            if let redb::Error::Io(source) = error {
                return StoreError::Io { path: path.to_owned(), source };
            }
            damaged(error.to_string())
        };
        let write = self.db.begin_write().map_err(|e| failed(e.into()))?;
        let mut table = write.open_table(STATE).map_err(|e| failed(e.into()))?;
        let found = table
            .get(FORMAT_KEY)
            .map_err(|e| failed(e.into()))?
            .map(|value| <[u8; 4]>::try_from(value.value()).map(u32::from_le_bytes));
        match found {
            Some(Ok(..=FORMAT)) => Ok(()),
            Some(Ok(found)) => Err(StoreError::Newer { path: path.to_owned(), found }),
            Some(Err(_)) => Err(damaged("the format version record is malformed".to_owned())),
            None => {
                table.insert(FORMAT_KEY, &FIRST_FORMAT.to_le_bytes()[..]).map_err(commit_error)?;
                drop(table);
                write.commit().map_err(commit_error)
            }
        }
    }

    /// Reads all records of a space, in the order of their keys.
    ///
    /// # Errors
    /// [`StoreError::Commit`] when the file cannot be read any more.
    pub fn load(&self, space: Space) -> Result<Vec<Record>, StoreError> {
        let read = self.db.begin_read().map_err(commit_error)?;
        let table = read.open_table(STATE).map_err(commit_error)?;
        let (first, after) = ([space as u8], [space as u8 + 1]);
        let mut records = Vec::new();
        for record in table.range(&first[..]..&after[..]).map_err(commit_error)? {
            let (key, value) = record.map_err(commit_error)?;
            records.push((key.value()[1..].to_vec(), value.value().to_vec()));
        }
        Ok(records)
    }

    /// Applies all writes in one transaction, and returns when they are on disk.
    ///
    /// # Errors
    /// [`StoreError::Commit`]; none of the writes is applied.
    pub fn commit(&self, writes: &[Write]) -> Result<(), StoreError> {
        let transaction = self.db.begin_write().map_err(commit_error)?;
        {
            let mut table = transaction.open_table(STATE).map_err(commit_error)?;
            for write in writes {
                let key = [&[write.space as u8][..], &write.key].concat();
                match &write.value {
                    Some(value) => table.insert(&key[..], &value[..]),
                    None => table.remove(&key[..]),
                }
                .map_err(commit_error)?;
                if RecordStore::changes_archiving(write) {
                    let format = if write.value.is_some() { FORMAT } else { FIRST_FORMAT };
                    table.insert(FORMAT_KEY, &format.to_le_bytes()[..]).map_err(commit_error)?;
                }
            }
        }
        transaction.commit().map_err(commit_error)
    }
}

fn commit_error(error: impl std::fmt::Display) -> StoreError {
    StoreError::Commit(error.to_string())
}

#[expect(clippy::wildcard_enum_match_arm, reason = "redb may add variants; all mean damage")]
fn open_error(error: DatabaseError, path: &Path) -> StoreError {
    let path = path.to_owned();
    match error {
        DatabaseError::Storage(redb::StorageError::Io(source))
            if source.kind() != io::ErrorKind::InvalidData =>
        {
            StoreError::Io { path, source }
        }
        other => StoreError::Damaged { path, reason: other.to_string() },
    }
}

fn open_private(path: &Path) -> io::Result<File> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    let mut permissions = file.metadata()?.permissions();
    if permissions.mode() & 0o077 != 0 {
        permissions.set_mode(0o600);
        file.set_permissions(permissions)?;
    }
    Ok(file)
}

/// Opens an in-memory copy of a file of `length` bytes, or returns a description of the damage.
///
/// # Errors
/// The file cannot be read.
fn examine(file: &File, length: u64) -> io::Result<Result<Database, String>> {
    let too_long = |_| io::Error::other("the file does not fit into memory");
    let mut bytes = vec![0; usize::try_from(length).map_err(too_long)?];
    file.read_exact_at(&mut bytes, 0)?;
    let copy = InMemoryBackend::new();
    copy.set_len(length)?;
    copy.write(0, &bytes)?;
    drop(bytes);
    // A corrupt tree can make redb panic. That only affects the copy.
    let verified = crate::runtime::panics::catch_expected(|| verify(copy))?;
    Ok(verified.unwrap_or_else(|| Err("its pages are inconsistent".to_owned())))
}

fn verify(copy: InMemoryBackend) -> Result<Database, String> {
    let mut builder = Database::builder();
    let mut db = builder
        .set_cache_size(CACHE_BYTES)
        .create_with_backend(copy)
        .map_err(|error| error.to_string())?;
    match db.check_integrity() {
        Ok(true) => Ok(db),
        Ok(false) => Err("the file's page checksums do not match".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a state file with a few hundred records, as left by a clean shutdown or by a kill.
    fn state_file(path: &Path, is_closed: bool) -> Vec<u8> {
        let store = Store::open(path).unwrap();
        for round in 0..6u8 {
            let record = |n: u8| write(Space::Records, &[round, n], Some(&[n; 200]));
            store.commit(&(0..40).map(record).collect::<Vec<_>>()).unwrap();
        }
        if is_closed {
            drop(store);
            return std::fs::read(path).unwrap();
        }
        let bytes = std::fs::read(path).unwrap();
        drop(store);
        bytes
    }

    #[test]
    fn bit_flip_is_detected_or_harmless() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let whole = state_file(&path, true);
        std::fs::write(&path, &whole).unwrap();
        let records = Store::open(&path).unwrap().load(Space::Records).unwrap();
        assert_eq!(records.len(), 240);
        let used = |at: &usize| whole[at & !4095..].iter().take(4096).any(|byte| *byte != 0);
        let mut refused = 0;
        for at in (0..512).chain((512..whole.len()).step_by(1021)).filter(used) {
            let mut flipped = whole.clone();
            flipped[at] ^= 1 << (at % 8);
            std::fs::write(&path, &flipped).unwrap();
            match Store::open(&path) {
                Ok(store) => assert_eq!(store.load(Space::Records).unwrap(), records, "byte {at}"),
                Err(error) => {
                    assert!(matches!(error, StoreError::Damaged { .. }), "byte {at}: {error}");
                    assert!(std::fs::read(&path).unwrap() == flipped, "byte {at}: left as it is");
                    refused += 1;
                }
            }
        }
        assert!(refused > 50, "only {refused} were refused");
    }

    #[test]
    fn bit_flip_after_a_kill_is_detected_or_undoes_the_last_commit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let whole = state_file(&path, false);
        let used = |at: &usize| whole[at & !4095..].iter().take(4096).any(|byte| *byte != 0);
        for at in (0..512).chain((512..whole.len()).step_by(2041)).filter(used) {
            let mut flipped = whole.clone();
            flipped[at] ^= 1 << (at % 8);
            std::fs::write(&path, &flipped).unwrap();
            match Store::open(&path) {
                Ok(store) => {
                    let kept = store.load(Space::Records).unwrap();
                    assert!([200, 240].contains(&kept.len()), "byte {at}: {} records", kept.len());
                    assert!(kept.iter().all(|(key, value)| value[..] == [key[1]; 200]));
                }
                Err(error) => {
                    assert!(matches!(error, StoreError::Damaged { .. }), "byte {at}: {error}");
                }
            }
        }
    }

    #[test]
    fn truncated_file_is_rejected_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let whole = state_file(&path, true);
        for length in [1, 511, 512, 4096, whole.len() / 2, whole.len() - 1] {
            std::fs::write(&path, &whole[..length]).unwrap();
            let error = Store::open(&path).unwrap_err();
            assert!(matches!(error, StoreError::Damaged { .. }), "{length}: {error}");
            assert!(std::fs::read(&path).unwrap() == whole[..length], "{length}");
        }
    }

    fn write(space: Space, key: &[u8], value: Option<&[u8]>) -> Write {
        Write { space, key: key.to_vec(), value: value.map(<[u8]>::to_vec) }
    }

    #[test]
    fn commits_persist_and_spaces_are_separate() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let store = Store::open(&path).unwrap();
        store
            .commit(&[
                write(Space::Records, b"a", Some(b"1")),
                write(Space::Records, b"b", Some(b"2")),
                write(Space::Ipam, b"a", Some(b"3")),
            ])
            .unwrap();
        store.commit(&[write(Space::Records, b"a", None)]).unwrap();
        drop(store);
        let store = Store::open(&path).unwrap();
        assert_eq!(store.load(Space::Records).unwrap(), [(b"b".to_vec(), b"2".to_vec())]);
        assert_eq!(store.load(Space::Ipam).unwrap(), [(b"a".to_vec(), b"3".to_vec())]);
        assert!(store.load(Space::Proposals).unwrap().is_empty());
    }

    #[test]
    fn second_open_reports_the_file_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let _first = Store::open(&path).unwrap();
        assert!(matches!(Store::open(&path), Err(StoreError::InUse(_))));
    }

    #[test]
    fn a_file_in_the_middle_of_a_write_is_reported_as_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let _first = Store::open(&path).unwrap();
        open_private(&path).unwrap().write_all_at(&[7; 512], 0).unwrap();
        assert!(matches!(Store::open(&path), Err(StoreError::InUse(_))));
    }

    #[test]
    fn a_newer_format_is_refused_and_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        let store = Store::open(&path).unwrap();
        let newer = store.db.begin_write().unwrap();
        newer.open_table(STATE).unwrap().insert(FORMAT_KEY, &9u32.to_le_bytes()[..]).unwrap();
        newer.commit().unwrap();
        drop(store);
        assert!(matches!(Store::open(&path), Err(StoreError::Newer { found: 9, .. })));
        assert!(matches!(Store::open(&path), Err(StoreError::Newer { found: 9, .. })));
    }

    #[test]
    fn foreign_file_is_reported_as_damaged_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        for (name, bytes) in [("short", vec![7; 100]), ("long", vec![7; 10_000])] {
            let path = dir.path().join(name);
            std::fs::write(&path, &bytes).unwrap();
            let error = Store::open(&path).unwrap_err();
            assert!(matches!(error, StoreError::Damaged { .. }), "{name}: {error}");
            assert_eq!(std::fs::read(&path).unwrap(), bytes, "{name}");
        }
    }

    #[test]
    fn file_mode_is_0600() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state.redb");
        std::fs::write(&path, b"").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        let _store = Store::open(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
