//! What an agent reports about its own backends, besides the virtual IPs that they serve (ADR 88).

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A fault that only the container's own agent can see.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// The container's engine does not respond.
    EngineUnresponsive,
    /// The container has received its stop signal.
    Stopping,
    /// The container is paused.
    Paused,
    /// The container fails its Docker health check.
    DockerUnhealthy,
    /// The container has not passed its Docker health check yet.
    Starting,
    /// The container has exited and restarted, and has not passed its Docker health check since.
    Restarted,
    /// A fault of a later release.
    #[serde(other)]
    Unknown,
}

/// A part of a container's entry in the table of host names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The container's fault.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<Fault>,
    /// The virtual IPs for which the container is a backend despite its fault.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub last_resort_for: Vec<IpAddr>,
}

impl Report {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
