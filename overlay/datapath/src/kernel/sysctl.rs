//! A namespace's sysctls in /proc/sys/net. The files belong to the namespace of the thread that
//! opens them, so they are accessed from a thread inside it.

use std::{fs, io};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::error::NetlinkError;
use super::namespace::{Namespace, run_in, visit};

/// Writes a value to a path.
type Write = fn(&str, &str) -> io::Result<()>;

/// Writes settings in order: `sysctl -w KEY=VALUE`. Keys are paths below /proc/sys/net, so
/// interface names may contain dots. Keys that this kernel lacks are ignored. This also works in a
/// container with a read-only /proc/sys.
///
/// # Errors
/// The first setting that could not be written.
pub fn write_all(namespace: &Namespace, settings: &[(String, &str)]) -> Result<(), NetlinkError> {
    let write = |write: Write| settings.iter().try_for_each(|(key, to)| write_here(key, to, write));
    match visit(namespace, || write(|path, value| fs::write(path, value)))? {
        Err(NetlinkError::Io { source, .. }) if is_read_only(&source) => {
            run_in(namespace, || write(write_through_own_proc))?
        }
        written => written,
    }
}

/// Reads a setting: `sysctl -n KEY`. `None` when this kernel lacks it.
///
/// # Errors
/// When it could not be read.
pub fn read(namespace: &Namespace, key: &str) -> Result<Option<String>, NetlinkError> {
    visit(namespace, || match fs::read_to_string(format!("/proc/sys/net/{key}")) {
        Ok(value) => Ok(Some(value.trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(NetlinkError::io(format!("read `net/{key}`"), error)),
    })?
}

/// Whether the settings have these values. Keys that this kernel lacks are ignored.
///
/// # Errors
/// When the namespace cannot be entered.
pub(crate) fn hold(
    namespace: &Namespace,
    settings: &[(String, &str)],
) -> Result<bool, NetlinkError> {
    let holds = |(key, value): &(String, &str)| {
        let present = fs::read_to_string(format!("/proc/sys/net/{key}"));
        present.map_or(true, |present| present.trim() == *value)
    };
    visit(namespace, || settings.iter().all(holds))
}

fn write_here(key: &str, value: &str, write: Write) -> Result<(), NetlinkError> {
    let path = format!("/proc/sys/net/{key}");
    let failed = |error| NetlinkError::io(format!("set `net/{key}` to {value}"), error);
    match fs::read_to_string(&path) {
        Ok(present) if present.trim() == value => Ok(()),
        Ok(_) => write(&path, value).map_err(failed),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(failed(error)),
    }
}

fn is_read_only(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ReadOnlyFilesystem
}

fn write_through_own_proc(path: &str, value: &str) -> io::Result<()> {
    match fs::write(path, value) {
        Err(error) if is_read_only(&error) => {
            mount_own_proc().and_then(|()| fs::write(path, value))
        }
        written => written,
    }
}

/// Mounts a private, writable /proc that lasts as long as this thread. Unmounts in the parent mount
/// namespace still propagate here.
fn mount_own_proc() -> io::Result<()> {
    let none = None::<&str>;
    let hardened = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
    mount(Some("proc"), "/proc", Some("proc"), hardened, none)?;
    Ok(())
}
