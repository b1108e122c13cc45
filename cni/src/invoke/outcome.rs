//! Converts a finished plugin's exit status and output into a result.

use std::fmt;
use std::io::Write;
use std::process::{ExitStatus, Output};
use std::sync::{Arc, Mutex, PoisonError};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::error::Error;
use crate::types::{PluginError, fold_keys};

/// The number of attempts, one second apart, to start a plugin whose executable is open for writing
/// (`ETXTBSY`), for example during a package upgrade.
pub(super) const BUSY_TRIES: u32 = 6;

/// The destination for the standard error of successful plugins.
#[derive(Clone, Default)]
pub enum StderrSink {
    /// This process's standard error.
    #[default]
    Inherit,
    /// The output is discarded.
    Discard,
    /// A writer, which receives the whole output after the plugin exits.
    Writer(Arc<Mutex<dyn Write + Send>>),
}

impl fmt::Debug for StderrSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Inherit => "Inherit",
            Self::Discard => "Discard",
            Self::Writer(_) => "Writer",
        })
    }
}

impl StderrSink {
    /// Forwards a plugin's standard error. Write errors are ignored.
    fn forward(&self, bytes: &[u8]) {
        let _ignored = match self {
            Self::Discard => Ok(()),
            Self::Inherit => std::io::stderr().write_all(bytes),
            Self::Writer(writer) => {
                writer.lock().unwrap_or_else(PoisonError::into_inner).write_all(bytes)
            }
        };
    }
}

/// Kills a plugin and its children, such as its IPAM plugin. A surviving child could still allocate
/// resources after the runtime has cleaned up with DEL. `id` is the plugin's PID, which is also its
/// process group id and cannot be reused until the plugin has been reaped.
pub(super) fn kill_group(id: u32) {
    let Ok(id) = i32::try_from(id) else { return };
    // Ignore the error: the group may already have exited.
    let _ignored = killpg(Pid::from_raw(id), Signal::SIGKILL);
}

/// Returns a successful plugin's output, or a failed plugin's error.
pub(super) fn into_result(output: Output, sink: &StderrSink) -> Result<Vec<u8>, Error> {
    if output.status.success() {
        sink.forward(&output.stderr);
        return Ok(output.stdout);
    }
    Err(failure(output.status, &output.stdout, &output.stderr))
}

fn failure(status: ExitStatus, stdout: &[u8], stderr: &[u8]) -> Error {
    if stdout.is_empty() {
        let stderr = String::from_utf8_lossy(stderr).into_owned();
        return if stderr.is_empty() {
            Error::Silent(status)
        } else {
            Error::Stderr { stderr, status }
        };
    }
    let decoded = serde_json::from_slice(stdout).and_then(|members| {
        serde_json::from_value::<PluginError>(fold_keys(members, &["code", "msg", "details"]))
    });
    match decoded {
        // A JSON object without `code`, `msg` or `details` is not a CNI error object.
        Ok(error) if error == PluginError::default() => Error::Silent(status),
        Ok(error) => Error::Plugin(error),
        Err(cause) => {
            Error::Diagnostic { stdout: String::from_utf8_lossy(stdout).into_owned(), cause }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;
    use crate::types::Code;

    fn result_of(code: i32, stdout: &str, stderr: &str) -> Result<Vec<u8>, Error> {
        let status = ExitStatus::from_raw(code << 8);
        let output = Output { status, stdout: stdout.into(), stderr: stderr.into() };
        into_result(output, &StderrSink::Discard)
    }

    #[test]
    fn output_of_success_is_returned_and_its_stderr_forwarded() {
        let seen: Arc<Mutex<Vec<u8>>> = Arc::default();
        let sink = StderrSink::Writer(seen.clone());
        let status = ExitStatus::from_raw(0);
        let output = Output { status, stdout: b"out".to_vec(), stderr: b"err".to_vec() };
        assert_eq!(into_result(output, &sink).unwrap(), b"out");
        assert_eq!(*seen.lock().unwrap(), b"err");
    }

    #[test]
    fn error_object_becomes_the_error() {
        let error =
            result_of(1, r#"{"code":103,"msg":"banana","details":"d"}"#, "noise").unwrap_err();
        assert_eq!(error.to_string(), "banana; d");
        assert_eq!(error.code(), Some(Code(103)));
    }

    #[test]
    fn stderr_alone_becomes_the_error() {
        let error = result_of(1, "", "no such bridge\n").unwrap_err();
        assert_eq!(error.to_string(), r#"netplugin failed: "no such bridge\n""#);
    }

    #[test]
    fn empty_output_reports_the_exit_status() {
        let error = result_of(1, "", "").unwrap_err().to_string();
        assert_eq!(error, "netplugin failed with no error message: exit status: 1");
        assert!(matches!(result_of(1, "{}", ""), Err(Error::Silent(_))));
    }

    #[test]
    fn unparsable_output_is_included_in_the_error() {
        let error = result_of(1, "not json", "").unwrap_err().to_string();
        let start = r#"netplugin failed but error parsing its diagnostic message "not json": "#;
        assert!(error.starts_with(start), "{error}");
    }
}
