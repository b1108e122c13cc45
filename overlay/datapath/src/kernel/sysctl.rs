//! A namespace's sysctls in /proc/sys/net. The files belong to the namespace of the thread that
//! opens them, so they are accessed from a thread inside it.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::sync::OnceLock;

use nix::fcntl::{OFlag, open, openat};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::Mode;

use super::error::NetlinkError;
use super::namespace::{Namespace, run_in, visit};

const ROOT: &str = "/proc/sys/net";

/// Writes a value to a key.
type Write = fn(&Directories, &str, &str) -> io::Result<()>;

/// A namespace's open sysctl directories. To find one by its path, the kernel searches a list with
/// an entry for every namespace, which would make the cost of a scan quadratic.
#[derive(Debug, Default)]
pub(super) struct Directories {
    ipv4: OnceLock<File>,
    ipv6: OnceLock<File>,
}

impl Directories {
    /// The calling thread must be inside the namespace.
    fn open(&self, key: &str, access: OFlag) -> io::Result<File> {
        let flags = access | OFlag::O_CLOEXEC;
        let (cached, family, rest) = match key.split_once('/') {
            Some((family @ "ipv4", rest)) => (&self.ipv4, family, rest),
            Some((family @ "ipv6", rest)) => (&self.ipv6, family, rest),
            _ => return Ok(open(format!("{ROOT}/{key}").as_str(), flags, Mode::empty())?.into()),
        };
        let directory = if let Some(directory) = cached.get() {
            directory
        } else {
            let directory = File::open(format!("{ROOT}/{family}"))?;
            cached.get_or_init(|| directory)
        };
        Ok(openat(directory, rest.trim_start_matches('/'), flags, Mode::empty())?.into())
    }

    fn read(&self, key: &str) -> io::Result<String> {
        io::read_to_string(self.open(key, OFlag::O_RDONLY)?)
    }

    fn write(&self, key: &str, value: &str) -> io::Result<()> {
        self.open(key, OFlag::O_WRONLY)?.write_all(value.as_bytes())
    }
}

/// Writes settings in order: `sysctl -w KEY=VALUE`. Keys are paths below /proc/sys/net, so
/// interface names may contain dots. Keys that this kernel lacks are ignored. This also works in a
/// container with a read-only /proc/sys.
///
/// # Errors
/// The first setting that could not be written.
pub fn write_all(namespace: &Namespace, settings: &[(String, &str)]) -> Result<(), NetlinkError> {
    let write = |write: Write| {
        settings.iter().try_for_each(|(key, to)| write_here(&namespace.sysctls, key, to, write))
    };
    match visit(namespace, || write(Directories::write))? {
        Err(NetlinkError::Io { source, .. }) if is_read_only(&source) => {
            run_in(namespace, || write(|_, key, to| write_through_own_proc(key, to)))?
        }
        written => written,
    }
}

/// Reads a setting: `sysctl -n KEY`. `None` when this kernel lacks it.
///
/// # Errors
/// When it could not be read.
pub fn read(namespace: &Namespace, key: &str) -> Result<Option<String>, NetlinkError> {
    visit(namespace, || match namespace.sysctls.read(key) {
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
        let present = namespace.sysctls.read(key);
        present.map_or(true, |present| present.trim() == *value)
    };
    visit(namespace, || settings.iter().all(holds))
}

fn write_here(
    sysctls: &Directories,
    key: &str,
    value: &str,
    write: Write,
) -> Result<(), NetlinkError> {
    let failed = |error| NetlinkError::io(format!("set `net/{key}` to {value}"), error);
    match sysctls.read(key) {
        Ok(present) if present.trim() == value => Ok(()),
        Ok(_) => write(sysctls, key, value).map_err(failed),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(failed(error)),
    }
}

fn is_read_only(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::ReadOnlyFilesystem
}

fn write_through_own_proc(key: &str, value: &str) -> io::Result<()> {
    let path = &format!("{ROOT}/{key}");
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
