//! What a node knows about mesh pairs besides the records.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};
use weft_api::mesh::{CONFIGURED_ENDPOINTS_MAX, is_mesh_address};
use weft_api::{Boot, NodeId};
use weft_collections::SortedMap;
use weft_networkdb::Fingerprint;

use crate::records::{Announcement, Endpoint, Origin};

/// A node's identity and tunnel record, as an introduction carries them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// The node.
    pub node: NodeId,
    /// Its agent's current run.
    pub boot: Boot,
    /// Its advertised gossip address.
    pub address: SocketAddr,
    /// Its WireGuard public key.
    pub key: [u8; 32],
    /// Its WireGuard port.
    pub port: u16,
    /// Its further addresses.
    pub endpoints: Vec<Endpoint>,
    /// Whether it has opted out of relaying.
    pub no_relay: bool,
}

/// This node's settings for mesh pairs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// The WireGuard public key.
    pub key: [u8; 32],
    /// The WireGuard port.
    pub port: u16,
    /// The setting `endpoints`.
    pub endpoints: Vec<Endpoint>,
    /// The opposite of the setting `relay`.
    pub no_relay: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Introduced {
    pub(crate) contact: Contact,
    /// The cluster key that authenticated the introduction.
    pub(crate) key: Fingerprint,
    pub(crate) expires: Instant,
    /// No removal, eviction or retirement of `key` has voided the introduction.
    pub(crate) is_valid: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Link {
    pub(crate) contact: Option<SocketAddr>,
    pub(crate) epoch: u64,
}

/// A node's state for mesh pairs.
#[derive(Debug, Clone, Default)]
pub(crate) struct Mesh {
    /// `None` until the agent has set them.
    pub(crate) settings: Option<Settings>,
    pub(crate) own: OwnEndpoints,
    pub(crate) names: Names,
    pub(crate) announcement: Announcement,
    pub(crate) introduced: SortedMap<NodeId, Introduced>,
    pub(crate) links: SortedMap<NodeId, Link>,
    /// The subnets of the host's interfaces.
    pub(crate) subnets: Vec<IpNetwork>,
}

/// This node's endpoints.
#[derive(Debug, Clone, Default)]
pub(crate) struct OwnEndpoints {
    pub(crate) configured: Vec<Endpoint>,
    /// The most recently added first.
    pub(crate) dialled: Vec<Endpoint>,
    pub(crate) local: Vec<Endpoint>,
}

impl OwnEndpoints {
    /// Continues with the endpoints in this node's tunnel record.
    pub(crate) fn restore(published: &[Endpoint]) -> Self {
        let of = |origin| published.iter().filter(|it| it.origin == origin).cloned().collect();
        Self {
            configured: of(Origin::Configured),
            dialled: of(Origin::Dialled),
            local: of(Origin::Local),
        }
    }

    pub(crate) fn set_configured(&mut self, endpoints: &[Endpoint]) {
        self.configured = endpoints.iter().take(CONFIGURED_ENDPOINTS_MAX).cloned().collect();
    }

    /// Lists the endpoints, the most important first. Without mesh nodes, the host's own addresses
    /// are of no use.
    pub(crate) fn list(&self, has_mesh_nodes: bool) -> Vec<Endpoint> {
        let local = self.local.iter().filter(|_| has_mesh_nodes);
        self.configured.iter().chain(&self.dialled).chain(local).cloned().collect()
    }
}

/// The last successful result for each DNS name. It is stored, because DNS may fail after a boot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Names(pub(crate) BTreeMap<String, Vec<IpAddr>>);

impl Names {
    /// The names are resolved again soon, so an undecodable record only causes a delay.
    pub(crate) fn restore(stored: Option<&[u8]>) -> Self {
        Self(stored.and_then(|bytes| serde_json::from_slice(bytes).ok()).unwrap_or_default())
    }

    pub(crate) fn addresses(&self, endpoint: &Endpoint) -> Vec<IpAddr> {
        let mut all = match endpoint.host.parse() {
            Ok(address) => vec![address],
            Err(_) => self.0.get(&endpoint.host).cloned().unwrap_or_default(),
        };
        all.retain(|ip| !is_mesh_address(*ip) && !ip.is_unspecified() && !ip.is_multicast());
        all
    }
}
