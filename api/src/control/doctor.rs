//! `/doctor`: diagnostic checks for operators.

use serde::{Deserialize, Serialize};

/// The outcome of a check, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CheckStatus {
    /// No problem was found.
    Ok,
    /// Not a failure, but needs attention.
    Warn,
    /// Something will not work.
    Fail,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The check's name, such as `kernel vxlan`.
    pub check: String,
    /// The check's outcome.
    pub status: CheckStatus,
    /// A description of the finding.
    pub detail: String,
    /// The suggested fix; `None` if the check passed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

impl Check {
    /// Creates a passed check.
    pub fn ok(check: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { check: check.into(), status: CheckStatus::Ok, detail: detail.into(), hint: None }
    }

    /// Creates a warning.
    pub fn warn(
        check: impl Into<String>,
        detail: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self { status: CheckStatus::Warn, hint: Some(hint.into()), ..Self::ok(check, detail) }
    }

    /// Creates a failed check.
    pub fn fail(
        check: impl Into<String>,
        detail: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self { status: CheckStatus::Fail, hint: Some(hint.into()), ..Self::ok(check, detail) }
    }
}

/// `GET /doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DoctorReport {
    /// All checks, in the order they ran.
    pub checks: Vec<Check>,
}

impl DoctorReport {
    /// Returns the worst status, or [`CheckStatus::Ok`] if there are no checks.
    pub fn worst(&self) -> CheckStatus {
        self.checks.iter().map(|check| check.status).max().unwrap_or(CheckStatus::Ok)
    }
}
