//! An endpoint in a node's tunnel record.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weft_api::mesh::{CONFIGURED_ENDPOINTS_MAX, HOST_BYTES_MAX};

/// The number of endpoints in a tunnel record.
pub(crate) const ENDPOINTS_MAX: usize = CONFIGURED_ENDPOINTS_MAX + DIALLED_MAX + LOCAL_MAX;

pub(crate) const DIALLED_MAX: usize = 2;

pub(crate) const LOCAL_MAX: usize = 2;

/// How a node has learned one of its endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u8", into = "u8")]
pub enum Origin {
    /// From its interface. Readers treat the origins of later releases in the same way.
    Local,
    /// From the setting `endpoints`.
    Configured,
    /// From a peer, which has reached it there.
    Dialled,
}

impl From<u8> for Origin {
    fn from(code: u8) -> Self {
        match code {
            1 => Self::Configured,
            2 => Self::Dialled,
            _ => Self::Local,
        }
    }
}

impl From<Origin> for u8 {
    fn from(origin: Origin) -> Self {
        origin as Self
    }
}

/// An address or a name of a host, with Weft's ports there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Encoded", into = "Encoded")]
pub struct Endpoint {
    /// How the node has learned it.
    pub origin: Origin,
    /// An IP address or a DNS name.
    pub host: String,
    /// The UDP port of WireGuard.
    pub port: u16,
    /// The TCP port for introductions.
    pub gossip_port: u16,
}

/// A tunnel record has little room, so the fields have no names there.
type Encoded = (Origin, String, u16, u16);

impl From<Encoded> for Endpoint {
    fn from((origin, host, port, gossip_port): Encoded) -> Self {
        Self { origin, host, port, gossip_port }
    }
}

impl From<Endpoint> for Encoded {
    fn from(Endpoint { origin, host, port, gossip_port }: Endpoint) -> Self {
        (origin, host, port, gossip_port)
    }
}

impl Endpoint {
    /// Returns whether a peer may have sent this endpoint.
    pub(crate) fn is_valid(&self) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".:-_".contains(&byte);
        (1..=HOST_BYTES_MAX).contains(&self.host.len())
            && self.host.bytes().all(is_allowed)
            && self.port != 0
            && self.gossip_port != 0
    }

    pub(crate) fn name(&self) -> Option<&str> {
        self.host.parse::<IpAddr>().is_err().then_some(&self.host)
    }
}
