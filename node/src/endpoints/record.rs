//! The on-disk record of an endpoint.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_api::control::{EndpointResource, EndpointState, SandboxId, SandboxResource, StaticRoute};
use weft_api::{EndpointId, Mac, NetworkId, Space, Stamp, Write};

use super::{Container, EngineEndpoint};
use crate::hostnames::usable;

/// The key prefix of endpoints.
const ENDPOINT: &[u8] = b"endpoint/";

/// An endpoint's stored state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The endpoint's id.
    pub id: EndpointId,
    /// The endpoint's network.
    pub network: NetworkId,
    /// The network's name, for display.
    pub network_name: String,
    /// The endpoint's name, which is unique in its network.
    pub name: String,
    /// IPv4 address with the prefix length of its pool.
    pub address: Option<IpNetwork>,
    /// IPv6 address with the prefix length of its pool.
    pub address_ipv6: Option<IpNetwork>,
    /// MAC address.
    pub mac: Option<Mac>,
    /// The Lamport time and node of the address allocation.
    pub stamp: Stamp,
    /// Driver options.
    pub options: BTreeMap<String, String>,
    /// The sandbox that the endpoint has joined.
    pub sandbox: Option<Sandbox>,
    /// Whether the endpoint's sandbox has disappeared.
    pub stale: bool,
    /// Set if a container engine created the endpoint. The engine places the interface itself.
    #[serde(default)]
    pub engine: Option<EngineEndpoint>,
    /// Set if the endpoint belongs to a CNI container.
    #[serde(default)]
    pub container: Option<Container>,
    /// The container engine's names for the container.
    #[serde(default)]
    pub hostnames: Vec<String>,
}

/// An endpoint's attachment to a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sandbox {
    /// The sandbox's id, which all endpoints in one namespace share.
    pub id: String,
    /// Path of the namespace.
    pub key: String,
    /// Name of the interface.
    pub ifname: String,
    /// Whether the sandbox had no default routes when this endpoint joined it.
    pub default_route: bool,
    /// IPv4 gateway.
    pub gateway: Option<IpAddr>,
    /// IPv6 gateway.
    pub gateway_ipv6: Option<IpAddr>,
    /// MTU of the interface.
    pub mtu: Option<u32>,
    /// Routes other than the default routes.
    pub routes: Vec<StaticRoute>,
    /// The entries that the endpoint has published in the cluster's replicated tables, as (table
    /// name, key). They are deleted when the endpoint leaves the sandbox.
    pub entries: Vec<(String, String)>,
    /// The kernel's boot id at the time of the join, if it could be read.
    #[serde(default)]
    pub boot: Option<String>,
    /// The component that moves the interface into the namespace.
    #[serde(default)]
    pub placed_by: PlacedBy,
    /// The time of the join, in seconds since 1970.
    #[serde(default)]
    pub since_s: Option<u64>,
    /// The virtual IPs for which the endpoint is a backend.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub serves: Vec<IpAddr>,
}

impl Sandbox {
    /// Whether the endpoint was the first in its sandbox, or has the IPv4 default route.
    pub const fn is_primary(&self) -> bool {
        self.default_route || self.gateway.is_some()
    }
}

/// The component that moves an endpoint's interface into its namespace and configures it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlacedBy {
    /// The driver.
    #[default]
    Driver,
    /// The calling container engine. The driver leaves the interface in the host's namespace under
    /// the name `ifname`.
    Engine,
}

impl Endpoint {
    /// Returns the write that stores the endpoint.
    pub fn to_write(&self) -> Write {
        let value = serde_json::to_vec(self).expect("an endpoint has text keys only");
        Write { space: Space::Controller, key: key(self.id), value: Some(value) }
    }

    /// Whether a key in the node's state file is the key of an endpoint record.
    pub fn is_key(key: &[u8]) -> bool {
        key.starts_with(ENDPOINT)
    }

    /// Returns the write that removes the endpoint.
    pub fn removal(id: EndpointId) -> Write {
        Write { space: Space::Controller, key: key(id), value: None }
    }

    /// Whether a container engine or CNI runtime created the endpoint. Such a creator identifies
    /// the endpoint by its own key, not by the endpoint's name.
    pub fn is_known_outside(&self) -> bool {
        self.engine.is_some() || self.container.is_some()
    }

    /// Returns the endpoint's addresses, IPv4 first.
    pub fn addresses(&self) -> impl Iterator<Item = IpNetwork> + use<> {
        self.address.into_iter().chain(self.address_ipv6)
    }

    /// Returns the endpoint's DNS names: the container engine's or runtime's names for the
    /// container, or the endpoint's own name.
    pub fn hostnames(&self) -> Vec<String> {
        if self.engine.is_some() {
            return self.hostnames.clone();
        }
        let container = self.container.as_ref();
        let called = container.iter().flat_map(|container| container.names.clone());
        let id = container.map(Container::short_id);
        usable(called.chain([self.name.clone()]).chain(id).collect())
    }

    /// Returns the display name.
    pub fn called(&self) -> String {
        self.hostnames().into_iter().next().unwrap_or_else(|| self.name.clone())
    }

    /// Whether the endpoint has this address.
    pub fn has(&self, address: IpAddr) -> bool {
        self.addresses().any(|one| one.ip() == address)
    }

    /// Returns the lifecycle state.
    pub const fn state(&self) -> EndpointState {
        match (&self.sandbox, self.stale) {
            (Some(_), _) => EndpointState::Joined,
            (None, true) => EndpointState::Stale,
            (None, false) => EndpointState::Created,
        }
    }

    /// Converts the endpoint to its representation in the control API.
    pub fn resource(&self) -> EndpointResource {
        EndpointResource {
            name: self.name.clone(),
            id: self.id,
            network: self.network_name.clone(),
            network_id: self.network,
            state: self.state(),
            address: self.address,
            address_ipv6: self.address_ipv6,
            mac: self.mac,
            sandbox: self.sandbox.as_ref().map(|sandbox| SandboxResource {
                id: SandboxId::new(sandbox.id.clone()),
                key: sandbox.key.clone(),
                ifname: sandbox.ifname.clone(),
                gateway: sandbox.gateway,
                gateway_ipv6: sandbox.gateway_ipv6,
                mtu: sandbox.mtu,
                routes: sandbox.routes.clone(),
            }),
            container: self.container.as_ref().map(|container| container.key.clone()),
            hostnames: self.hostnames(),
            added: Vec::new(),
        }
    }
}

fn key(id: EndpointId) -> Vec<u8> {
    [ENDPOINT, &id.as_bytes()[..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandbox_record_without_a_boot_id_can_be_read() {
        let json = r#"{"id":"1","key":"/run/netns/web","ifname":"eth0","default_route":true,
            "gateway":null,"gateway_ipv6":null,"mtu":1450,"routes":[],"entries":[]}"#;
        assert_eq!(serde_json::from_str::<Sandbox>(json).unwrap().boot, None);
    }
}
