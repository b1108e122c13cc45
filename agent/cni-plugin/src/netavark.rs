//! The netavark plugin, through which podman uses Weft networks.
//!
//! podman runs `create` for a new network. netavark runs `setup` and `teardown` for each container.
//! Input and output are JSON, as `plugin-API.md` in netavark's repository specifies. Containers
//! become attachments, as with CNI.

mod container;
mod network;

use std::ffi::{OsStr, OsString};
use std::io::{self, Read, Write};
use std::path::Path;
use std::process::ExitCode;

use serde::Deserialize;
use serde_json::{Value, json};
use weft_api::control::ControlError;

use crate::socket::CallError;

/// The directory name that all of podman's default plugin directories end in.
const DIRECTORY: &str = "netavark";
/// The version of netavark's plugin API.
const API_VERSION: &str = "1.0.0";
/// Maximum size of the input in bytes.
const STDIN_MAX: u64 = 1 << 20;
/// The environment variable that holds the real user id under rootless podman. Plugins run as root
/// in a user namespace there, so their own user id does not show rootless mode.
const ROOTLESS_UID: &str = "_CONTAINERS_ROOTLESS_UID";

/// Returns whether `program` (`argv[0]`) selects the netavark plugin. The plugin and the command
/// line tool are both named `weft`, so only the parent directory distinguishes them.
pub fn is_called_by(program: Option<&OsStr>) -> bool {
    let directory = program.and_then(|path| Path::new(path).parent()?.file_name());
    directory.is_some_and(|name| name == DIRECTORY)
}

/// The plugin's `main`. Handles one call on the standard streams.
#[must_use]
pub fn run() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(|one| one.to_str().unwrap_or("")).collect();
    let (output, code) = match dispatch(&arguments) {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(output)) => (output, ExitCode::SUCCESS),
        Err(ControlError { error, hint, .. }) => {
            let hint = hint.map(|hint| format!("; {hint}")).unwrap_or_default();
            (json!({"error": error + &hint}), ExitCode::FAILURE)
        }
    };
    writeln!(io::stdout(), "{output}").map_or(ExitCode::FAILURE, |()| code)
}

fn dispatch(arguments: &[&str]) -> Result<Option<Value>, ControlError> {
    match arguments {
        ["info"] => {
            Ok(Some(json!({"version": env!("CARGO_PKG_VERSION"), "api_version": API_VERSION})))
        }
        ["create"] | ["setup", _] if is_rootless() => {
            // Read the input, so that the caller reports this error instead of a broken pipe.
            drop(input());
            Err(ControlError::forbidden("Weft networks do not support rootless podman")
                .with_hint("run podman as root"))
        }
        ["create"] => network::create(input()?).map(Some),
        ["setup", netns] => container::setup(&decode(&input()?)?, netns).map(Some),
        ["teardown", _] => container::teardown(&decode(&input()?)?).map(|()| None),
        _ => Err(ControlError::invalid("this is Weft's netavark plugin, which podman runs")
            .with_hint("its commands are `info`, `create`, `setup NETNS` and `teardown NETNS`")),
    }
}

fn is_rootless() -> bool {
    let real_user = std::env::var(ROOTLESS_UID).ok().and_then(|uid| uid.parse::<u32>().ok());
    !nix::unistd::geteuid().is_root() || real_user.is_some_and(|uid| uid != 0)
}

fn input() -> Result<Value, ControlError> {
    serde_json::from_reader(io::stdin().lock().take(STDIN_MAX)).map_err(invalid_input)
}

fn decode<'a, T: Deserialize<'a>>(input: &'a Value) -> Result<T, ControlError> {
    T::deserialize(input).map_err(invalid_input)
}

fn invalid_input(error: serde_json::Error) -> ControlError {
    ControlError::invalid(format!("invalid input for the netavark plugin: {error}"))
}

/// Converts the error of a failed call to the agent into the error that is reported to podman.
fn call_error(error: CallError) -> ControlError {
    match error {
        CallError::Refused(error) => error,
        CallError::Absent(reason) | CallError::Lost(reason) | CallError::Unusable(reason) => {
            ControlError::unavailable(format!("cannot reach the Weft agent: {reason}"))
                .with_hint("check the agent with `weft status`")
        }
    }
}
