//! The error type of commands: one message, one hint and one exit code.

use weft_api::control::ErrorCode;

use crate::client::ClientError;

/// Why a command failed. Nothing else is printed about the failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    message: String,
    hint: Option<String>,
    kind: FailureKind,
}

/// The kind of failure, which determines the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FailureKind {
    /// The operation failed: exit code 1.
    Operation,
    /// The agent refused the operation: exit code 1.
    Refused(ErrorCode),
    /// The usage or configuration is invalid: exit code 2.
    Usage,
    /// The program that reads standard output closed the pipe. This is not an error: exit code 0.
    BrokenPipe,
}

impl Failure {
    /// Creates a failure of the operation: exit code 1.
    pub fn failed(message: impl Into<String>) -> Self {
        Self { message: message.into(), hint: None, kind: FailureKind::Operation }
    }

    /// Creates a usage or configuration error: exit code 2.
    pub fn usage(message: impl Into<String>) -> Self {
        Self { message: message.into(), hint: None, kind: FailureKind::Usage }
    }

    /// The reader closed standard output (`weft members | head -1`): exit code 0, no message.
    pub fn reader_left() -> Self {
        Self {
            message: "standard output was closed by its reader".to_owned(),
            hint: None,
            kind: FailureKind::BrokenPipe,
        }
    }

    /// Adds a suggested fix.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Returns the suggested fix.
    pub fn hint(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    /// Returns whether the agent refused the operation with this code.
    pub fn is_refusal(&self, code: ErrorCode) -> bool {
        self.kind == FailureKind::Refused(code)
    }

    /// Returns the exit code.
    pub const fn code(&self) -> u8 {
        match self.kind {
            FailureKind::BrokenPipe => 0,
            FailureKind::Operation | FailureKind::Refused(_) => 1,
            FailureKind::Usage => 2,
        }
    }

    /// Returns the text for standard error: the message, then the hint on its own line.
    pub fn report(&self) -> String {
        let report = match &self.hint {
            Some(hint) => format!("weft: {}\nhint: {hint}", self.message),
            None => format!("weft: {}", self.message),
        };
        report.split('\n').map(abbreviate).collect::<Vec<_>>().join("\n")
    }
}

/// Cuts the middle out of an overlong line. Errors quote user input, which can have any length.
fn abbreviate(line: &str) -> String {
    const BYTES_MAX: usize = 4096;
    const BYTES_AT_EACH_END: usize = 300;
    if line.len() <= BYTES_MAX {
        return line.to_owned();
    }
    let head = &line[..line.floor_char_boundary(BYTES_AT_EACH_END)];
    let tail = &line[line.ceil_char_boundary(line.len() - BYTES_AT_EACH_END)..];
    format!("{head}...{tail}")
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let kind = match &error {
            ClientError::Refused(refusal) => FailureKind::Refused(refusal.code),
            ClientError::Socket { .. } | ClientError::Broken { .. } => FailureKind::Operation,
        };
        Self { message: error.to_string(), hint: error.hint(), kind }
    }
}

impl From<anyhow::Error> for Failure {
    /// Returns the `Failure` in the error chain, or else uses the whole chain as the message.
    fn from(error: anyhow::Error) -> Self {
        match error.downcast::<Self>() {
            Ok(failure) => failure,
            Err(error) => Self::failed(format!("{error:#}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_has_a_message_a_hint_and_a_code() {
        let failure = Failure::usage("`x` is not a name").with_hint("use letters");
        let report = failure.report();
        assert_eq!(report, "weft: `x` is not a name\nhint: use letters");
        assert_eq!(failure.code(), 2);
        assert_eq!(Failure::failed("no").code(), 1);
    }

    #[test]
    fn a_failure_survives_a_chain_of_contexts() {
        let failure = Failure::usage("bad").with_hint("better");
        assert_eq!(Failure::from(anyhow::Error::from(failure.clone())), failure);
        let chain = anyhow::anyhow!("inner").context("outer");
        assert_eq!(Failure::from(chain).to_string(), "outer: inner");
    }
}
