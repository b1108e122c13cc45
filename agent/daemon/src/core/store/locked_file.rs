//! The storage below redb: a file that one process has locked.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;

use redb::{BackendError, StorageBackend};

/// A file that stays locked until it is dropped.
///
/// redb's own file backend releases this lock to take byte-range locks. Another agent could then
/// run its integrity check in the middle of a commit, and report the file as damaged.
#[derive(Debug)]
pub(super) struct LockedFile(File);

impl LockedFile {
    pub(super) fn new(file: File) -> Result<Self, TryLockError> {
        match file.try_lock() {
            Ok(()) => Ok(Self(file)),
            // Some file systems have no locks.
            Err(TryLockError::Error(error)) if error.kind() == ErrorKind::Unsupported => {
                Ok(Self(file))
            }
            Err(error) => Err(error),
        }
    }

    pub(super) const fn file(&self) -> &File {
        &self.0
    }
}

impl Drop for LockedFile {
    /// Closing is not enough, because a child process shares the lock until it calls `exec`.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

impl StorageBackend for LockedFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read_exact_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write_all_at(data, offset)?)
    }
}
