//! Keeps the defaults of a host that an earlier release has installed. The data directory of a new
//! installation has one marker file for each default that has changed since.
//!
//! [`weft_node::migrations`] reads the contents of such a host's state file.

use std::path::Path;

use nix::sys::sysinfo::sysinfo;
use weft_agent_client::atomic_file;
use weft_agent_client::config::MapLimits;
use weft_agent_client::failure::Failure;
use weft_agent_docker::engine::ImageTrust;
use weft_datapath::filters::Capacities;

/// Images' labels grant nothing (ADR 72). Without the file they do, so an upgrade closes no port.
const DISTRUSTS_IMAGES: &str = "distrusts-images";
/// The eBPF maps follow the host's memory (ADR 59). Without the file they have fixed sizes, so an
/// upgrade lowers no limit.
const SCALED_LIMITS: &str = "scaled-limits";

/// Selects the current defaults. Call it before the state file is created.
pub(crate) fn mark_new_installation(data_dir: &Path) -> Result<(), Failure> {
    for marker in [DISTRUSTS_IMAGES, SCALED_LIMITS] {
        let path = data_dir.join(marker);
        atomic_file::write_durably(&path, 0o600, &[]).map_err(|error| {
            Failure::failed(format!("cannot write `{}`: {error}", path.display()))
                .with_hint("choose a `data_dir` that root can write to")
        })?;
    }
    Ok(())
}

/// Whether this host has certainly never trusted images by default.
pub(crate) fn distrusts_images(data_dir: &Path) -> bool {
    data_dir.join(DISTRUSTS_IMAGES).exists()
}

/// Applies the default of `trust_image_labels`.
pub(crate) fn image_trust(setting: Option<bool>, data_dir: &Path) -> ImageTrust {
    let is_inherited = || matches!(data_dir.join(DISTRUSTS_IMAGES).try_exists(), Ok(false));
    match setting {
        Some(true) => ImageTrust::Trusted,
        None if is_inherited() => ImageTrust::Inherited,
        Some(false) | None => ImageTrust::Distrusted,
    }
}

/// Applies the default sizes of the eBPF maps.
pub(crate) fn capacities(limits: &MapLimits, data_dir: &Path) -> Capacities {
    let host = sysinfo().ok().filter(|_| data_dir.join(SCALED_LIMITS).exists());
    let defaults = host.map(|host| Capacities::for_memory(host.ram_total())).unwrap_or_default();
    Capacities {
        connections: limits.max_connections.unwrap_or(defaults.connections),
        flows: limits.max_flows.unwrap_or(defaults.flows),
        backends: limits.max_backends.unwrap_or(defaults.backends),
    }
}
