//! Decides whether this host has eBPF.
//!
//! The error of a failed load cannot decide that, because a shortage of locked memory returns EPERM
//! just like a forbidden system call.

use aya::maps::MapData;
use aya::programs::ProgramType;
use nix::errno::Errno;

use super::object::{errno_of, is_locked_memory_limited};

/// Returns why this process can never run eBPF programs. An inconclusive probe returns `None`, so
/// that loads are retried and policies fail closed.
pub(crate) fn missing_support() -> Option<String> {
    let refused = |errno| format!("this host refuses eBPF: {}", std::io::Error::from(errno));
    // No map has the id 0, so this call needs neither memory nor a descriptor.
    let lookup = MapData::from_id(0).err().and_then(|error| errno_of(&error));
    if let Some(errno @ (Errno::ENOSYS | Errno::EPERM | Errno::EACCES | Errno::EINVAL)) = lookup {
        return Some(refused(errno));
    }
    // aya detects the kernel's features only once, which must not be during a later shortage.
    aya::features();
    // This loads a program of two instructions, which a security module may forbid.
    match aya::sys::is_program_supported(ProgramType::SchedClassifier).map_err(|e| errno_of(&e)) {
        Ok(false) => Some("this kernel has no eBPF filters for `tc`".to_owned()),
        Err(Some(Errno::EPERM)) if is_locked_memory_limited() => None,
        Err(Some(errno @ (Errno::EPERM | Errno::EACCES))) => Some(refused(errno)),
        Ok(true) | Err(_) => None,
    }
}
