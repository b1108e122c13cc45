//! The CNI plugin `weft-cni`, which container runtimes call for each container.
//!
//! The `weft` binary acts as the plugin when it is invoked as `weft-cni`. The plugin is blocking,
//! short-lived and stateless, and has no async runtime or logger. It calls the agent over the
//! control socket. Deletions that the agent cannot accept yet are spooled in a directory next to
//! that socket (`spool.rs`).
//!
//! [`netavark`] is the equivalent plugin for podman.

mod add;
mod check;
mod configuration;
mod del;
mod errors;
mod field;
mod gc;
pub mod netavark;
mod nomad;
mod requested;
mod result;
mod socket;
mod status;

use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::ExitCode;

use cni::invoke::blocking::{Exec, RawExec};
use cni::skel::{CmdArgs, Plugin, Process, Reply, dispatch};
use cni::types::{Code, PluginError};
use cni::version::PluginInfo;

/// The plugin's file name, and its `type` in a configuration.
pub const NAME: &str = "weft-cni";
/// The string that identifies a binary as this plugin, in any version.
pub const MARK: &str = "weft-cni, the CNI plugin of the overlay network agent Weft";
/// The supported versions of the CNI specification.
pub const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// The address of Weft's DNS resolver in each container.
pub const RESOLVER: &str = "127.0.0.11";
/// Maximum size of a configuration in bytes. For GC it lists every attachment in use.
const STDIN_MAX: u64 = 8 << 20;

/// Returns whether `program` (`argv[0]`) selects the plugin.
pub fn is_called_by(program: Option<&OsStr>) -> bool {
    program.and_then(|path| Path::new(path).file_name()).is_some_and(|name| name == NAME)
}

/// The plugin's `main`. Handles one call on the standard streams.
pub fn run() -> ExitCode {
    // Invalid Unicode in a variable becomes replacement characters, which the later validation
    // rejects.
    let variable = |name: &str| {
        std::env::var_os(name).map(|value| value.to_string_lossy().into_owned()).unwrap_or_default()
    };
    let process = Process {
        variable: &variable,
        stdin: &mut io::stdin().take(STDIN_MAX),
        stdout: &mut io::stdout(),
        stderr: &mut io::stderr(),
    };
    let Err(failure) = dispatch(&WeftCni { exec: Box::new(RawExec::default()) }, process) else {
        return ExitCode::SUCCESS;
    };
    if let Err(error) = failure.error.print_to(failure.version.as_deref(), &mut io::stdout()) {
        log(&format!("cannot write the error object: {error}"));
    }
    ExitCode::FAILURE
}

/// Writes a line to standard error, for the runtime's log.
fn log(text: &str) {
    // A failed write is ignored, because the runtime relies only on the exit code and standard
    // output.
    let _ = writeln!(io::stderr(), "{NAME}: {text}");
}

/// The plugin.
struct WeftCni {
    /// Runs the delegated IPAM plugin.
    exec: Box<dyn Exec>,
}

impl Plugin for WeftCni {
    fn versions(&self) -> PluginInfo {
        PluginInfo::supports(VERSIONS)
    }

    fn about(&self) -> String {
        format!("{MARK}, version {}", env!("CARGO_PKG_VERSION"))
    }

    fn add(&self, args: &CmdArgs) -> Result<Reply, PluginError> {
        add::exec(self.exec.as_ref(), args)
    }

    fn check(&self, args: &CmdArgs) -> Result<(), PluginError> {
        check::exec(self.exec.as_ref(), args)
    }

    fn del(&self, args: &CmdArgs) -> Result<(), PluginError> {
        del::exec(self.exec.as_ref(), args)
    }

    fn gc(&self, args: &CmdArgs) -> Result<(), PluginError> {
        gc::exec(self.exec.as_ref(), args)
    }

    fn status(&self, args: &CmdArgs) -> Result<(), PluginError> {
        status::exec(self.exec.as_ref(), args)
    }
}

/// Returns the CNI error that the third-party IPAM plugin reported, or an internal error if that
/// plugin reported none.
fn delegated(plugin: &str, error: &cni::Error) -> PluginError {
    error.plugin_error().cloned().unwrap_or_else(|| {
        PluginError::new(Code::INTERNAL, format!("ipam plugin `{plugin}`: {error}"))
    })
}

#[cfg(test)]
mod tests;
