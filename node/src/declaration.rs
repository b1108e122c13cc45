//! The table of the service settings that containers declare with labels (ADR 51).

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::access::Publication;

/// The table of declarations. Its keys are endpoint ids.
pub const DECLARATIONS_TABLE: &str = "weft.labels";
/// The table of the backends that are shutting down. Its keys are endpoint ids, and its values are
/// empty.
pub const STOPPING_TABLE: &str = "weft.stopping";

/// The settings that a container's labels request in one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Declaration {
    /// The service's name, in lower case.
    pub service: String,
    /// The service is a Swarm's, so only `publication` and `prefer_local` apply.
    pub is_task: bool,
    /// The container has no label `weft.service`, so `service` and `port` are defaults.
    pub is_implied: bool,
    /// The TCP port for the container's health checks.
    pub port: Option<u16>,
    /// Fixed virtual IPs.
    pub addresses: Vec<IpAddr>,
    /// The published ports.
    pub publication: Option<Publication>,
    /// The virtual IP prefers the backends on the client's host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub prefer_local: bool,
    /// The service belongs to one host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_single: bool,
}

/// An entry of the table.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RankedDeclaration {
    pub(crate) declaration: Declaration,
    /// The container has been a healthy backend.
    pub(crate) was_healthy: bool,
    /// A Lamport time, which is higher than that of each declaration that the writer knew.
    pub(crate) rank: u64,
}
