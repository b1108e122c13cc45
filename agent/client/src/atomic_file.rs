//! Replaces files atomically: a reader sees either the complete old file or the complete new one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The suffix of a file that is being written.
pub(crate) const PARTIAL: &str = ".part";

/// Replaces a file that need not survive a power failure, and returns it open for appending. Does
/// not follow a symbolic link. The umask applies to `mode`.
///
/// # Errors
/// The file cannot be written. The old file is unchanged.
pub fn write(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<File> {
    replace(path, mode, |mut file| file.write_all(bytes).map(|()| file))
}

/// Like [`write()`], but returns once the file is on disk.
///
/// # Errors
/// The file cannot be written or synced.
pub fn write_durably(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    // The file is closed before the rename, because an open file cannot be executed.
    replace(path, mode, |mut file| file.write_all(bytes).and_then(|()| file.sync_all()))?;
    File::open(path.with_file_name("."))?.sync_all()
}

fn replace<T>(path: &Path, mode: u32, fill: impl FnOnce(File) -> io::Result<T>) -> io::Result<T> {
    let partial = path.with_extension(format!("{}{PARTIAL}", std::process::id()));
    // An earlier process with the same PID may have left this file.
    let _ = fs::remove_file(&partial);
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&partial)?;
    let placed = fill(file).and_then(|kept| fs::rename(&partial, path).map(|()| kept));
    placed.inspect_err(|_| drop(fs::remove_file(&partial)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_replaced_and_a_failure_leaves_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let [link, target, taken] = ["link", "target", "taken"].map(|it| directory.path().join(it));
        std::os::unix::fs::symlink(&target, &link).unwrap();
        write_durably(&link, 0o600, b"new").unwrap();
        assert_eq!((fs::read(&link).unwrap(), target.exists()), (b"new".to_vec(), false));

        fs::create_dir(&taken).unwrap();
        write(&taken, 0o600, b"new").unwrap_err();
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
    }
}
