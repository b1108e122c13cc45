//! Identifies the current boot of the host, because no network namespace survives a reboot.

use weft_node::endpoints::Sandbox;

/// Returns the kernel's boot id. No namespace outlives a boot.
pub(crate) fn host_boot() -> Option<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim().to_owned())
}

/// Returns whether the sandbox was created before the host last rebooted.
pub(crate) fn is_of_earlier_boot(sandbox: &Sandbox) -> bool {
    sandbox.boot.as_ref().zip(host_boot()).is_some_and(|(then, now)| *then != now)
}
