//! `/cluster/containers`: the containers attached to networks, on all hosts.

use serde::{Deserialize, Serialize};

/// Query of `GET /cluster/containers`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ContainerQuery {
    /// Filters by network. The default is all networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// Filters by DNS name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}
