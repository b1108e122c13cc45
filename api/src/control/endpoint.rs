//! `/networks/{id}/endpoints` and their sandboxes, `/attach` and `/detach`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::control::AttachmentKey;
use crate::id::{EndpointId, Mac, NetworkId};

/// The id of a sandbox. A sandbox is libnetwork's term for a container's network namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SandboxId(String);

impl SandboxId {
    /// Wraps `text` without validating it.
    pub const fn new(text: String) -> Self {
        Self(text)
    }

    /// Returns the id as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for SandboxId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// `POST /networks/{id}/endpoints`. The endpoint gets exactly the requested addresses, or the
/// request fails.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointCreate {
    /// The endpoint's name, unique in the network; derived from the id if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The requested addresses, at most one per family. For a family without a requested address,
    /// an address is allocated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// MAC address; derived from the IP address if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<Mac>,
    /// Driver options.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
}

/// `POST /networks/{id}/endpoints/{eid}/sandboxes`: puts an endpoint's interface into a network
/// namespace (a sandbox).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointJoin {
    /// Absolute path of the network namespace, such as `/run/netns/web` or `/proc/42/ns/net`.
    pub netns: String,
    /// Name of the interface in the namespace; defaults to the first free `ethN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ifname: Option<String>,
}

/// `POST /attach`: creates an endpoint and joins it to a network namespace in one request. If
/// either step fails, both are rolled back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AttachRequest {
    /// The network, by id, prefix or name.
    pub network: String,
    /// Endpoint name; unique in the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The requested addresses, at most one per family.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// MAC address; derived from the IP address if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<Mac>,
    /// Absolute path of the network namespace.
    pub netns: String,
    /// Name of the interface in the namespace; defaults to the first free `ethN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ifname: Option<String>,
    /// Driver options.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
}

impl AttachRequest {
    /// Splits the request into its create and join steps.
    pub fn into_steps(self) -> (EndpointCreate, EndpointJoin) {
        (
            EndpointCreate {
                name: self.name,
                addresses: self.addresses,
                mac: self.mac,
                options: self.options,
            },
            EndpointJoin { netns: self.netns, ifname: self.ifname },
        )
    }
}

/// `POST /detach`: removes an endpoint from its sandbox and deletes it in one step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DetachRequest {
    /// The endpoint, by id, prefix, name, or `NETWORK/NAME`.
    pub endpoint: String,
}

/// An endpoint's lifecycle state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndpointState {
    /// The endpoint has its addresses but is not in a sandbox.
    Created,
    /// The endpoint is in a sandbox.
    Joined,
    /// The sandbox no longer exists. The addresses stay allocated until the endpoint is deleted.
    Stale,
}

/// An endpoint on this node: libnetwork's `{name, id, network}` with additional fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointResource {
    /// The endpoint's name.
    pub name: String,
    /// The endpoint's id.
    pub id: EndpointId,
    /// The name of its network.
    pub network: String,
    /// The id of its network.
    pub network_id: NetworkId,
    /// The endpoint's lifecycle state.
    pub state: EndpointState,
    /// IPv4 address with the prefix length of its subnet.
    pub address: Option<IpNetwork>,
    /// IPv6 address with the prefix length of its subnet.
    pub address_ipv6: Option<IpNetwork>,
    /// MAC address.
    pub mac: Option<Mac>,
    /// The endpoint's sandbox, while it is joined.
    pub sandbox: Option<SandboxResource>,
    /// The container id and interface name that the CNI runtime gave for this endpoint. For an
    /// endpoint created by Docker Engine, the container id is set if known, and the interface name
    /// is empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<AttachmentKey>,
    /// The endpoint's DNS names. The first is the display name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hostnames: Vec<String>,
    /// Addresses that a program inside the container added to the interface. Only set when a single
    /// endpoint is requested, not in lists.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub added: Vec<AddedAddress>,
}

/// An address of the network that was added inside a container, for example by keepalived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddedAddress {
    /// The address.
    pub address: IpAddr,
    /// The endpoints that can reach the container at this address.
    pub reach: Reach,
}

/// The reachability of an address that was added inside a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reach {
    /// Reachable from endpoints on all hosts, because the network has the `floating` option.
    AllHosts,
    /// Reachable only from endpoints on the same host.
    ThisHost,
    /// A duplicate address, already allocated to another endpoint or to the gateway. Traffic to the
    /// address does not normally reach this container.
    Nobody,
}

impl EndpointResource {
    /// Returns the display name: the container's name, or else the endpoint's.
    pub fn called(&self) -> &str {
        self.hostnames.first().unwrap_or(&self.name)
    }
}

/// A sandbox (a container's network namespace), with the interface settings of one of its
/// endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxResource {
    /// The sandbox's id.
    pub id: SandboxId,
    /// Path of the network namespace (libnetwork's sandbox key).
    pub key: String,
    /// Name of the interface in the namespace.
    pub ifname: String,
    /// IPv4 default gateway.
    pub gateway: Option<IpAddr>,
    /// IPv6 default gateway.
    pub gateway_ipv6: Option<IpAddr>,
    /// MTU of the interface, in bytes.
    pub mtu: Option<u32>,
    /// Routes other than the default routes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub routes: Vec<StaticRoute>,
}

/// A route in a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaticRoute {
    /// The destination prefix.
    pub destination: IpNetwork,
    /// The next hop; `None` for an on-link route.
    pub next_hop: Option<IpAddr>,
}
