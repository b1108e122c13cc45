//! Error responses of the control API.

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

/// The body of every error response, and the error type of every control operation.
///
/// Users see `error`, followed by `hint`. `error` is one sentence, in which the name of the
/// affected object is enclosed in backticks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{error}")]
pub struct ControlError {
    /// The error message: one sentence without a full stop.
    pub error: String,
    /// The suggested fix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The error's class.
    pub kind: ErrorKind,
}

impl ControlError {
    /// Creates an error of `kind` without a hint.
    pub fn new(kind: ErrorKind, error: impl Into<String>) -> Self {
        Self { error: error.into(), hint: None, kind }
    }

    /// Adds a suggested fix.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Creates an [`ErrorKind::InvalidParameter`] error.
    pub fn invalid(error: impl Into<String>) -> Self {
        Self::new(ErrorKind::InvalidParameter, error)
    }

    /// Creates an [`ErrorKind::NotFound`] error.
    pub fn not_found(error: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotFound, error)
    }

    /// Creates an [`ErrorKind::Forbidden`] error.
    pub fn forbidden(error: impl Into<String>) -> Self {
        Self::new(ErrorKind::Forbidden, error)
    }

    /// Creates an [`ErrorKind::Conflict`] error.
    pub fn conflict(error: impl Into<String>) -> Self {
        Self::new(ErrorKind::Conflict, error)
    }

    /// Creates an [`ErrorKind::Unavailable`] error.
    pub fn unavailable(error: impl Into<String>) -> Self {
        Self::new(ErrorKind::Unavailable, error)
    }

    /// Creates an [`ErrorKind::Internal`] error.
    pub fn internal(error: impl Into<String>) -> Self {
        Self::new(ErrorKind::Internal, error)
    }
}
