//! Identifies the current boot of the host, because no network namespace survives a reboot.

use weft_node::endpoints::Sandbox;

/// Names this run of the host's kernel: no namespace outlives it.
pub(crate) fn host_boot() -> Option<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim().to_owned())
}

/// Tells whether a sandbox ended with an earlier run of the host's kernel.
pub(crate) fn is_of_earlier_boot(sandbox: &Sandbox) -> bool {
    sandbox.boot.as_ref().zip(host_boot()).is_some_and(|(then, now)| *then != now)
}
