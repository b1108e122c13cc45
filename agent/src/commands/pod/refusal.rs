//! Converts plugin and cache errors to a message and a hint.

use cni::Error;
use cni::types::Code;
use weft_agent_client::failure::Failure;

use crate::commands::output::printable;

/// Converts an error from a network's CNI plugins to a command failure with a hint.
pub(super) fn of_plugins(network: &str, error: &Error) -> Failure {
    Failure::failed(format!("network `{network}`: {}", message(error))).with_hint(hint(error))
}

/// Converts an error from reading the CNI cache to a command failure with a hint.
pub(super) fn of_cache(error: &Error) -> Failure {
    Failure::failed(printable(&error.to_string()))
        .with_hint("run as root, or choose another directory with --cache-dir")
}

/// Formats an error as one line, with the plugin's error code if there is one.
pub(super) fn message(error: &Error) -> String {
    if let Error::Gc(errors) = error {
        return errors.iter().map(message).collect::<Vec<_>>().join("; ");
    }
    let text = printable(error.to_string().trim_end());
    match error.code() {
        Some(code) => format!("{text} (code {code})"),
        None => text,
    }
}

fn hint(error: &Error) -> &'static str {
    if let Some(code) = error.code() {
        return of_code(code);
    }
    #[expect(clippy::wildcard_enum_match_arm, reason = "other errors have no specific hint")]
    match innermost(error) {
        Error::PluginNotFound { .. } | Error::NoPaths => {
            "choose another directory with --bin-dir; Debian's package \
             containernetworking-plugins has the usual plugins in /usr/lib/cni"
        }
        Error::CheckNotSupported { .. } => {
            "CHECK needs CNI 0.4.0: raise the network's `cniVersion` and attach again"
        }
        Error::UnsupportedConfVersion { .. } | Error::Incompatible(_) => {
            "set the network's `cniVersion` to a version that all its plugins support"
        }
        Error::Execute { .. } => "check that the plugin's binary is executable and intact",
        Error::CacheIo { .. } => "run as root, or choose another directory with --cache-dir",
        Error::InvalidVersion { .. } => "set `cniVersion` to a version from 0.1.0 to 1.1.0",
        _ => "the plugin returned no error code; see its output above, or its log",
    }
}

/// Returns the root cause, skipping errors that only add context.
fn innermost(error: &Error) -> &Error {
    #[expect(clippy::wildcard_enum_match_arm, reason = "only these wrap another error")]
    match error {
        Error::InChain { cause, .. }
        | Error::Rollback { cause, .. }
        | Error::SetCachedResult { cause, .. }
        | Error::GetCachedResult { cause, .. }
        | Error::GcPlugin { cause, .. } => innermost(cause),
        Error::Validation(errors) | Error::Gc(errors) => {
            errors.first().map_or(error, |first| innermost(first))
        }
        _ => error,
    }
}

/// Returns the meaning of an error code in the CNI specification.
fn of_code(code: Code) -> &'static str {
    match code {
        Code::INCOMPATIBLE_VERSION => {
            "code 1: the plugin does not support the network's `cniVersion`"
        }
        Code::UNSUPPORTED_FIELD => "code 2: the configuration has a field the plugin does not know",
        Code::UNKNOWN_CONTAINER => "code 3: the plugin does not know the container",
        Code::INVALID_ENVIRONMENT => "code 4: an argument is missing or wrong",
        Code::IO_FAILURE => "code 5: the plugin had an I/O error",
        Code::DECODING_FAILURE => "code 6: the plugin could not decode its input",
        Code::INVALID_NETWORK_CONFIG => "code 7: the network configuration is invalid",
        Code::INVALID_NETNS => "code 8: the network namespace is invalid",
        Code::TRY_AGAIN_LATER => {
            "code 11: temporary failure; fix the cause in the message, then try again"
        }
        Code::PLUGIN_NOT_AVAILABLE => "code 50: the network is not ready to attach namespaces",
        Code::LIMITED_CONNECTIVITY => {
            "code 51: the network is not ready, and attached namespaces may lack connectivity"
        }
        Code::INTERNAL => "code 999: the plugin failed without a more specific code",
        Code(100..) => "codes from 100 are plugin-specific; see the plugin's manual",
        Code(_) => "the CNI specification does not define this code",
    }
}
