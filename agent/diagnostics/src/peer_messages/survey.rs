//! What a node reports about its containers for a policy request.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_policy::{Member, Port};

use crate::doctor::policy::Bypass;

/// Selects the parts of a [`Survey`]. Each depth includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SurveyDepth {
    /// The containers.
    Members,
    /// Where policies cannot be enforced.
    Enforcement,
    /// The open TCP connections.
    Connections,
}

/// A client, a server, the server's port, and the number of open connections between them.
pub type Connections = (IpAddr, IpAddr, Port, u64);

/// One node's part of a network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The node's containers.
    pub members: Vec<Member>,
    /// Why the node cannot enforce policies.
    pub unavailable: Option<String>,
    /// The containers' unfiltered interfaces.
    pub bypasses: Vec<Bypass>,
    /// The containers' open TCP connections.
    pub connections: Vec<Connections>,
}
