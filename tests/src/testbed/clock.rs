//! An adjustable wall clock for a host's agent.

use std::path::{Path, PathBuf};
use std::process::Command;

const SOURCE: &str = include_str!("clock/clock.c");

/// The machine's wall clock plus an offset. It applies to agents started afterwards, and the offset
/// can change while they run.
#[derive(Debug)]
pub struct Clock {
    offset: PathBuf,
    library: PathBuf,
}

impl Clock {
    /// Creates a clock whose files are in `directory`.
    ///
    /// # Panics
    /// There is no C compiler. Any machine that links Rust has one.
    pub fn make(directory: &Path) -> Self {
        std::fs::create_dir_all(directory).expect("a directory");
        let [source, library] = ["clock.c", "clock.so"].map(|name| directory.join(name));
        std::fs::write(&source, SOURCE).expect("a file");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-O1", "-o"]).args([&library, &source]);
        let made = compiler.output().expect("cc starts");
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        let clock = Self { offset: directory.join("offset"), library };
        clock.set(0);
        clock
    }

    /// Sets the offset from the machine's clock, in seconds. A positive offset is in the future.
    ///
    /// # Panics
    /// The offset file cannot be written.
    pub fn set(&self, offset_s: i64) {
        // Replace the file atomically, because it can be read at any time.
        let new = self.offset.with_extension("new");
        std::fs::write(&new, offset_s.to_string()).expect("a file");
        std::fs::rename(&new, &self.offset).expect("a file");
    }

    /// The environment that makes a program use this clock. It has no effect on static binaries.
    pub fn environment(&self) -> [(&'static str, &Path); 2] {
        [("LD_PRELOAD", &self.library), ("TEST_CLOCK_OFFSET", &self.offset)]
    }
}
