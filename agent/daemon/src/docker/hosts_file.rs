//! Corrects a container's `/etc/hosts` (ADR 97).
//!
//! Engines 28.0 to 29.0 write the IPv4 addresses of a plugin's IPAM driver as `::ffff:ADDRESS`,
//! which `hostname -i` then prints. The correction overwrites that text with one of the same
//! length, so a reader never sees a truncated file.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

const MAPPED: &str = "::ffff:";
/// A container can write to its file, so the file can have any size.
const BYTES_MAX: u64 = 1 << 20;
/// The engine also calls the plugin long after a join, but has then just written any new line.
const AGE_MAX_S: u64 = 60;
/// A container's joins get distinct times, so a join's time can be a few seconds ahead.
const JOIN_LEAD_MAX_S: u64 = 10;

/// The ways in which a line can start with an address.
struct Forms {
    mapped: String,
    corrected: String,
}

impl Forms {
    fn of(address: Ipv4Addr) -> Self {
        Self {
            mapped: format!("\n{MAPPED}{address}\t"),
            corrected: format!("\n{address}{}\t", " ".repeat(MAPPED.len())),
        }
    }
}

/// Corrects the line that the engine has just written for an address. The engine does not name the
/// container, so this corrects every file in `directories` that has changed since the join.
/// Stopping at the first match would let one container absorb the correction of another.
pub(super) fn correct(
    directories: &[PathBuf],
    address: Ipv4Addr,
    joined_s: Option<u64>,
) -> io::Result<()> {
    let Forms { mapped, corrected } = Forms::of(address);
    let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let joined_s = joined_s.unwrap_or_default().saturating_sub(JOIN_LEAD_MAX_S);
    let since_s = joined_s.max(now_s.saturating_sub(AGE_MAX_S));
    for container in directories.iter().flat_map(fs::read_dir).flatten().flatten() {
        let file = container.path().join("hosts");
        // A container can choose its file's modification time, but not the change time.
        let changed_s = file.metadata().ok().and_then(|it| u64::try_from(it.ctime()).ok());
        if changed_s.is_some_and(|changed_s| changed_s >= since_s)
            && let Some(offset) = find(&read(&file)?, &mapped)
        {
            overwrite(&file, offset, &corrected)?;
        }
    }
    Ok(())
}

/// Undoes [`correct`] before a disconnect, because the engine removes only the line that it wrote.
pub(super) fn restore(
    directories: &[PathBuf],
    container: &str,
    address: Ipv4Addr,
) -> io::Result<()> {
    let Forms { mapped, corrected } = Forms::of(address);
    for file in directories.iter().map(|directory| directory.join(container).join("hosts")) {
        if let Some(offset) = find(&read(&file)?, &corrected) {
            overwrite(&file, offset, &mapped)?;
        }
    }
    Ok(())
}

/// A file is missing if its container was removed, or if the agent cannot see the engine's files.
fn read(file: &Path) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    match File::open(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => _ = opened?.take(BYTES_MAX).read_to_end(&mut text)?,
    }
    Ok(text)
}

fn find(text: &[u8], part: &str) -> Option<usize> {
    text.windows(part.len()).position(|window| window == part.as_bytes())
}

fn overwrite(file: &Path, offset: usize, text: &str) -> io::Result<()> {
    File::options().write(true).open(file)?.write_all_at(text.as_bytes(), offset as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_line_of_the_address_changes_and_a_disconnect_restores_it() {
        let containers = tempfile::tempdir().unwrap();
        let written = "127.0.0.1\tlocalhost\n::ffff:10.64.0.20\tweb\n::ffff:10.64.0.2\tweb\n";
        let other = "127.0.0.1\tlocalhost\n10.64.0.2\textra\n172.18.0.2\tdb\n";
        let [web, db, copy] =
            [("web", written), ("db", other), ("copy", written)].map(|(id, text)| {
                let file = containers.path().join(id).join("hosts");
                fs::create_dir(file.parent().unwrap()).unwrap();
                fs::write(&file, text).unwrap();
                move || fs::read_to_string(&file).unwrap()
            });
        let (directories, address) = ([containers.path().to_owned()], Ipv4Addr::new(10, 64, 0, 2));
        correct(&directories, address, Some(u64::MAX)).unwrap();
        assert_eq!(web(), written, "the file is older than the join");
        correct(&directories, address, None).unwrap();
        assert_eq!(copy(), web(), "no file absorbs the correction of another");
        assert_eq!(web(), "127.0.0.1\tlocalhost\n::ffff:10.64.0.20\tweb\n10.64.0.2       \tweb\n");
        assert_eq!(db(), other);
        restore(&directories, "web", address).unwrap();
        assert_eq!(web(), written);
    }
}
