//! The interface through which this library runs plugin processes.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::{Command, Stdio};
use std::sync::Arc;

use super::{Args, CniArgs};
use crate::error::Error;
use crate::types::CniResult;
use crate::version::{CURRENT, PluginInfo, decode_conf_version};

/// A boxed future, so that [`Exec`] and [`Cni`](crate::libcni::Cni) can be trait objects.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// One invocation of a plugin.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// The path of the plugin's executable.
    pub path: &'a Path,
    /// The plugin's standard input: the configuration.
    pub stdin: &'a [u8],
    /// The plugin's complete environment.
    pub env: &'a [(OsString, OsString)],
}

impl Call<'_> {
    /// Builds the command that runs the plugin in its own process group.
    pub(super) fn command(self) -> Command {
        let mut command = Command::new(self.path);
        command.process_group(0).env_clear().envs(self.env.iter().cloned());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }
}

/// Runs plugins. `RawExec` (feature `tokio`) is the usual implementation. Tests, and runtimes that
/// start processes differently, can provide their own.
pub trait Exec: Send + Sync {
    /// Runs a plugin and returns its standard output. Dropping the future kills the plugin.
    ///
    /// # Errors
    /// The plugin's error, or the reason it could not be run.
    fn exec_plugin<'a>(&'a self, call: Call<'a>) -> BoxFuture<'a, Result<Vec<u8>, Error>>;

    /// Finds a plugin's executable.
    ///
    /// # Errors
    /// Same as [`find_in_path`](super::find_in_path), which the default implementation calls.
    fn find_in_path(&self, plugin: &str, paths: &[PathBuf]) -> Result<PathBuf, Error> {
        super::find_in_path(plugin, paths)
    }

    /// Decodes a VERSION response.
    ///
    /// # Errors
    /// Same as [`PluginInfo::decode`], which the default implementation calls.
    fn decode(&self, bytes: &[u8]) -> Result<PluginInfo, Error> {
        PluginInfo::decode(bytes)
    }
}

/// Returns the default executor: `RawExec`, or a blocking one without the `tokio` feature.
#[must_use]
pub fn default_exec() -> Arc<dyn Exec> {
    #[cfg(feature = "tokio")]
    return Arc::new(super::RawExec::default());
    #[cfg(not(feature = "tokio"))]
    Arc::new(super::blocking::Adapter(super::blocking::RawExec::default()))
}

/// Runs a plugin and parses its result.
///
/// A result without a version is assumed to have the configuration's version.
///
/// # Errors
/// Any error from [`Exec::exec_plugin`] or [`CniResult::from_plugin`].
pub async fn exec_plugin_with_result(
    path: &Path,
    net_conf: &[u8],
    args: &CniArgs,
    exec: &dyn Exec,
) -> Result<CniResult, Error> {
    let env = args.as_env();
    let stdout = exec.exec_plugin(Call { path, stdin: net_conf, env: &env }).await?;
    CniResult::from_plugin(&decode_conf_version(net_conf)?, &stdout)
}

/// Runs a plugin and discards its output.
///
/// # Errors
/// Any error from [`Exec::exec_plugin`].
pub async fn exec_plugin_without_result(
    path: &Path,
    net_conf: &[u8],
    args: &CniArgs,
    exec: &dyn Exec,
) -> Result<(), Error> {
    let env = args.as_env();
    exec.exec_plugin(Call { path, stdin: net_conf, env: &env }).await.map(|_| ())
}

/// Queries a plugin's supported versions. A plugin that predates VERSION is reported as 0.1.0.
///
/// # Errors
/// Any error from [`Exec::exec_plugin`] or [`Exec::decode`].
pub async fn get_version_info(path: &Path, exec: &dyn Exec) -> Result<PluginInfo, Error> {
    // Very old plugins fail without `CNI_NETNS`, `CNI_IFNAME` and `CNI_PATH` before they look at
    // the command, so pass dummy values.
    let args = CniArgs::Call(Args {
        command: "VERSION".to_owned(),
        netns: "dummy".to_owned(),
        if_name: "dummy".to_owned(),
        path: "dummy".to_owned(),
        ..Args::default()
    });
    let stdin = format!(r#"{{"cniVersion":"{CURRENT}"}}"#);
    let env = args.as_env();
    match exec.exec_plugin(Call { path, stdin: stdin.as_bytes(), env: &env }).await {
        Ok(stdout) => exec.decode(&stdout),
        Err(error) if error.to_string() == "unknown CNI_COMMAND: VERSION" => {
            Ok(PluginInfo::supports(["0.1.0"]))
        }
        Err(error) => Err(error),
    }
}
