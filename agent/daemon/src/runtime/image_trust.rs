//! Chooses the default of `trust_image_labels` (ADR 72).

use std::path::Path;

use weft_agent_client::atomic_file;
use weft_agent_client::failure::Failure;
use weft_agent_docker::engine::ImageTrust;

/// Images are distrusted by default if the data directory has this file. An installation of an
/// earlier release lacks it, so an upgrade closes no port.
const MARKER: &str = "distrusts-images";

/// Marks a new installation. Call it before the state file is created.
pub(crate) fn distrust_by_default(data_dir: &Path) -> Result<(), Failure> {
    let path = data_dir.join(MARKER);
    atomic_file::write_durably(&path, 0o600, &[]).map_err(|error| {
        Failure::failed(format!("cannot write `{}`: {error}", path.display()))
            .with_hint("choose a `data_dir` that root can write to")
    })
}

/// Whether this is certainly a new installation.
pub(crate) fn is_distrusted_by_default(data_dir: &Path) -> bool {
    data_dir.join(MARKER).exists()
}

pub(crate) fn select(setting: Option<bool>, data_dir: &Path) -> ImageTrust {
    match setting {
        Some(true) => ImageTrust::Trusted,
        None if matches!(data_dir.join(MARKER).try_exists(), Ok(false)) => ImageTrust::Inherited,
        Some(false) | None => ImageTrust::Distrusted,
    }
}
