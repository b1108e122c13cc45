//! Decides whether this host has eBPF.
//!
//! The error of a failed load cannot decide that, because a shortage of locked memory returns EPERM
//! just like a forbidden system call.

use std::sync::Once;

use aya::Ebpf;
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
    detect_features();
    // This loads a program of two instructions, which a security module may forbid.
    match aya::sys::is_program_supported(ProgramType::SchedClassifier).map_err(|e| errno_of(&e)) {
        Ok(false) => Some("this kernel has no eBPF filters for `tc`".to_owned()),
        Err(Some(Errno::EPERM)) if is_locked_memory_limited() => None,
        Err(Some(errno @ (Errno::EPERM | Errno::EACCES))) => Some(refused(errno)),
        Ok(true) | Err(_) => None,
    }
}

/// Makes aya detect the kernel features that Weft's objects use.
///
/// aya probes a feature when an object first needs it, and treats a failed probe as a missing
/// feature until the process exits. A later probe could fail for lack of memory or descriptors.
fn detect_features() {
    static OBJECT: &[u8] = aya::include_bytes_aligned!("../programs/features/features.o");
    static DETECTION: Once = Once::new();
    DETECTION.call_once(|| {
        if let Err(error) = Ebpf::load(OBJECT) {
            tracing::debug!(%error, "cannot detect the kernel's eBPF features");
        }
    });
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use aya::programs::SchedClassifier;
    use nix::sys::resource::{Resource, getrlimit, setrlimit};

    use super::*;

    /// The agent finds the programs of its predecessor by their names. The test runs in its own
    /// process, because the detected features and the limit apply to a whole process.
    #[test]
    fn programs_have_names_after_a_load_failed_for_a_shortage_as_root() {
        const IS_CHILD: &str = "WEFT_TEST_CHILD";
        if std::env::var_os(IS_CHILD).is_none() {
            let name = std::thread::current().name().unwrap().to_owned();
            let mut child = Command::new(std::env::current_exe().unwrap());
            let output = child.args(["--exact", &name]).env(IS_CHILD, "1").output().unwrap();
            let stdout = String::from_utf8_lossy(&output.stdout);
            assert!(stdout.contains("1 passed"), "{stdout}");
            return;
        }
        let object = aya::include_bytes_aligned!("../programs/probe_reply/probe_reply.o");
        let load = || -> Result<Vec<u8>, Box<dyn std::error::Error>> {
            let mut loaded = Ebpf::load(object)?;
            let program: &mut SchedClassifier = loaded.program_mut("answer").unwrap().try_into()?;
            program.load()?;
            Ok(program.info()?.name().to_vec())
        };
        assert_eq!(missing_support(), None);

        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, 0, hard).unwrap();
        let during_shortage = load();
        setrlimit(Resource::RLIMIT_NOFILE, soft, hard).unwrap();

        assert!(during_shortage.is_err());
        assert_eq!(load().unwrap(), b"answer");
    }
}
