//! The error of the agent's operations. Code decides by an error's [`ErrorCode`] and [`Retry`],
//! never by its message or hint.

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

/// The class of an error. These are libnetwork's error classes, each with an HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The request is malformed or cannot be satisfied (400).
    InvalidParameter,
    /// The current state forbids the request: a network has endpoints, or an address is in use
    /// (403).
    Forbidden,
    /// The requested object does not exist (404).
    NotFound,
    /// The object already exists, or the name is ambiguous (409).
    Conflict,
    /// Weft does not support the operation (501).
    NotImplemented,
    /// A temporary failure: a pool is full, the node is not ready, or peers do not respond (503).
    Unavailable,
    /// The operation timed out, but may still complete (504).
    Timeout,
    /// An internal error; the agent's log has details (500).
    Internal,
}

impl ErrorKind {
    /// All kinds.
    pub const ALL: [Self; 8] = [
        Self::InvalidParameter,
        Self::Forbidden,
        Self::NotFound,
        Self::Conflict,
        Self::NotImplemented,
        Self::Unavailable,
        Self::Timeout,
        Self::Internal,
    ];

    /// Returns the HTTP status code for this kind of error.
    pub const fn status(self) -> u16 {
        match self {
            Self::InvalidParameter => 400,
            Self::Forbidden => 403,
            Self::NotFound => 404,
            Self::Conflict => 409,
            Self::NotImplemented => 501,
            Self::Unavailable => 503,
            Self::Timeout => 504,
            Self::Internal => 500,
        }
    }
}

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

impl Retry {
    const fn implied_by(kind: ErrorKind) -> Self {
        if matches!(kind, ErrorKind::Timeout) { Self::Soon } else { Self::No }
    }
}

/// A failed operation of the agent, and the body of every error response.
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
        Self { code, retry: Retry::implied_by(code.kind()), message: message.into(), hint: None }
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
}

/// The JSON form. It omits a code and a retry that the kind implies.
#[derive(Serialize, Deserialize)]
struct Encoded {
    error: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    hint: Option<String>,
    kind: ErrorKind,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "if_known")]
    code: Option<ErrorCode>,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "if_known")]
    retry: Option<Retry>,
}

impl From<AgentError> for Encoded {
    fn from(AgentError { code, retry, message, hint }: AgentError) -> Self {
        let kind = code.kind();
        let code = Some(code).filter(|code| *code != ErrorCode::General(kind));
        let retry = Some(retry).filter(|retry| *retry != Retry::implied_by(kind));
        Self { error: message, hint, kind, code, retry }
    }
}

impl From<Encoded> for AgentError {
    fn from(Encoded { error, hint, kind, code, retry }: Encoded) -> Self {
        let code = code.unwrap_or(ErrorCode::General(kind));
        Self { code, retry: retry.unwrap_or(Retry::implied_by(kind)), message: error, hint }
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

    /// A replicated record stores this form, and the plugins of 0.6.0 read it.
    #[test]
    fn an_error_without_a_code_has_only_a_message_a_hint_and_a_kind() {
        let error = AgentError::conflict("the port is taken").with_hint("use another");
        let expected = r#"{"error":"the port is taken","hint":"use another","kind":"conflict"}"#;
        assert_eq!(serde_json::to_string(&error).unwrap(), expected);
    }

    #[test]
    fn a_missing_or_unknown_code_falls_back_to_the_kind() {
        let missing = json!({"error": "no answer", "kind": "timeout"});
        let later = json!({"error": "no answer", "kind": "timeout", "code": {"x": 1}, "retry": 5});
        for encoded in [missing, later] {
            let error: AgentError = from_value(encoded).unwrap();
            assert_eq!(error, AgentError::new(ErrorKind::Timeout, "no answer"));
            assert_eq!(error.retry, Retry::Soon);
        }
    }
}
