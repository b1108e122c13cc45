//! Finds a CNI network's configuration.

use std::path::{Path, PathBuf};

use cni::libcni::{
    NetworkAttachment, NetworkConfigList, conf_files, conf_from_bytes, conf_list_from_bytes,
    conf_list_from_conf,
};
use serde_json::Value;
use weft_agent_client::failure::Failure;
use weft_agent_client::text::{self, Form};

use crate::cli::PodNetworkArgs;
use crate::commands::output;

/// Maximum number of network names in a hint.
const NAMES_MAX: usize = 8;

/// The contents of a configuration directory.
#[derive(Debug, Default)]
pub(super) struct Directory {
    lists: Vec<NetworkConfigList>,
    unusable: Vec<(PathBuf, String)>,
}

impl Directory {
    /// Reads all configurations: lists first, then single-plugin files, each sorted by file name. A
    /// missing directory counts as empty.
    pub(super) fn read(dir: &Path) -> Result<Self, Failure> {
        let mut directory = Self::default();
        for extensions in [&[".conflist"][..], &[".conf", ".json"]] {
            let files = conf_files(dir, extensions).map_err(|error| {
                Failure::failed(error.to_string())
                    .with_hint("choose another directory with --conf-dir")
            })?;
            for file in files {
                match load(&file) {
                    Ok(list) => directory.lists.push(list),
                    Err(error) => directory.unusable.push((file, error)),
                }
            }
        }
        Ok(directory)
    }

    /// Returns whether the directory has a network with this name.
    pub(super) fn has(&self, name: &str) -> bool {
        self.lists.iter().any(|list| list.name == name)
    }

    /// Returns the first network with this name.
    fn take(mut self, name: &str, dir: &Path) -> Result<NetworkConfigList, Failure> {
        if let Some(found) = self.lists.iter().position(|list| list.name == name) {
            return Ok(self.lists.swap_remove(found));
        }
        Err(Failure::failed(format!("network `{name}` is not configured in `{}`", dir.display()))
            .with_hint(self.not_found_hint()))
    }

    /// Returns the hint for a network that was not found. The hint names an invalid configuration
    /// file if there is one, and otherwise lists the available networks.
    fn not_found_hint(&self) -> String {
        if let Some((file, error)) = self.unusable.first() {
            return format!("`{}` cannot be used: {error}", file.display());
        }
        let names: Vec<String> =
            self.lists.iter().take(NAMES_MAX).map(|list| format!("`{}`", list.name)).collect();
        if names.is_empty() {
            return "the directory has no configurations; use --conf-dir or --conf".to_owned();
        }
        let more = if self.lists.len() > names.len() { " and others" } else { "" };
        format!("it has {}{more}; choose another directory with --conf-dir", names.join(", "))
    }
}

/// Returns the configuration of the network that the arguments select.
pub(super) fn wanted(args: &PodNetworkArgs) -> Result<NetworkConfigList, Failure> {
    match given(args)? {
        Some(list) => Ok(list),
        None => Directory::read(&args.conf_dir)?.take(&name(args, None)?, &args.conf_dir),
    }
}

/// Reads the file given with `--conf`, if any.
pub(super) fn given(args: &PodNetworkArgs) -> Result<Option<NetworkConfigList>, Failure> {
    let Some(file) = &args.conf else { return Ok(None) };
    let list = load(file).map_err(|error| {
        Failure::usage(format!("`{}` cannot be used: {error}", file.display()))
            .with_hint("--conf takes a list (.conflist), or the configuration of one plugin")
    })?;
    Ok(Some(list))
}

/// Returns the name of the selected network.
pub(super) fn name(
    args: &PodNetworkArgs,
    given: Option<&NetworkConfigList>,
) -> Result<String, Failure> {
    let name = given.map(|list| list.name.clone()).or_else(|| args.network.clone());
    name.ok_or_else(|| Failure::usage("no network was specified: use NETWORK or --conf"))
}

/// Returns the cached configuration of an attachment.
pub(super) fn from_cache(attachment: &NetworkAttachment) -> Result<NetworkConfigList, cni::Error> {
    let mut list = decode(&attachment.config)?;
    // The cached JSON has no name if another runtime named the network after its file.
    list.name.clone_from(&attachment.network);
    Ok(list)
}

/// Refuses a list with a top-level `encrypted` field. CNI does not pass that field to plugins, so
/// the network would be unencrypted.
fn refuse_top_level_encrypted(text: &str) -> Result<(), String> {
    let list: Value = serde_json::from_str(text).unwrap_or_default();
    let asks = !matches!(list["encrypted"], Value::Null | Value::Bool(false));
    if asks && list.get("plugins").is_some() {
        let reason = "\
            `encrypted` is at the top level, which plugins do not receive: move it into the \
            `weft-cni` object";
        return Err(reason.to_owned());
    }
    Ok(())
}

/// Reads a configuration list, or converts a single plugin's configuration to a list.
fn load(file: &Path) -> Result<NetworkConfigList, String> {
    let read = text::read(file).map_err(|error| error.to_string())?;
    let list = decode(read.text.as_bytes()).map_err(|error| error.to_string())?;
    refuse_top_level_encrypted(&read.text)?;
    let form = match read.form {
        Form::Plain => return Ok(list),
        Form::Marked => "begins with a byte order mark",
        Form::Utf16 => "is in UTF-16",
    };
    // Weft accepts this encoding, so warn the user that other runtimes do not.
    output::say(&format!(
        "`{}` {form}, which other runtimes do not read: save it as plain UTF-8",
        file.display()
    ));
    Ok(list)
}

fn decode(bytes: &[u8]) -> Result<NetworkConfigList, cni::Error> {
    conf_list_from_bytes(bytes).or_else(|error| match conf_from_bytes(bytes) {
        Ok(conf) => conf_list_from_conf(&conf),
        Err(_) => Err(error),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn top_level_encrypted_field_is_refused() {
        let list = |own: &str, of_plugin: &str| {
            format!(r#"{{"name": "blue", {own} "plugins": [{{"type": "weft-cni"{of_plugin}}}]}}"#)
        };
        assert!(refuse_top_level_encrypted(&list(r#""encrypted": true,"#, "")).is_err());
        assert!(refuse_top_level_encrypted(&list(r#""encrypted": false,"#, "")).is_ok());
        assert!(refuse_top_level_encrypted(&list("", r#", "encrypted": true"#)).is_ok());
        assert!(refuse_top_level_encrypted(r#"{"type": "weft-cni", "encrypted": true}"#).is_ok());
    }
}
