//! The defaults file, in which Weft's package and `weft swarm` store settings without editing the
//! operator's configuration file. The operator's file overrides the defaults file.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::sources::read_optional;
use super::{ConfigError, Layer};
use crate::atomic_file;
use crate::failure::Failure;

const HEADER: &str = "# Written by Weft. Settings in the main configuration file override these.\n";

/// Returns the defaults file of a configuration file: `weft.defaults.toml` beside `weft.toml`.
pub fn path(config: &Path) -> PathBuf {
    config.with_extension("defaults.toml")
}

/// Returns whether the configuration file sets any key of `settings` to a different value.
pub fn is_overridden(config: &Path, settings: &Layer) -> Result<bool, ConfigError> {
    let own = read_optional(config)?.unwrap_or_default().layer;
    Ok(own.clone().over(settings.clone()) != settings.clone().over(own))
}

/// Atomically adds settings to `weft.defaults.toml`, the defaults file next to `config`. Returns
/// whether the file changed.
pub fn update(config: &Path, settings: Layer) -> Result<bool, Failure> {
    let path = path(config);
    let before = read_optional(&path)?.unwrap_or_default().layer;
    let after = settings.over(before.clone());
    if after == before {
        return Ok(false);
    }
    let write = || -> io::Result<()> {
        let text = toml::to_string(&after).map_err(io::Error::other)?;
        fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
        atomic_file::write_durably(&path, 0o666, [HEADER, &text].concat().as_bytes())
    };
    write().map(|()| true).map_err(|error| {
        Failure::failed(format!("cannot write `{}`: {error}", path.display()))
            .with_hint("run this command as root")
    })
}

/// Like [`update`], for `forget_after_seconds`. Fails if the configuration file would override it.
pub fn update_forget_after(config: &Path, seconds: u32) -> Result<bool, Failure> {
    let own = read_optional(config)?.unwrap_or_default().layer;
    if let Some(other) = own.forget_after_seconds.filter(|other| *other != seconds) {
        let error = format!("`{}` sets `forget_after_seconds` to {other}", config.display());
        return Err(Failure::usage(error).with_hint("change or remove the key in that file"));
    }
    update(config, Layer { forget_after_seconds: Some(seconds), ..Layer::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Sources;

    #[test]
    fn forget_after_is_stored_unless_overridden_and_has_a_minimum() {
        let directory = tempfile::tempdir().unwrap();
        let config = directory.path().join("weft.toml");
        let read = |text: &str| {
            fs::write(&config, text).unwrap();
            let sources = Sources::read(Some(&config), Layer::default(), |_| None);
            sources.map(|sources| sources.merged().forget_after_seconds)
        };
        assert!(update_forget_after(&config, 60).unwrap());
        assert_eq!(read("").unwrap(), Some(60));
        assert_eq!(read("forget_after_seconds = 10").unwrap(), Some(10));
        update_forget_after(&config, 60).unwrap_err();
        read("forget_after_seconds = 9").unwrap_err();
    }

    #[test]
    fn an_interface_and_an_address_replace_each_other() {
        let directory = tempfile::tempdir().unwrap();
        let config = directory.path().join("weft.toml");
        let stored = || fs::read_to_string(path(&config)).unwrap().replace(HEADER, "");
        let address = Layer { advertise: "192.0.2.1".parse().ok(), ..Layer::default() };
        update(&config, address.clone()).unwrap();
        update(&config, Layer { advertise: "eth0".parse().ok(), ..Layer::default() }).unwrap();
        assert_eq!(stored().trim(), "advertise = \"eth0\"");
        update(&config, address.clone()).unwrap();
        assert_eq!(stored().trim(), "advertise = \"192.0.2.1\"");
        fs::write(&config, "advertise = 'eth0'").unwrap();
        assert!(is_overridden(&config, &address).unwrap());
    }

    #[test]
    fn configuration_file_overrides_the_defaults_and_may_repeat_their_keys() {
        let directory = tempfile::tempdir().unwrap();
        let config = directory.path().join("weft.toml");
        fs::write(&config, "port = 7000\n").unwrap();
        let variables = [("WEFT_METRICS", "127.0.0.1:9464"), ("WEFT_DEFAULT4", "10.64.0.0/12")];
        let variable =
            |name: &str| variables.iter().find(|one| one.0 == name).map(|one| one.1.into());
        assert!(update(&config, Layer { max_flows: Some(4096), ..Layer::default() }).unwrap());
        let first = Layer::from_env(variable).unwrap();
        let second = Layer { port: Some(8000), ..Layer::default() };
        assert!(
            update(&config, first.clone()).unwrap() && update(&config, second.clone()).unwrap()
        );
        assert!(!update(&config, first.clone()).unwrap());
        assert!(
            is_overridden(&config, &second).unwrap() && !is_overridden(&config, &first).unwrap()
        );
        let sources = Sources::read(Some(&config), Layer::default(), |_| None).unwrap();
        assert_eq!(sources.merged(), Layer { port: Some(7000), max_flows: Some(4096), ..first });
    }
}
