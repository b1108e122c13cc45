//! The properties of containers that the web UI needs besides their names and addresses.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_api::EndpointId;
use weft_collections::SortedMap;
use weft_policy::{Binding, Selector};

/// The response of `GET /cluster/inventory`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// The containers of all networks.
    pub containers: SortedMap<EndpointId, InventoryItem>,
    /// The names of the live nodes that did not report their containers' ports.
    pub missing: BTreeSet<String>,
}

/// A container in one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InventoryItem {
    /// The container's Compose project, if the name of the network or of any of its containers
    /// starts with the project's name.
    pub project: Option<String>,
    /// The selector under which the container's flows are listed.
    pub selector: Option<Selector>,
    /// The label selectors of the network's policies that match the container.
    pub labels: Vec<Selector>,
    /// The published ports, except those of Weft's services.
    pub ports: Vec<Binding>,
}
