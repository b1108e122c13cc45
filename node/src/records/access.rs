//! The values of the records about exposed networks and published ports.

use std::net::IpAddr;

use crdts::VClock;
use serde::{Deserialize, Serialize};
use weft_api::access::{PortMapping, PortRange, Publication};
use weft_api::control::AgentError;
use weft_api::{EndpointId, NetworkId, NodeId};
use weft_collections::SortedSet;
use weft_policy::Binding;

/// The record that a network is exposed to the programs on one host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exposure {
    /// The host is a Kubernetes node, and the network is its pod network.
    pub kubernetes: bool,
    /// The host's local address, set only if the host is behind NAT. Containers see this address as
    /// the source of the host's connections.
    pub local_address: Option<IpAddr>,
}

/// The record that a service is published: every node opens the service's ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Published {
    /// The ports and options.
    pub publication: Publication,
    /// The endpoint of the container whose labels published the service. `None` if a user published
    /// the service with a command.
    pub labels_of: Option<EndpointId>,
}

impl Published {
    /// Returns the ports that policies check. Older connections, and new ones during a rollback,
    /// reach the other targets in the service's `labels`.
    pub(crate) fn checked_ports<'a>(
        &self,
        labels: impl Iterator<Item = &'a PortMapping>,
    ) -> SortedSet<PortMapping> {
        let stored = &self.publication.ports;
        let others =
            labels.filter(|a| stored.iter().any(|b| a.overlaps(b) && a.target != b.target));
        others.filter(|_| self.labels_of.is_some()).copied().chain(stored.clone()).collect()
    }
}

/// Published ports, each with its container.
pub type ContainerPorts = Vec<(EndpointId, Binding)>;

/// A host's exposure of the networks with one name. Only that host writes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedExposure {
    pub(crate) exposure: Exposure,
    /// The network that is exposed. `None` while the exposure waits.
    pub(crate) applied_to: Option<NetworkId>,
    /// The network belongs to standalone engines, and the host has an engine or endpoint in it.
    pub(crate) is_user: bool,
    /// No later network will have the name, so the exposure ends with its network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_generated_name: bool,
}

/// A node has refused a label's ports, so they are published on no node.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRefusal {
    /// The highest rank of the declarations that were refused.
    pub(crate) rank: u64,
    pub(crate) error: AgentError,
    /// Tells apart two Compose services whose keys are equal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<Vec<u8>>,
}

/// Published ports that one node could not open.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedPorts {
    pub(crate) labels_of: Option<EndpointId>,
    pub(crate) ports: Vec<PortRange>,
}

/// A node's last command that changed a service's published ports.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortEdit {
    /// The number of edits by each member that the author knew, including this edit.
    #[serde(with = "bare_clock")]
    pub(crate) clock: VClock<NodeId>,
    /// `None` for a removal.
    pub(crate) publication: Option<Publication>,
}

/// The record has the clock's map without the struct around it.
mod bare_clock {
    use serde::{Deserializer, Serializer};

    use super::{Deserialize, NodeId, Serialize, VClock};

    pub(super) fn serialize<S: Serializer>(
        clock: &VClock<NodeId>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        clock.dots.serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<VClock<NodeId>, D::Error> {
        Deserialize::deserialize(from).map(|dots| VClock { dots })
    }
}
