//! Packs this executable as a managed plugin, so that installing one needs no registry.

use std::fs;
use std::io;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::Value;
use tar::{Builder, EntryType, Header};
use weft_agent_client::failure::Failure;

/// Reads this executable. It must be linked statically, because the plugin's file system has no
/// shared libraries.
pub(crate) fn executable() -> Result<Vec<u8>, Failure> {
    let failed = |error| Failure::failed(format!("cannot read this executable: {error}"));
    if fs::read_to_string("/proc/self/maps").map_err(failed)?.contains("/ld-") {
        return Err(Failure::failed(
            "this `weft` is linked dynamically and cannot run as a plugin",
        )
        .with_hint("use the static `weft` binary from Weft's package, tarball or image"));
    }
    fs::read("/proc/self/exe").map_err(failed)
}

/// Builds the archive for `POST /plugins/create`. The executable becomes the entry point of
/// `config`. `links` are symbolic links, each with its target.
pub(crate) fn pack(
    config: &Value,
    executable: &[u8],
    links: &[(&str, &str)],
) -> Result<Vec<u8>, Failure> {
    // Docker refuses a root file system that is identical to one it already stores. Using the
    // current time in the file headers makes each archive different.
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    let header = |kind, size: usize| {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o755);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now_s);
        header.set_size(size as u64);
        header
    };
    let inside = |path: &str| Path::new("rootfs").join(path.trim_start_matches('/'));
    let pack = || -> io::Result<Vec<u8>> {
        let mut archive = Builder::new(Vec::new());
        let (text, program) = (config.to_string(), config["entrypoint"][0].as_str());
        let files = [
            ("config.json".into(), text.as_bytes()),
            (inside(program.unwrap_or_default()), executable),
        ];
        for (path, bytes) in files {
            archive.append_data(&mut header(EntryType::Regular, bytes.len()), path, bytes)?;
        }
        for (path, target) in links {
            archive.append_link(&mut header(EntryType::Symlink, 0), inside(path), target)?;
        }
        archive.into_inner()
    };
    pack().map_err(|error| Failure::failed(format!("cannot pack the plugin: {error}")))
}
