//! The results of `weft doctor` checks, collected from several nodes.

use serde::{Deserialize, Serialize};
use weft_api::control::Check;

/// The query of `GET /cluster/doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DoctorQuery {
    /// A node's name, id or id prefix. The default is all nodes.
    pub node: Option<String>,
}

/// One result of a check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The result.
    #[serde(flatten)]
    pub check: Check,
    /// The names of the nodes on which the check gave this result.
    pub nodes: Vec<String>,
}

/// The response of `GET /cluster/doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Findings {
    /// The results, with the worst first.
    pub checks: Vec<Finding>,
}
