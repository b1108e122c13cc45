//! Where third-party plugins are found.

use std::path::PathBuf;

/// The directories to search for plugins. The defaults are Docker's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Directories {
    /// Directory of sockets: `NAME.sock` or `NAME/NAME.sock`.
    pub sockets: PathBuf,
    /// Directories of spec files: `NAME.spec`, which holds an address, or `NAME.json`.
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
