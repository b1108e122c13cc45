//! The sources of settings and their precedence.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::{DEFAULT_FILE, defaults, file};
use crate::config::file::Parsed;
use crate::config::{Config, ConfigError, Host, Layer};
use crate::text::{self, ReadError};

/// Where a setting's value comes from. The variants are ordered from highest to lowest precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// A flag of `weft agent`.
    Flag,
    /// An environment variable.
    Environment,
    /// The configuration file.
    File,
    /// A built-in or host-dependent default.
    Default,
}

impl Source {
    /// Returns the source's display name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Flag => "flag",
            Self::Environment => "environment",
            Self::File => "file",
            Self::Default => "default",
        }
    }
}

/// The settings from each source.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// The file that was read. `None` if no file was specified and the default file does not exist.
    pub file: Option<PathBuf>,
    pub(super) flags: Layer,
    pub(super) from_env: Layer,
    pub(super) from_file: Parsed,
}

impl Sources {
    /// Reads the environment and `file`, or the default file if that exists.
    ///
    /// # Errors
    /// [`ConfigError`], which names the unreadable or invalid source.
    pub fn read(
        file: Option<&Path>,
        flags: Layer,
        env: impl Fn(&str) -> Option<OsString>,
    ) -> Result<Self, ConfigError> {
        let (file, from_file) = match file {
            Some(path) => (Some(path), read_file(path)?),
            None => match read_optional(Path::new(DEFAULT_FILE))? {
                Some(layer) => (Some(Path::new(DEFAULT_FILE)), layer),
                None => (None, Parsed::default()),
            },
        };
        let defaults = read_optional(&defaults::path(file.unwrap_or(Path::new(DEFAULT_FILE))))?;
        Ok(Self {
            file: file.map(Path::to_owned),
            flags,
            from_env: Layer::from_env(env)?,
            from_file: from_file.over(defaults.unwrap_or_default()),
        })
    }

    /// Fills in defaults from the host, and validates the result.
    ///
    /// # Errors
    /// [`ConfigError`], which names the invalid key.
    pub fn config(&self, host: &dyn Host) -> Result<Config, ConfigError> {
        let config = Config::resolve(self.merged(), host).map_err(|error| {
            match self.from_file.name_line.clone() {
                Some((path, line))
                    if matches!(error, ConfigError::Name { .. })
                        && self.of("name") == Source::File =>
                {
                    ConfigError::File { path, line, reason: error.to_string() }
                }
                _ => error,
            }
        })?;
        Ok(Config { file: self.file.clone().unwrap_or(config.file), ..config })
    }

    /// Merges the sources by precedence.
    pub fn merged(&self) -> Layer {
        self.flags.clone().over(self.from_env.clone()).over(self.from_file.layer.clone())
    }

    /// Returns the source of a key's effective value.
    pub(super) fn of(&self, key: &str) -> Source {
        let layers = [
            (Source::Flag, self.flags.has(key)),
            (Source::Environment, self.from_env.has(key)),
            (Source::File, self.from_file.layer.has(key)),
        ];
        let found = layers.into_iter().find(|(_, has_key)| *has_key);
        found.map_or(Source::Default, |(source, _)| source)
    }
}

/// Reads a file that may not exist.
pub(super) fn read_optional(path: &Path) -> Result<Option<Parsed>, ConfigError> {
    match read_file(path) {
        Err(ConfigError::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            Ok(None)
        }
        read => read.map(Some),
    }
}

fn read_file(path: &Path) -> Result<Parsed, ConfigError> {
    let read = text::read(path).map_err(|error| match error {
        ReadError::Io(source) => ConfigError::Read { path: path.to_owned(), source },
        ReadError::Encoding(error) => {
            ConfigError::Encoding { path: path.to_owned(), reason: error.to_string() }
        }
    })?;
    file::read(path, &read.text)
}
