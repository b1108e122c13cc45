//! The host ports of Docker's containers. With `-o gateway=weft`, Docker cannot show them.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use weft_api::EndpointId;
use weft_collections::SortedMap;
use weft_policy::Port;

use crate::client::{Called, Client, Target};

/// A host port that is forwarded to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPort {
    /// The host's address. The unspecified address stands for all addresses of its family.
    pub host_ip: IpAddr,
    /// The host's port.
    pub host_port: u16,
    /// The container's port, with the protocol.
    pub container_port: Port,
}

/// A `-p` option that names no single host address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortRequest {
    /// The first and the last host port from which the engine may choose.
    host_ports: (u16, u16),
    container_port: Port,
    /// Whether the user has named `0.0.0.0` or `::`.
    is_public: bool,
}

impl PortRequest {
    /// Parses an entry of the engine's `PortBindings`. Returns `None` if it names a single address.
    pub fn parse(host_ip: &str, host_port: &str, container_port: Port) -> Option<Self> {
        let is_public = host_ip.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        let host_ports = match host_port.split_once('-').unwrap_or((host_port, host_port)) {
            ("" | "0", _) => (0, u16::MAX),
            (first, last) => (first.parse().ok()?, last.parse().ok()?),
        };
        (is_public || host_ip.is_empty()).then_some(Self { host_ports, container_port, is_public })
    }
}

impl HostPort {
    /// Returns whether the user has named `0.0.0.0` or `::` for this port. The engine does not say
    /// which request a port comes from, so the narrowest matching request decides.
    pub fn is_requested_public(&self, requests: &[PortRequest]) -> bool {
        let matching = requests.iter().filter(|it| {
            it.container_port == self.container_port
                && (it.host_ports.0..=it.host_ports.1).contains(&self.host_port)
        });
        let narrowest =
            matching.min_by_key(|it| (it.host_ports.1 - it.host_ports.0, !it.is_public));
        narrowest.is_some_and(|it| it.is_public)
    }
}

/// The response to `GET /status/ports`: the ports that Weft publishes for each local endpoint.
pub type HostPorts = SortedMap<EndpointId, Vec<HostPort>>;

/// A container or an endpoint in a command's JSON output.
#[derive(Debug, Serialize)]
pub struct WithPorts<T> {
    /// The fields that the agent returns.
    #[serde(flatten)]
    pub item: T,
    /// The ports that this host's agent publishes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<HostPort>,
}

impl fmt::Display for HostPort {
    /// Uses the format of `docker ps`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}->{}", SocketAddr::new(self.host_ip, self.host_port), self.container_port)
    }
}

impl Client {
    /// Lists the ports that the agent publishes for Docker's containers.
    pub async fn host_ports(&self) -> Called<HostPorts> {
        self.get(Target::new("/status/ports")).await
    }
}
