//! A general error type: a message and one of six kinds.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The class of an error (libnetwork's `types` error interfaces). Servers derive the response
/// status from the class alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// The request is malformed or contradictory.
    InvalidParameter,
    /// The requested object does not exist.
    NotFound,
    /// The request is well formed, but the current state does not allow it.
    Forbidden,
    /// The request may succeed later or on another node.
    Unavailable,
    /// The operation is not supported.
    NotImplemented,
    /// An internal error.
    Internal,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Self; 6] = [
        Self::InvalidParameter,
        Self::NotFound,
        Self::Forbidden,
        Self::Unavailable,
        Self::NotImplemented,
        Self::Internal,
    ];

    /// Returns the kind's name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::InvalidParameter => "invalid parameter",
            Self::NotFound => "not found",
            Self::Forbidden => "forbidden",
            Self::Unavailable => "unavailable",
            Self::NotImplemented => "not implemented",
            Self::Internal => "internal",
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A message with a kind, for errors without a dedicated variant, such as a remote driver's error
/// or a lower-level failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("{text}")]
pub struct Error {
    /// The error's class.
    pub kind: Kind,
    /// The human-readable message.
    pub text: String,
}

impl Error {
    /// Creates an error of `kind`.
    pub fn new(kind: Kind, text: impl fmt::Display) -> Self {
        Self { kind, text: text.to_string() }
    }

    /// Creates an error for a malformed or contradictory request.
    pub fn invalid_parameter(text: impl fmt::Display) -> Self {
        Self::new(Kind::InvalidParameter, text)
    }

    /// Creates an error for an object that does not exist.
    pub fn not_found(text: impl fmt::Display) -> Self {
        Self::new(Kind::NotFound, text)
    }

    /// Creates an error for a request that the current state does not allow.
    pub fn forbidden(text: impl fmt::Display) -> Self {
        Self::new(Kind::Forbidden, text)
    }

    /// Creates an error for a temporary failure.
    pub fn unavailable(text: impl fmt::Display) -> Self {
        Self::new(Kind::Unavailable, text)
    }

    /// Creates an error for an unsupported operation.
    pub fn not_implemented(text: impl fmt::Display) -> Self {
        Self::new(Kind::NotImplemented, text)
    }

    /// Creates an internal error.
    pub fn internal(text: impl fmt::Display) -> Self {
        Self::new(Kind::Internal, text)
    }
}
