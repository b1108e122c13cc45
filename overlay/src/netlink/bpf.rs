//! Access to the programs and maps of a loaded eBPF object.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use aya::Ebpf;
use aya::maps::{Map, MapError};
use aya::programs::SchedClassifier;
use nix::errno::Errno;

use super::error::NetlinkError;

pub(super) fn failed(
    doing: &str,
    error: impl std::error::Error + Send + Sync + 'static,
) -> NetlinkError {
    NetlinkError::io(doing, io::Error::other(error))
}

pub(super) fn program(loaded: &mut Ebpf, name: &str) -> Result<OwnedFd, NetlinkError> {
    let doing = || format!("load eBPF program `{name}`");
    let found = loaded.program_mut(name).expect("the eBPF object defines this name");
    let program: &mut SchedClassifier = found.try_into().map_err(|e| failed(&doing(), e))?;
    program.load().map_err(|error| failed(&doing(), error))?;
    let fd = program.fd().map_err(|error| failed(&doing(), error))?;
    fd.as_fd().try_clone_to_owned().map_err(|error| NetlinkError::io(doing(), error))
}

pub(super) fn take<T: TryFrom<Map, Error = MapError>>(
    loaded: &mut Ebpf,
    name: &str,
) -> Result<T, NetlinkError> {
    let map = loaded.take_map(name).expect("the eBPF object defines this name");
    T::try_from(map).map_err(|error| failed(&format!("use eBPF map `{name}`"), error))
}

/// Treats the removal of a missing key as success.
pub(super) fn tolerate_absence(removed: Result<(), MapError>) -> Result<(), NetlinkError> {
    match removed {
        Ok(()) | Err(MapError::KeyNotFound) => Ok(()),
        Err(MapError::SyscallError(error))
            if error.io_error.raw_os_error() == Some(Errno::ENOENT as i32) =>
        {
            Ok(())
        }
        Err(error) => Err(failed("delete an eBPF map entry", error)),
    }
}
