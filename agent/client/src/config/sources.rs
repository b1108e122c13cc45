//! Where settings come from, and which source counts.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::DEFAULT_FILE;
use crate::config::{Config, ConfigError, Host, Layer};
use crate::text::{self, ReadError};

/// Where a value comes from; the first that has one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// A flag of `weft agent`.
    Flag,
    /// A variable of the environment.
    Environment,
    /// The configuration file.
    File,
    /// Nobody said, so Weft or the host did.
    Default,
}

impl Source {
    /// Returns the word for it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Flag => "flag",
            Self::Environment => "environment",
            Self::File => "file",
            Self::Default => "default",
        }
    }
}

/// What each source says.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// The file that was read; none where none was named and the default one is not there.
    pub file: Option<PathBuf>,
    pub(super) flags: Layer,
    pub(super) from_env: Layer,
    pub(super) from_file: Layer,
}

impl Sources {
    /// Reads the file (the one named, else the default one where it exists) and the environment.
    ///
    /// # Errors
    /// [`ConfigError`], which names what cannot be read.
    pub fn read(
        file: Option<&Path>,
        flags: Layer,
        env: impl Fn(&str) -> Option<OsString>,
    ) -> Result<Self, ConfigError> {
        let (file, from_file) = match file {
            Some(path) => (Some(path), read_file(path)?),
            None => match read_file(Path::new(DEFAULT_FILE)) {
                Err(ConfigError::Read { source, .. })
                    if source.kind() == io::ErrorKind::NotFound =>
                {
                    (None, Layer::default())
                }
                read => (Some(Path::new(DEFAULT_FILE)), read?),
            },
        };
        Ok(Self {
            file: file.map(Path::to_owned),
            flags,
            from_env: Layer::from_env(env)?,
            from_file,
        })
    }

    /// Fills in what no source says from the host, and checks the whole.
    ///
    /// # Errors
    /// [`ConfigError`], which names the key that is to be changed.
    pub fn config(&self, host: &dyn Host) -> Result<Config, ConfigError> {
        Config::resolve(self.merged(), host)
    }

    /// What is given, by whichever source counts.
    pub(super) fn merged(&self) -> Layer {
        self.flags.clone().over(self.from_env.clone()).over(self.from_file.clone())
    }

    /// Returns which source a key has its value from.
    pub(super) fn of(&self, key: &str) -> Source {
        let layers = [
            (Source::Flag, &self.flags),
            (Source::Environment, &self.from_env),
            (Source::File, &self.from_file),
        ];
        let found = layers.into_iter().find(|(_, layer)| layer.has(key));
        found.map_or(Source::Default, |(source, _)| source)
    }
}

fn read_file(path: &Path) -> Result<Layer, ConfigError> {
    let read = text::read(path).map_err(|error| match error {
        ReadError::Io(source) => ConfigError::Read { path: path.to_owned(), source },
        ReadError::Encoding(error) => {
            ConfigError::Encoding { path: path.to_owned(), reason: error.to_string() }
        }
    })?;
    Layer::from_toml(path, &read.text)
}
