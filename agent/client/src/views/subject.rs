//! The object that a finding of `weft doctor` or `weft trace` is about.

use serde::{Deserialize, Serialize};

/// The type of a finding's object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SubjectKind {
    /// The whole cluster.
    Cluster,
    /// A node, or its host.
    Node,
    /// A network.
    Network,
    /// A service of Weft, Compose or a Swarm.
    Service,
    /// A container, or one of its endpoints.
    Container,
    /// A network policy.
    Policy,
    /// An IP address, with or without a port, or a subnet.
    Address,
    /// A DNS name.
    Name,
    /// A part of the reporting node's host, such as a kernel feature, a port or a firewall chain.
    Component,
    /// A type that a later release has added.
    #[serde(other)]
    Unknown,
}

/// The object that a finding is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Subject {
    /// The object's type.
    pub kind: SubjectKind,
    /// The object's name. `None` for the cluster, and for the node that reports the finding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The name of the network that contains the object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
}

impl Subject {
    /// The whole cluster.
    pub const CLUSTER: Self = Self { kind: SubjectKind::Cluster, name: None, network: None };

    /// Returns the subject for a named object.
    pub fn new(kind: SubjectKind, name: impl Into<String>) -> Self {
        Self { kind, name: Some(name.into()), network: None }
    }

    /// Adds the network that contains the object.
    #[must_use]
    pub fn in_network(self, network: impl Into<String>) -> Self {
        Self { network: Some(network.into()), ..self }
    }
}
