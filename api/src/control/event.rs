//! `/cluster/events`: the cluster's event log.

use serde::{Deserialize, Serialize};

/// The query of `GET /cluster/events`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventQuery {
    /// Selects events at or after this time, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub since_ms: u64,
    /// Selects events at or before this time, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub until_ms: Option<u64>,
    /// Selects the events of the network with this name. Events that may affect any network,
    /// such as repairs, are selected too.
    #[serde(default)]
    pub network: Option<String>,
}
