//! Removes a test cluster's processes, mounts and files, given only its directory.
//!
//! No saved state is needed: every network namespace is bind-mounted below the directory, and every
//! process runs in one of those namespaces. Teardown therefore also works after the `weft lab`
//! process was killed.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use weft_collections::SortedSet;
use weft_datapath::kernel::namespace::Namespace;
use weft_datapath::kernel::wireguard;
use weft_planner::wireguard::NAMESPACE;

/// Timeout for killed processes to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum number of mounts that an agent's restarts may have stacked on one mount point.
const ROUNDS_MAX: usize = 100;

/// Removes `directory` and everything in it. Continues after errors, and returns all of them. A
/// missing directory is not an error. Blocks.
pub(super) fn clear(directory: &Path) -> Vec<String> {
    let mut errors = Vec::new();
    let Ok(directory) = directory.canonicalize() else { return errors };
    let inodes: SortedSet<u64> = mounts_below(&directory)
        .iter()
        .filter_map(|path| Namespace::open(path).ok())
        .map(|namespace| namespace.inode())
        .collect();
    errors.extend(kill_processes(&inodes));
    // Linux 5.10 can deadlock if a WireGuard namespace ends before the VXLAN devices that send from
    // it (docs/design/kernel-objects.md), so these stay open until the others are unmounted.
    let pins = mounts_below(&directory).into_iter().filter(|path| path.ends_with(NAMESPACE));
    let tunnels: Vec<Namespace> = pins.filter_map(|path| Namespace::open(path).ok()).collect();
    errors.extend(unmount_all(&directory));
    for socket in tunnels.into_iter().map(|namespace| wireguard::process_socket(&namespace)) {
        // The socket exists only if `wireguard-go` has served the device.
        drop(fs::remove_file(socket));
    }
    if let Err(error) = fs::remove_dir_all(&directory)
        && error.kind() != io::ErrorKind::NotFound
    {
        errors.push(format!("cannot remove `{}`: {error}", directory.display()));
    }
    errors
}

/// Kills every process in the namespaces, and waits until all have exited.
fn kill_processes(inodes: &SortedSet<u64>) -> Vec<String> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    loop {
        let found = processes_in(inodes);
        if found.is_empty() {
            return Vec::new();
        }
        if Instant::now() >= deadline {
            return vec![format!("processes {found:?} did not exit")];
        }
        for process in found {
            // Ignore errors: the process may have exited, and a survivor is reported at the
            // deadline.
            let _ = kill(Pid::from_raw(process), Signal::SIGKILL);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn processes_in(inodes: &SortedSet<u64>) -> Vec<i32> {
    if inodes.is_empty() {
        return Vec::new();
    }
    let own = std::process::id();
    let Ok(processes) = fs::read_dir("/proc") else { return Vec::new() };
    processes
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
        .filter(|process| *process != own)
        .filter(|process| {
            Namespace::of_pid(*process).is_ok_and(|namespace| inodes.contains(&namespace.inode()))
        })
        .filter_map(|process| i32::try_from(process).ok())
        .collect()
}

fn unmount_all(directory: &Path) -> Vec<String> {
    let mut errors = Vec::new();
    for _ in 0..ROUNDS_MAX {
        let mounts = mounts_below(directory);
        errors.clear();
        for path in mounts.iter().rev() {
            if let Err(error) = umount2(path, MntFlags::MNT_DETACH) {
                errors.push(format!("cannot unmount `{}`: {error}", path.display()));
            }
        }
        if mounts.is_empty() || errors.len() == mounts.len() {
            break;
        }
    }
    errors
}

/// Returns the mount points below a directory, in the order of mounting.
fn mounts_below(directory: &Path) -> Vec<PathBuf> {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    mount_points(&table).filter(|path| path.starts_with(directory)).collect()
}

/// Parses the mount points in /proc/PID/mountinfo (proc(5)). They are in the fifth field, with
/// whitespace and backslashes escaped in octal.
fn mount_points(table: &str) -> impl Iterator<Item = PathBuf> {
    table.lines().filter_map(|line| line.split(' ').nth(4)).map(|field| {
        let unescaped = field
            .replace("\\040", " ")
            .replace("\\011", "\t")
            .replace("\\012", "\n")
            .replace("\\134", "\\");
        PathBuf::from(unescaped)
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use weft_datapath::kernel::namespace::{make_pinned, run_in};

    use super::*;

    #[test]
    fn mount_points_are_unescaped() {
        let table = "1 0 0:1 / /run/a\\040b\\134c rw - tmpfs tmpfs rw\n2 1 0:1 / /x rw - a b rw\n";
        let points: Vec<_> = mount_points(table).collect();
        assert_eq!(points, [PathBuf::from("/run/a b\\c"), PathBuf::from("/x")]);
    }

    #[test]
    fn an_absent_lab_is_cleared_already() {
        assert!(clear(Path::new("/nonexistent/lab")).is_empty());
    }

    #[test]
    fn processes_mounts_and_files_are_removed_as_root() {
        let directory = tempfile::tempdir().unwrap();
        let lab = directory.path().join("lab");
        fs::create_dir_all(lab.join("h1/run")).unwrap();
        fs::write(lab.join("h1/log"), "text").unwrap();
        let namespace = make_pinned(lab.join("h1/run/ns")).expect("root");
        let mut process =
            run_in(&namespace, || Command::new("sleep").arg("1000").spawn()).unwrap().unwrap();
        let inodes = SortedSet::from([namespace.inode()]);
        assert_eq!(processes_in(&inodes), [process.id() as i32]);
        drop(namespace);
        let reaper = thread::spawn(move || process.wait().unwrap());
        assert_eq!(clear(&lab), Vec::<String>::new());
        assert!(!reaper.join().unwrap().success());
        assert!(!lab.exists());
        assert!(mounts_below(directory.path()).is_empty());
    }
}
