//! State that a release has written, kept as an archive in `tests/recorded`.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// A temporary directory with recorded state.
#[derive(Debug)]
pub struct Recording(TempDir);

impl Recording {
    /// Creates an empty recording.
    ///
    /// # Panics
    /// The directory cannot be created.
    pub fn create() -> Self {
        Self(tempfile::tempdir().expect("a directory"))
    }

    /// Unpacks `tests/recorded/COMMIT/NAME.tar.gz`.
    ///
    /// # Panics
    /// The archive cannot be read.
    pub fn unpack(commit: &str, name: &str) -> Self {
        let recording = Self::create();
        let release = Path::new(env!("CARGO_MANIFEST_DIR")).join("recorded").join(commit);
        recording.tar(&release, name, &["--extract"]);
        recording
    }

    /// Writes `NAME.tar.gz` to the directory in `WEFT_RECORD`, if that variable is set.
    ///
    /// # Panics
    /// The archive cannot be written.
    pub fn save(&self, name: &str) {
        if let Some(release) = std::env::var_os("WEFT_RECORD") {
            self.tar(Path::new(&release), name, &["--create", "--sparse", "."]);
        }
    }

    /// The directory with the recorded files.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    fn tar(&self, release: &Path, name: &str, operation: &[&str]) {
        let archive = release.join(format!("{name}.tar.gz"));
        let mut tar = Command::new("tar");
        tar.args(["--gzip", "--file"]).arg(&archive).arg("--directory").arg(self.path());
        assert!(tar.args(operation).status().expect("tar").success(), "{}", archive.display());
    }
}
