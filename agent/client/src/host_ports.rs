//! The host ports of Docker's containers. With `-o gateway=weft`, Docker cannot show them.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use weft_api::EndpointId;
use weft_api::control::ErrorKind;
use weft_collections::SortedMap;
use weft_policy::Port;

use crate::client::{Called, Client, ClientError, Target};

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

/// Lists the ports that the agent publishes for Docker's containers. An agent before 0.6.0 lists
/// none.
pub async fn list(client: &Client) -> Called<HostPorts> {
    match client.get(Target::new("/status/ports")).await {
        Err(ClientError::Refused(error)) if error.kind == ErrorKind::NotFound => {
            Ok(HostPorts::new())
        }
        listed => listed,
    }
}
