//! The plugin skeleton: reads and validates the environment and standard input, checks the version,
//! calls the plugin, and prints its response.
//!
//! ```no_run
//! use cni::skel::{CmdArgs, Plugin, Reply, plugin_main};
//! use cni::types::{CniResult, PluginError, v100};
//! use cni::version::PluginInfo;
//!
//! struct Null;
//!
//! impl Plugin for Null {
//!     fn versions(&self) -> PluginInfo {
//!         PluginInfo::supports(["1.0.0", "1.1.0"])
//!     }
//!     fn about(&self) -> String {
//!         "CNI plugin null v1".to_owned()
//!     }
//!     fn add(&self, args: &CmdArgs) -> Result<Reply, PluginError> {
//!         let result = v100::Result { cni_version: args.version.clone(), ..Default::default() };
//!         Ok(Reply::Result(CniResult::V100(result)))
//!     }
//!     fn check(&self, _args: &CmdArgs) -> Result<(), PluginError> {
//!         Ok(())
//!     }
//!     fn del(&self, _args: &CmdArgs) -> Result<(), PluginError> {
//!         Ok(())
//!     }
//! }
//!
//! fn main() -> std::process::ExitCode {
//!     plugin_main(&Null)
//! }
//! ```

mod dispatch;
mod request;

use std::io::{self, Read, Write};
use std::process::ExitCode;

pub use dispatch::dispatch;
pub use request::Command;

use crate::types::{CniResult, PluginError};
use crate::version::PluginInfo;

/// The arguments of a plugin call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CmdArgs {
    /// CNI_CONTAINERID.
    pub container_id: String,
    /// CNI_NETNS. For DEL, it may be empty or no longer exist.
    pub netns: String,
    /// CNI_IFNAME.
    pub if_name: String,
    /// CNI_ARGS; see [`load_args`](crate::types::load_args).
    pub args: String,
    /// CNI_PATH.
    pub path: String,
    /// CNI_NETNS_OVERRIDE.
    pub netns_override: String,
    /// The raw configuration.
    pub stdin: Vec<u8>,
    /// The configuration's version, which the result should also use.
    pub version: String,
}

/// The output of ADD.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "only one is created per process")]
pub enum Reply {
    /// A result, printed in the format of the specification version that it declares.
    Result(CniResult),
    /// An already serialised result, for example from a delegate plugin.
    Raw(Vec<u8>),
}

/// A CNI plugin. Every error is printed as a CNI JSON error object. Use `Code::INTERNAL` if no
/// specific code applies.
pub trait Plugin {
    /// Returns the supported versions. Calls with other versions are rejected before they reach the
    /// plugin.
    fn versions(&self) -> PluginInfo;

    /// Returns a description that is printed when the plugin is run manually; may be empty.
    fn about(&self) -> String {
        String::new()
    }

    /// Attaches a container.
    ///
    /// # Errors
    /// The error object to print.
    fn add(&self, args: &CmdArgs) -> Result<Reply, PluginError>;

    /// Checks an attachment. Available from version 0.4.0.
    ///
    /// # Errors
    /// The error object to print.
    fn check(&self, args: &CmdArgs) -> Result<(), PluginError>;

    /// Removes an attachment, which may already be partly gone.
    ///
    /// # Errors
    /// The error object to print.
    fn del(&self, args: &CmdArgs) -> Result<(), PluginError>;

    /// Handles GC: removes the resources of attachments that the runtime does not list as still in
    /// use. Available from version 1.1.0. The default implementation does nothing.
    ///
    /// # Errors
    /// The error object to print.
    fn gc(&self, _args: &CmdArgs) -> Result<(), PluginError> {
        Ok(())
    }

    /// Checks that the plugin can serve ADD. Available from version 1.1.0. The default
    /// implementation succeeds.
    ///
    /// # Errors
    /// The error object to print, with code 50 or 51.
    fn status(&self, _args: &CmdArgs) -> Result<(), PluginError> {
        Ok(())
    }
}

/// A plugin's environment and standard streams. Tests can supply their own.
pub struct Process<'a> {
    /// Looks up an environment variable. An empty value means unset.
    pub variable: &'a dyn Fn(&str) -> String,
    /// The source of the configuration. VERSION does not read it.
    pub stdin: &'a mut dyn Read,
    /// The destination for responses.
    pub stdout: &'a mut dyn Write,
    /// The destination for human-readable messages.
    pub stderr: &'a mut dyn Write,
}

/// A plugin's complete `main`: handles one call on this process's standard streams and returns the
/// exit code, 0 or 1.
pub fn plugin_main(plugin: &dyn Plugin) -> ExitCode {
    // Invalid UTF-8 in a variable becomes replacement characters, which later fail validation.
    let variable = |name: &str| {
        std::env::var_os(name).map(|value| value.to_string_lossy().into_owned()).unwrap_or_default()
    };
    let process = Process {
        variable: &variable,
        stdin: &mut io::stdin(),
        stdout: &mut io::stdout(),
        stderr: &mut io::stderr(),
    };
    match dispatch(plugin, process) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if let Err(error) =
                failure.error.print_to(failure.version.as_deref(), &mut io::stdout())
            {
                // The JSON error could not be written to stdout, so say why on stderr. The exit
                // code still reports the failure.
                let _ignored = writeln!(io::stderr(), "cannot write the error object: {error}");
            }
            ExitCode::FAILURE
        }
    }
}

/// A failed call, with the error that the plugin must print.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
pub struct Failure {
    /// The error object.
    pub error: PluginError,
    /// The configuration's version, if it was decoded before the failure.
    pub version: Option<String>,
}

#[cfg(test)]
mod tests;
