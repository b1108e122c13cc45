//! Selects the sizes of the eBPF maps (ADR 59).

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::sys::sysinfo::sysinfo;
use weft_agent_client::config::MapLimits;
use weft_datapath::filters::Capacities;

/// The defaults follow the host's memory if the data directory has this file. An installation of
/// an earlier release lacks it, so an upgrade lowers no limit.
const MARKER: &str = "scaled-limits";

/// Marks a new installation.
pub(crate) fn scale_defaults(data_dir: &Path) {
    if let Err(error) =
        File::options().append(true).create(true).mode(0o600).open(data_dir.join(MARKER))
    {
        tracing::warn!(%error, "cannot scale the eBPF maps with the host's memory");
    }
}

pub(crate) fn select(limits: &MapLimits, data_dir: &Path) -> Capacities {
    let host = sysinfo().ok().filter(|_| data_dir.join(MARKER).exists());
    let defaults = host.map(|host| Capacities::for_memory(host.ram_total())).unwrap_or_default();
    Capacities {
        connections: limits.max_connections.unwrap_or(defaults.connections),
        flows: limits.max_flows.unwrap_or(defaults.flows),
        backends: limits.max_backends.unwrap_or(defaults.backends),
    }
}
