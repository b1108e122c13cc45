//! The agent's internal error.
//!
//! [`ControlError`] is released and cannot gain a field, so only the servers build it. All other
//! code decides by an error's [`ErrorCode`] and [`Retry`], never by its message or hint.

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use weft_api::control::{ControlError, ErrorKind};

/// The result of one of the agent's operations.
pub type Answer<T> = Result<T, AgentError>;

/// The condition that an error reports. Add a variant when some code must recognise a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// A network's MTU exceeds what the uplink can carry.
    MtuTooLarge {
        /// The largest possible MTU.
        maximum: u32,
    },
    /// A host port that was to be published is in use.
    PortInUse,
    /// The kernel lacks WireGuard.
    WireguardMissing,
    /// Another program uses the WireGuard port.
    WireguardPortInUse,
    /// A condition that callers need to know only by its kind.
    #[serde(skip)]
    General(ErrorKind),
}

impl ErrorCode {
    /// Returns the class under which clients see this condition.
    pub const fn kind(self) -> ErrorKind {
        match self {
            Self::MtuTooLarge { .. } => ErrorKind::InvalidParameter,
            Self::PortInUse | Self::WireguardMissing | Self::WireguardPortInUse => {
                ErrorKind::Forbidden
            }
            Self::General(kind) => kind,
        }
    }
}

/// Whether repeating the failed operation can help.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Retry {
    /// The cause usually passes within seconds. The agent repeats Docker's calls (ADR 49).
    Soon,
    /// The cause remains until someone removes it.
    No,
}

/// A failed operation of the agent. Its JSON form is that of [`ControlError`] with more fields, so
/// each release reads the other's errors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(from = "Encoded", into = "Encoded")]
#[error("{message}")]
pub struct AgentError {
    /// The condition.
    pub code: ErrorCode,
    /// Whether repeating the operation can help.
    pub retry: Retry,
    /// One sentence without a full stop, with the affected object's name in backticks.
    pub message: String,
    /// The suggested fix.
    pub hint: Option<String>,
}

impl AgentError {
    /// Creates an error without a hint. Only a timeout is retried by default.
    pub fn with_code(code: ErrorCode, message: impl Into<String>) -> Self {
        let retry = if code.kind() == ErrorKind::Timeout { Retry::Soon } else { Retry::No };
        Self { code, retry, message: message.into(), hint: None }
    }

    /// Creates an error of `kind` without a hint.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self::with_code(ErrorCode::General(kind), message)
    }

    /// Creates an [`ErrorKind::InvalidParameter`] error.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::InvalidParameter, message)
    }

    /// Creates an [`ErrorKind::NotFound`] error.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotFound, message)
    }

    /// Creates an [`ErrorKind::Forbidden`] error.
    pub fn forbidden(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Forbidden, message)
    }

    /// Creates an [`ErrorKind::Conflict`] error.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Conflict, message)
    }

    /// Creates an [`ErrorKind::Unavailable`] error that is not retried.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unavailable, message)
    }

    /// Creates an [`ErrorKind::Unavailable`] error whose cause usually passes within seconds.
    pub fn transient(message: impl Into<String>) -> Self {
        let error = Self { retry: Retry::Soon, ..Self::unavailable(message) };
        error.with_hint("try again in a moment, or run `weft doctor`")
    }

    /// Creates an [`ErrorKind::Internal`] error.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Internal, message)
    }

    /// Sets the suggested fix.
    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Puts `context` and a colon in front of the message.
    #[must_use]
    pub fn with_context(self, context: &str) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Returns the class under which clients see this error.
    pub const fn kind(&self) -> ErrorKind {
        self.code.kind()
    }

    /// Returns the code, unless it says no more than the kind.
    pub fn specific_code(&self) -> Option<ErrorCode> {
        Some(self.code).filter(|code| !matches!(code, ErrorCode::General(_)))
    }
}

impl From<AgentError> for ControlError {
    fn from(error: AgentError) -> Self {
        Self { kind: error.kind(), error: error.message, hint: error.hint }
    }
}

impl From<ControlError> for AgentError {
    fn from(ControlError { error, hint, kind }: ControlError) -> Self {
        Self { hint, ..Self::new(kind, error) }
    }
}

/// The JSON form. Releases before 0.6.0 send only the released fields.
#[derive(Serialize, Deserialize)]
struct Encoded {
    #[serde(flatten)]
    released: ControlError,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "if_known")]
    code: Option<ErrorCode>,
    #[serde(default, deserialize_with = "if_known")]
    retry: Option<Retry>,
}

impl From<AgentError> for Encoded {
    fn from(error: AgentError) -> Self {
        Self { code: error.specific_code(), retry: Some(error.retry), released: error.into() }
    }
}

impl From<Encoded> for AgentError {
    fn from(Encoded { released, code, retry }: Encoded) -> Self {
        let implied = Self::from(released);
        let (code, retry) = (code.unwrap_or(implied.code), retry.unwrap_or(implied.retry));
        Self { code, retry, ..implied }
    }
}

/// Decodes a value, or ignores one that a later release has added.
fn if_known<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Deserialize<'de>,
{
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Decoded<T> {
        Known(T),
        Unknown(IgnoredAny),
    }
    Ok(match Decoded::deserialize(deserializer)? {
        Decoded::Known(value) => Some(value),
        Decoded::Unknown(IgnoredAny) => None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    fn examples() -> [AgentError; 5] {
        [
            AgentError::not_found("network `blue` does not exist").with_hint("create it"),
            AgentError::new(ErrorKind::Timeout, "no answer"),
            AgentError::transient("a proposal is contended"),
            AgentError::with_code(ErrorCode::PortInUse, "the port is in use"),
            AgentError::with_code(ErrorCode::MtuTooLarge { maximum: 1450 }, "too large"),
        ]
    }

    #[test]
    fn code_and_retry_reach_a_peer() {
        for error in examples() {
            assert_eq!(from_value::<AgentError>(to_value(&error).unwrap()).unwrap(), error);
        }
    }

    #[test]
    fn an_earlier_release_reads_the_released_fields() {
        for error in examples() {
            let read: ControlError = from_value(to_value(&error).unwrap()).unwrap();
            assert_eq!(read, error.into());
        }
    }

    #[test]
    fn a_missing_or_unknown_code_falls_back_to_the_kind() {
        let earlier = json!({"error": "no answer", "kind": "timeout"});
        let later = json!({"error": "no answer", "kind": "timeout", "code": {"x": 1}, "retry": 5});
        for encoded in [earlier, later] {
            let error: AgentError = from_value(encoded).unwrap();
            assert_eq!(error, AgentError::new(ErrorKind::Timeout, "no answer"));
            assert_eq!(error.retry, Retry::Soon);
        }
    }
}
