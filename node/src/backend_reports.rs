//! What an agent reports about its own backends, besides the virtual IPs that they serve (ADR 88).

use std::net::IpAddr;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_api::EndpointId;

use crate::endpoints::{Endpoint, EndpointCommand};
use crate::hostnames::Value;
use crate::{HOSTNAMES_TABLE, Node, SERVES_MAX};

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

/// A part of a container's entry in the table of host names, which release 0.5.0 ignores.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The container's fault.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fault: Option<Fault>,
    /// The virtual IPs for which the container is a backend despite its fault. They are apart from
    /// `serves`, because release 0.5.0 treats every backend there as healthy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub last_resort_for: Vec<IpAddr>,
}

impl Report {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Returns the report that this node has published for one of its endpoints.
pub fn published(node: &Node, endpoint: &Endpoint) -> Report {
    let entry = node.db().entry(endpoint.network, HOSTNAMES_TABLE, &endpoint.id.to_string());
    entry.and_then(|entry| Value::decode(&entry.value)).map(|it| it.report).unwrap_or_default()
}

/// Publishes a local endpoint's report together with the virtual IPs that it serves. With `None`,
/// those stay as they are.
pub fn publish(
    node: &mut Node,
    id: EndpointId,
    mut report: Report,
    serves: Option<Vec<IpAddr>>,
    now: Instant,
) {
    let Some(life) = node.endpoints.life_mut(id) else { return };
    let Some(sandbox) = &life.endpoint.sandbox else { return };
    let serves = serves.unwrap_or_else(|| sandbox.serves.clone());
    report.last_resort_for.truncate(SERVES_MAX);
    life.next_report = Some(report);
    node.order(id, EndpointCommand::Serve(serves), None, now);
}
