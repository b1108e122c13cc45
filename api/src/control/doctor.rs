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
