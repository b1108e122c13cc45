//! Published ports of attachments, as the CNI and netavark plugins request them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::control::{AttachmentAdd, NamedAttachmentAdd};

/// The body of `POST /attachments/published`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublishedAttachmentAdd {
    /// The attachment to create.
    pub attachment: AttachmentAdd,
    /// The container's DNS names. Names that cannot be queried in DNS are ignored.
    pub names: Vec<String>,
    /// The ports to publish. A port is published for IPv4 or IPv6 only if this attachment provides
    /// the container's default route in that family. A runtime may therefore pass the same ports to
    /// each of the container's networks without causing a conflict.
    pub ports: Vec<PortMapping>,
    /// Leaves a podman container's default routes, and with them its ports, to its other networks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_default_route: bool,
}

impl PublishedAttachmentAdd {
    /// Adds ports to a request for `POST /attachments/named`.
    pub fn new(named: NamedAttachmentAdd, ports: Vec<PortMapping>) -> Self {
        Self { attachment: named.attachment, names: named.names, ports, no_default_route: false }
    }
}

/// Consecutive host ports that are forwarded to consecutive ports of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortMapping {
    /// The IP protocol number.
    pub protocol: u8,
    /// The host's address. `None` selects all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// The first host port.
    pub host_port: u16,
    /// The first container port.
    pub container_port: u16,
    /// The number of ports.
    pub count: u16,
}

impl PortMapping {
    /// Parses a runtime's mapping of one port. An empty `host_ip` selects all addresses.
    ///
    /// # Errors
    /// The protocol is not `tcp`, `udp` or `sctp`, or `host_ip` is not an address.
    pub fn parse(
        protocol: &str,
        host_ip: &str,
        host_port: u16,
        container_port: u16,
    ) -> Result<Self, String> {
        let protocol = match protocol.to_ascii_lowercase().as_str() {
            "" | "tcp" => 6,
            "udp" => 17,
            "sctp" => 132,
            _ => return Err(format!("cannot publish ports for protocol `{protocol}`")),
        };
        let parsed = (!host_ip.is_empty()).then(|| host_ip.parse()).transpose();
        let host_ip = parsed.map_err(|_| format!("`{host_ip}` is not a valid host address"))?;
        Ok(Self { protocol, host_ip, host_port, container_port, count: 1 })
    }
}
