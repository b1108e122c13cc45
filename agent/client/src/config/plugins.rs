//! Where third-party plugins are found.

use std::path::PathBuf;

/// The directories that plugins are looked for in. The default is Docker's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Directories {
    /// Of sockets: `NAME.sock` or `NAME/NAME.sock`.
    pub sockets: PathBuf,
    /// Of files: `NAME.spec`, which holds an address, or `NAME.json`.
    pub files: Vec<PathBuf>,
}

impl Default for Directories {
    fn default() -> Self {
        Self {
            sockets: "/run/docker/plugins".into(),
            files: vec!["/etc/docker/plugins".into(), "/usr/lib/docker/plugins".into()],
        }
    }
}

impl std::fmt::Display for Directories {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "`{}`", self.sockets.display())?;
        self.files.iter().try_for_each(|directory| write!(f, ", `{}`", directory.display()))
    }
}
