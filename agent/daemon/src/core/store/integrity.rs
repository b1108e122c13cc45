//! Verifies a state file's integrity before it is used.
//!
//! After a clean close, redb reads pages without verifying checksums, so corruption can return
//! wrong records or cause a panic on write. All checksums are therefore verified first. The check
//! uses a copy, because redb repairs files that it opens and a damaged file must stay unchanged.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use redb::backends::InMemoryBackend;
use redb::{Database, StorageBackend};

/// Opens an in-memory copy of a file of `length` bytes, or returns a description of the damage.
///
/// # Errors
/// The file cannot be read.
pub(super) fn examine(file: &File, length: u64) -> io::Result<Result<Database, String>> {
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
        .set_cache_size(super::CACHE_BYTES)
        .create_with_backend(copy)
        .map_err(|error| error.to_string())?;
    match db.check_integrity() {
        Ok(true) => Ok(db),
        Ok(false) => Err("the file's page checksums do not match".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}
