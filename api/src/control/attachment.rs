//! `/attachments`: the endpoints of CNI containers, found by container id and interface name.
//!
//! A container runtime identifies an attachment only by CNI configuration name, container id and
//! interface name, and may delete an attachment whose ADD result it never received. The agent
//! therefore stores these three values with the endpoint, and every request includes them.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::control::{EndpointResource, NetworkCreate};
use crate::id::Mac;

/// Identifies an attachment within a network: CNI's `CNI_CONTAINERID` and `CNI_IFNAME`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttachmentKey {
    /// The container's id: letters, digits, `_`, `.` and `-`, starting with a letter or digit.
    pub container_id: String,
    /// The interface in the container's namespace, at most 15 bytes.
    pub ifname: String,
}

/// A container runtime's reference to an attachment.
///
/// An attachment is matched by its key and the name of its CNI configuration, as CNI requires. The
/// network is not compared, because the configuration may have been edited to use another network
/// since the attachment was created. If either the request or the attachment has no configuration
/// name, the network is compared instead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttachmentRef {
    /// The name of the network that the configuration currently uses.
    pub network: String,
    /// The name of the CNI configuration; empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub configuration: String,
    /// The container id and interface name.
    pub key: AttachmentKey,
}

impl AttachmentRef {
    /// Returns whether this reference matches the attachment that has the given network, CNI
    /// configuration name and key.
    #[must_use]
    pub fn names(&self, network: &str, configuration: &str, key: &AttachmentKey) -> bool {
        let by_network = self.configuration.is_empty() || configuration.is_empty();
        let same =
            if by_network { self.network == network } else { self.configuration == configuration };
        same && self.key == *key
    }
}

/// `POST /attachments`: atomically creates an endpoint and joins it to a sandbox.
///
/// If an attachment with the same key exists, the request fails with a conflict. The exception is
/// an attachment whose namespace was deleted or replaced, or whose interface is missing: that
/// attachment is deleted and recreated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttachmentAdd {
    /// The network to attach to, which is created if it does not exist. If a network of that name
    /// exists, its settings must match.
    pub network: NetworkCreate,
    /// The container id and interface name.
    pub key: AttachmentKey,
    /// The name of the CNI configuration. Several configurations may share a network.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub configuration: String,
    /// Absolute path of the container's network namespace.
    pub netns: String,
    /// The source of the attachment's addresses.
    #[serde(default)]
    pub addresses: AttachmentAddresses,
    /// MAC address; derived from the IP address if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<Mac>,
    /// Bandwidth limits; unlimited if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<Bandwidth>,
}

/// `POST /attachments/named`: like `POST /attachments`, and also registers DNS names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamedAttachmentAdd {
    /// The attachment to create.
    pub attachment: AttachmentAdd,
    /// The container's DNS names. Names that cannot be queried in DNS are ignored.
    pub names: Vec<String>,
}

/// The source of an attachment's addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "from")]
pub enum AttachmentAddresses {
    /// The network's IPAM driver allocates one address for each of the network's address families.
    Network {
        /// Requested addresses, at most one per family. The request fails if one is unavailable.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        wanted: Vec<IpAddr>,
        /// Ranges from which to allocate the addresses that `wanted` does not specify, at most one
        /// per family. Defaults to the network's ranges.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        ranges: Vec<IpNetwork>,
    },
    /// Another CNI IPAM plugin has already allocated the addresses, which must be in the network's
    /// subnets. Weft reserves them cluster-wide, and rejects an address that is in use.
    Given {
        /// At most one address of each family, with the prefix length of its subnet.
        addresses: Vec<IpNetwork>,
    },
}

impl Default for AttachmentAddresses {
    fn default() -> Self {
        Self::Network { wanted: Vec::new(), ranges: Vec::new() }
    }
}

/// An endpoint's bandwidth limits, as in CNI's `bandwidth` capability. A rate of 0 is unlimited; a
/// burst of 0 selects a default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Bandwidth {
    /// Rate limit for traffic to the container, in bits per second.
    #[serde(default)]
    pub ingress_rate: u64,
    /// Burst size for traffic to the container, in bits.
    #[serde(default)]
    pub ingress_burst: u64,
    /// Rate limit for traffic from the container, in bits per second.
    #[serde(default)]
    pub egress_rate: u64,
    /// Burst size for traffic from the container, in bits.
    #[serde(default)]
    pub egress_burst: u64,
}

/// An attachment on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentResource {
    /// The container id and interface name.
    pub key: AttachmentKey,
    /// The attachment's endpoint, with addresses, MAC, gateways and MTU.
    pub endpoint: EndpointResource,
    /// Differences between the kernel's state and the expected state; empty if there are none. Only
    /// set by `GET /attachments/{network}/{container}/{ifname}?configuration=NAME`. A smaller MTU,
    /// or a default route in another routing table, is not a fault, because later plugins in a CNI
    /// chain make such changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<String>,
}

/// `POST /attachments/gc`: deletes the attachments on this node that one CNI configuration created,
/// except those listed in `valid`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttachmentGc {
    /// The network whose attachments are garbage-collected. This field is used only if
    /// `configuration` is empty. Otherwise attachments are selected by configuration name alone,
    /// which includes those created before the configuration was edited to use another network.
    pub network: String,
    /// Restricts garbage collection to attachments created by this CNI configuration.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub configuration: String,
    /// The attachments still in use. An empty list means that none are.
    pub valid: Vec<AttachmentKey>,
}

/// The response to `POST /attachments/gc`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AttachmentsGone {
    /// The deleted attachments.
    pub removed: Vec<AttachmentKey>,
    /// The attachments that could not be deleted, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<String>,
}

/// `GET /attachments/status`: whether the agent can serve a CNI ADD now. The agent answers from its
/// in-memory state only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentStatus {
    /// Whether this node is in a cluster and has restored its saved state.
    pub ready: bool,
    /// Whether containers that are already attached may have lost connectivity. If so, CNI STATUS
    /// fails with error code 51 instead of 50.
    pub limited_connectivity: bool,
    /// Why the agent is not ready, in one sentence; empty if it is ready.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}
