//! The crate's error type.

use std::io;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use crate::types::{Code, PluginError};
use crate::version::ErrorIncompatible;

/// The cause of the error that CHECK returns for configurations older than 0.4.0 (libcni's
/// `ErrorCheckNotSupp`). It is a separate type because callers match on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("does not support the CHECK command")]
pub struct ErrorCheckNotSupp;

/// A directory contains no network configuration (libcni's `NoConfigsFoundError`).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no net configurations found in {dir}")]
pub struct NoConfigsFound {
    /// The directory that was read.
    pub dir: PathBuf,
}

/// A directory contains configurations, but none with this name (libcni's `NotFoundError`).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no net configuration with name {name:?} in {dir}")]
pub struct NotFound {
    /// The directory that was read.
    pub dir: PathBuf,
    /// The requested network name.
    pub name: String,
}

/// Why an operation of this crate failed.
///
/// Messages match libcni 1.2.3 where callers are known to compare them, except for JSON parser
/// errors. Each message includes its causes' messages, so there is no `source`. Use
/// [`Error::plugin_error`] and [`Error::code`] to inspect nested errors.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A configuration file cannot be read, because of a wrong path or a problem on the host.
    #[error("error reading {path}: {cause}")]
    ReadFile {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        cause: io::Error,
    },
    /// A configuration directory cannot be listed.
    #[error("error listing {path}: {cause}")]
    ReadDir {
        /// The directory.
        path: PathBuf,
        /// The underlying I/O error.
        cause: io::Error,
    },
    /// A plugin configuration is not JSON, or a known field has the wrong type.
    #[error("error parsing configuration: {0}")]
    ParseConf(serde_json::Error),
    /// A plugin configuration has no `type`.
    #[error("error parsing configuration: missing 'type'")]
    MissingType,
    /// A configuration list is not JSON.
    #[error("error parsing configuration list: {0}")]
    ParseConfList(serde_json::Error),
    /// A configuration list breaks a rule of the specification.
    #[error("error parsing configuration list: {0}")]
    InvalidConfList(String),
    /// One plugin of a list is malformed.
    #[error("error parsing configuration list: failed to parse plugin config {index}: {cause}")]
    ParsePluginConf {
        /// The plugin's zero-based index in the list.
        index: usize,
        /// The underlying error.
        cause: Box<Error>,
    },
    /// See [`NoConfigsFound`].
    #[error(transparent)]
    NoConfigsFound(NoConfigsFound),
    /// See [`NotFound`].
    #[error(transparent)]
    NotFound(NotFound),
    /// [`inject_conf`](crate::libcni::inject_conf) was given bytes that are not a JSON object.
    #[error("unmarshal existing network bytes: {0}")]
    InjectBytes(serde_json::Error),
    /// [`inject_conf`](crate::libcni::inject_conf) was asked to add a field with an empty name to a
    /// configuration.
    #[error("keys cannot be empty")]
    InjectEmptyKey,
    /// [`inject_conf`](crate::libcni::inject_conf) was asked to set this configuration field to
    /// null.
    #[error("key '{0}' value must not be nil")]
    InjectNull(String),

    /// A version does not consist of one to three numbers.
    #[error("invalid version {version:?}: {reason}")]
    InvalidVersion {
        /// The invalid version string.
        version: String,
        /// Why it is invalid.
        reason: &'static str,
    },
    /// The version of a configuration cannot be read.
    #[error("decoding version from network config: {0}")]
    DecodeConfVersion(serde_json::Error),
    /// A plugin's VERSION response is malformed.
    #[error("decoding version info: {0}")]
    DecodeVersionInfo(serde_json::Error),
    /// A plugin's VERSION response lacks a field.
    #[error("decoding version info: missing field {0}")]
    VersionInfoField(&'static str),
    /// See [`ErrorIncompatible`].
    #[error(transparent)]
    Incompatible(ErrorIncompatible),
    /// Validation found a plugin that does not support the configuration's version.
    #[error("plugin {plugin} does not support config version {version:?}")]
    UnsupportedConfVersion {
        /// The plugin's type.
        plugin: String,
        /// The configuration's version.
        version: String,
    },

    /// A result has a version that this library does not support.
    #[error("unsupported CNI result version {0:?}")]
    UnsupportedResultVersion(String),
    /// There is no conversion between the two result versions.
    #[error("no converter for CNI result version {from} to {to}")]
    NoConverter {
        /// The result's version.
        from: String,
        /// The requested version.
        to: String,
    },
    /// A result declares a `cniVersion` that does not use the result format it was decoded with.
    #[error("result type supports {supported:?} but unmarshalled CNIVersion is {version:?}")]
    ResultFamily {
        /// The versions of the family.
        supported: &'static [&'static str],
        /// The version that the result declares.
        version: String,
    },
    /// A result without an IP address cannot be converted to a version before 0.3.0.
    #[error("cannot convert: no valid IP addresses")]
    NoIpAddresses,
    /// A result is malformed.
    #[error("failed to unmarshal raw result: {0}")]
    ParseResult(serde_json::Error),
    /// A configuration's `prevResult` is not a valid result of the configuration's version.
    #[error("could not parse prevResult: {0}")]
    PrevResult(Box<Error>),
    /// A result cannot be written.
    #[error("failed to write result: {0}")]
    WriteResult(io::Error),

    /// No plugin name was given.
    #[error("no plugin name provided")]
    NoPluginName,
    /// A plugin name contains a directory separator.
    #[error("invalid plugin name: {0}")]
    InvalidPluginName(String),
    /// No directory to search for plugins was given.
    #[error("no paths provided")]
    NoPaths,
    /// The plugin is not in any directory of the search path.
    #[error("failed to find plugin {plugin:?} in path [{}]", paths.join(" "))]
    PluginNotFound {
        /// The plugin's type.
        plugin: String,
        /// The directories that were searched, in order.
        paths: Vec<String>,
    },
    /// The plugin ran and returned an error object.
    #[error(transparent)]
    Plugin(PluginError),
    /// The plugin failed without an error message.
    #[error("netplugin failed with no error message: {0}")]
    Silent(ExitStatus),
    /// The plugin failed and wrote to its standard error only.
    #[error("netplugin failed: {stderr:?}")]
    Stderr {
        /// The plugin's standard error.
        stderr: String,
        /// The plugin's exit status.
        status: ExitStatus,
    },
    /// The plugin failed, and its standard output is not an error object.
    #[error("netplugin failed but error parsing its diagnostic message {stdout:?}: {cause}")]
    Diagnostic {
        /// The plugin's standard output.
        stdout: String,
        /// The parse error.
        cause: serde_json::Error,
    },
    /// The plugin timed out and was killed. Its changes so far are not undone.
    #[error("netplugin failed with no error message: {path} killed after {after:?}")]
    TimedOut {
        /// The plugin's path.
        path: PathBuf,
        /// The timeout.
        after: Duration,
    },
    /// The plugin could not be started, or its pipes broke.
    #[error("cannot execute {path}: {cause}")]
    Execute {
        /// The plugin's path.
        path: PathBuf,
        /// The underlying I/O error.
        cause: io::Error,
    },
    /// CNI_ARGS is not a list of `key=value` pairs.
    #[error("ARGS: invalid pair {0:?}")]
    ArgsPair(String),
    /// CNI_ARGS has unknown keys, and `IgnoreUnknown` is not set.
    #[error("ARGS: unknown args {0:?}")]
    UnknownArgs(Vec<String>),
    /// A value in CNI_ARGS is invalid for its key.
    #[error("ARGS: error parsing value of pair {pair:?}: {reason}")]
    ArgsValue {
        /// The pair.
        pair: String,
        /// Why the value is invalid.
        reason: String,
    },

    /// The container id, network name or interface name breaks the specification's rules.
    #[error(transparent)]
    Invalid(PluginError),
    /// CHECK was called for a configuration older than 0.4.0. No plugin ran.
    #[error("configuration version {version:?} {cause}")]
    CheckNotSupported {
        /// The configuration's version.
        version: String,
        /// The cause, as a separate type so that callers can recognise this error by matching on
        /// it.
        cause: ErrorCheckNotSupp,
    },
    /// The network name, container id or interface name is empty. The cache key needs all three.
    #[error(
        "cache file path requires network name ({network:?}), container ID ({container_id:?}), \
         and interface name ({if_name:?})"
    )]
    CacheKey {
        /// The network name as given.
        network: String,
        /// The container id as given.
        container_id: String,
        /// The interface name as given.
        if_name: String,
    },
    /// A network name, container id or interface name contains `/` or NUL, so it cannot safely be
    /// part of a cache file's name.
    #[error("the name {0:?} contains characters that are not allowed in a cache file name")]
    CacheKeyCharacters(String),
    /// The cache could not be written or listed.
    #[error("cache {path}: {cause}")]
    CacheIo {
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        cause: io::Error,
    },
    /// A cache entry could not be encoded.
    #[error("encoding cache entry: {0}")]
    CacheEncode(serde_json::Error),
    /// The plugins succeeded, but writing the cache failed. The attachment exists but is not
    /// cached.
    #[error("failed to set network {network:?} cached result: {cause}")]
    SetCachedResult {
        /// The network's name.
        network: String,
        /// The underlying error.
        cause: Box<Error>,
    },
    /// The cached result cannot be used. No plugin ran.
    #[error("failed to get network {network:?} cached result: {cause}")]
    GetCachedResult {
        /// The network's name.
        network: String,
        /// The underlying error.
        cause: Box<Error>,
    },
    /// The cached result does not convert to the configuration's version.
    #[error("failed to convert cached result to config version {version:?}: {cause}")]
    ConvertCached {
        /// The configuration's version.
        version: String,
        /// The underlying error.
        cause: Box<Error>,
    },
    /// The cache entry is malformed.
    #[error("failed to unmarshal cached network {network:?} config: {cause}")]
    UnmarshalCached {
        /// The network's name.
        network: String,
        /// The parse error.
        cause: serde_json::Error,
    },
    /// The cache entry's `kind` field, which names its file format, has an unknown value.
    #[error("read cached network {network:?} config has wrong kind: {kind}")]
    CacheKind {
        /// The network's name.
        network: String,
        /// The entry's kind.
        kind: String,
    },
    /// The configuration list has no plugins.
    #[error("no plugins in list")]
    NoPlugins,
    /// One plugin of a chain failed; plugins after it did not run.
    #[error("plugin {plugin} failed ({verb}): {cause}")]
    InChain {
        /// A description of the plugin.
        plugin: String,
        /// `add` or `delete`.
        verb: &'static str,
        /// The underlying error.
        cause: Box<Error>,
    },
    /// ADD failed, and so did the DEL that rolls it back. Resources may have leaked.
    #[error("{cause}; rollback also failed: {undo}")]
    Rollback {
        /// Why ADD failed.
        cause: Box<Error>,
        /// Why DEL failed.
        undo: Box<Error>,
    },
    /// Validation failed for some plugins.
    #[error("[{}]", joined(.0, " "))]
    Validation(Vec<Error>),
    /// Garbage collection ran to completion, but some steps failed.
    #[error("{}", joined(.0, "\n"))]
    Gc(Vec<Error>),
    /// Garbage collection could not delete one attachment.
    #[error("failed to delete stale attachment {container_id} {if_name}: {cause}")]
    GcDelete {
        /// The container of the attachment.
        container_id: String,
        /// The interface of the attachment.
        if_name: String,
        /// The underlying error.
        cause: Box<Error>,
    },
    /// Garbage collection failed in one plugin.
    #[error("failed to GC plugin {plugin}: {cause}")]
    GcPlugin {
        /// The plugin's type.
        plugin: String,
        /// The underlying error.
        cause: Box<Error>,
    },

    /// `Ocicni` has no default network: the network provider has not yet written a usable
    /// configuration.
    #[error(
        "no CNI configuration file in {dir}. Has your network provider started?{}",
        listed(skipped)
    )]
    NoDefaultNetwork {
        /// The configuration directory.
        dir: PathBuf,
        /// The unusable files in the directory, each with the reason.
        skipped: Vec<String>,
    },
    /// A pod requests a network that is not configured. No plugin ran.
    #[error("network {0:?} is not configured")]
    UnknownNetwork(String),
    /// A pod requests the same interface name twice. No plugin ran.
    #[error("interface {0:?} is requested twice")]
    DuplicateInterface(String),
    /// The pod already has an interface of that name. No plugin ran.
    #[error("interface {if_name:?} already exists in {netns}")]
    InterfaceExists {
        /// The interface.
        if_name: String,
        /// The pod's network namespace.
        netns: PathBuf,
    },
    /// The pod has no interface of that name.
    #[error("no interface {if_name:?} in {netns}")]
    NoInterface {
        /// The interface.
        if_name: String,
        /// The pod's network namespace.
        netns: PathBuf,
    },
    /// The pod's interface exists, but has no global-scope IP address.
    #[error("interface {if_name:?} in {netns} has no address")]
    NoAddress {
        /// The interface.
        if_name: String,
        /// The pod's network namespace.
        netns: PathBuf,
    },
    /// The pod's loopback interface is not in the expected state.
    #[error("loopback interface in {netns}: {reason}")]
    Loopback {
        /// The pod's network namespace.
        netns: PathBuf,
        /// A description of the problem.
        reason: String,
    },
    /// The pod's network namespace cannot be entered or inspected.
    #[error("network namespace {netns}: {cause}")]
    Namespace {
        /// The pod's network namespace.
        netns: PathBuf,
        /// The underlying I/O error.
        cause: io::Error,
    },
    /// A pod's setting cannot be passed to plugins. No plugin ran.
    #[error("{what} {value:?} cannot be used")]
    PodArgument {
        /// The setting's name.
        what: &'static str,
        /// The rejected value.
        value: String,
    },
    /// Attaching one of a pod's networks failed, and the earlier networks were detached again.
    #[error("failed to set up pod network {network:?}: {cause}{}", undone(undo))]
    SetUpPod {
        /// The network.
        network: String,
        /// The underlying error.
        cause: Box<Error>,
        /// Errors from the rollback. The affected networks may have leaked resources.
        undo: Vec<Error>,
    },
    /// Some networks of a pod could not be detached; the others were.
    #[error("failed to tear down pod networks: {}", joined(.0, "; "))]
    TearDownPod(Vec<Error>),
    /// The directories cannot be watched.
    #[error("cannot watch for configurations: {0}")]
    Watch(io::Error),
    /// The `Ocicni` instance was used after its shutdown.
    #[error("the pod network manager (ocicni) has been shut down")]
    ShutDown,
}

impl Error {
    /// Returns the CNI error object inside this error, if any. There is one if a plugin returned
    /// it, or if validation failed with an error code that the CNI specification defines.
    #[must_use]
    pub fn plugin_error(&self) -> Option<&PluginError> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "no other variant has a plugin error")]
        match self {
            Error::Plugin(error) | Error::Invalid(error) => Some(error),
            Error::PrevResult(cause)
            | Error::InChain { cause, .. }
            | Error::Rollback { cause, .. }
            | Error::GcDelete { cause, .. }
            | Error::GcPlugin { cause, .. }
            | Error::SetCachedResult { cause, .. }
            | Error::GetCachedResult { cause, .. }
            | Error::ConvertCached { cause, .. }
            | Error::SetUpPod { cause, .. }
            | Error::ParsePluginConf { cause, .. } => cause.plugin_error(),
            Error::Validation(errors) | Error::Gc(errors) | Error::TearDownPod(errors) => {
                errors.iter().find_map(Error::plugin_error)
            }
            _ => None,
        }
    }

    /// Returns whether ADD was rejected before any plugin ran, so that there is nothing to undo.
    pub(crate) fn failed_before_plugins(&self) -> bool {
        if let Error::InChain { cause, .. } = self {
            return cause.failed_before_plugins();
        }
        matches!(self, Error::Invalid(_) | Error::NoPlugins)
    }

    /// Returns the CNI error code of [`Error::plugin_error`].
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        self.plugin_error().map(|error| error.code)
    }
}

fn listed(skipped: &[String]) -> String {
    if skipped.is_empty() { String::new() } else { format!(" Not usable: {}", skipped.join("; ")) }
}

fn undone(undo: &[Error]) -> String {
    if undo.is_empty() {
        String::new()
    } else {
        format!("; rollback also failed: {}", joined(undo, "; "))
    }
}

fn joined(errors: &[Error], separator: &str) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join(separator)
}
