//! Runs the `weft` binary as a user does.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde::de::DeserializeOwned;

/// Returns the binary under test: `WEFT_BIN`, or the `weft` of the running executable's profile.
///
/// # Panics
/// The binary has not been built.
pub fn weft_binary() -> PathBuf {
    if let Some(path) = std::env::var_os("WEFT_BIN") {
        return path.into();
    }
    let own = std::env::current_exe().expect("it has an executable");
    let program = profile_directory(&own).join("weft");
    assert!(
        program.is_file(),
        "`{}` is missing: build it with `cargo build -p weft-agent` first",
        program.display()
    );
    program
}

/// Returns the directory of an executable's profile, such as `target/debug`. Cargo puts a program
/// directly into it, and a test into its subdirectory `build/PACKAGE/HASH/out`.
fn profile_directory(executable: &Path) -> &Path {
    let is_test = executable.ancestors().nth(4).is_some_and(|parent| parent.ends_with("build"))
        && executable.parent().is_some_and(|parent| parent.ends_with("out"));
    executable.ancestors().nth(if is_test { 5 } else { 1 }).expect("it is in a directory")
}

/// Returns a directory that a script created in the target directory.
///
/// # Panics
/// The directory is missing. The message says to run `how`.
pub fn built(name: &str, how: &str) -> PathBuf {
    let test = std::env::current_exe().expect("a test has an executable");
    let target = profile_directory(&test).parent().expect("the target directory");
    let directory = target.join(name);
    assert!(directory.is_dir(), "`{}` is missing: run `{how}` first", directory.display());
    directory
}

/// Returns the directory in which `scripts/runtimes` installed a runtime.
pub(super) fn runtime_prefix(name: &str) -> PathBuf {
    let prefix = Path::new("/var/cache/weft/runtimes").join(name);
    assert!(prefix.is_dir(), "`{name}` is missing: run `scripts/runtimes {name}` first");
    prefix
}

/// Builds a command for the binary under test, without this process's `WEFT_*` variables.
/// `WEFT_FAST_PATH` is kept, so that a whole suite can run without the fast path.
pub(super) fn command() -> Command {
    command_of(&weft_binary())
}

/// Like `command`, for the given binary.
pub(super) fn command_of(weft: &Path) -> Command {
    let mut command = Command::new(weft);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("WEFT_") && name != "WEFT_FAST_PATH" {
            command.env_remove(name);
        }
    }
    command
}

/// The result of a command.
#[derive(Debug)]
pub struct Ran {
    /// Exit code, or -1 if a signal killed the command.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Ran {
    pub(crate) fn of(output: &Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
        }
    }

    /// Returns the first line of standard output of a command that succeeded.
    ///
    /// # Panics
    /// The command failed.
    pub fn line(&self) -> String {
        assert_eq!(self.code, 0, "{self:?}");
        self.stdout.lines().next().unwrap_or_default().to_owned()
    }

    /// Checks that a command succeeded.
    ///
    /// # Panics
    /// The command failed.
    pub fn done(&self) {
        assert_eq!(self.code, 0, "{self:?}");
    }

    /// Parses the standard output of a successful command as JSON.
    ///
    /// # Panics
    /// The command failed, or its output does not parse.
    pub fn json<T: DeserializeOwned>(&self) -> T {
        assert_eq!(self.code, 0, "{self:?}");
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Checks that a command failed, with all of `words` on standard error.
    ///
    /// # Panics
    /// The command succeeded, or a text is missing.
    pub fn refuses(&self, words: &[&str]) {
        assert_ne!(self.code, 0, "{self:?}");
        for word in words {
            assert!(self.stderr.contains(word), "`{word}` is not in {self:?}");
        }
    }

    /// Checks that a command failed with `code`, an error that contains `words`, and a hint.
    ///
    /// # Panics
    /// The exit code or output differs.
    pub fn fails(&self, code: i32, words: &str) {
        assert_eq!(self.code, code, "{self:?}");
        assert!(self.stdout.is_empty(), "{self:?}");
        assert!(self.stderr.contains(words), "`{words}` is not in {self:?}");
        let hinted = self.stderr.lines().any(|line| line.starts_with("hint: "));
        assert!(hinted, "no hint in {self:?}");
    }
}
