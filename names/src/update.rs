//! Messages from an agent to its DNS resolver, and from a resolver to the process that replaces it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, NetworkId};

use crate::clients::{Host, Sandbox};
use crate::view::View;
use crate::zone::{ContainerRecord, ServiceRecord};

/// A change to a [`Directory`](crate::Directory).
///
/// Resolvers of different releases exchange updates, so the serialised names never change. A
/// resolver ignores variants that its release does not know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Update {
    /// Starts a full synchronisation.
    #[serde(rename = "anew")]
    SyncStart,
    /// Ends a full synchronisation, and removes the records that it did not contain.
    #[serde(rename = "whole")]
    SyncEnd,
    /// The sender has not received the complete state itself, so the updates that follow may omit
    /// records.
    #[serde(rename = "partly")]
    Incomplete,
    /// Adds or replaces a container's record.
    Container {
        /// The container's network.
        network: NetworkId,
        /// The container's endpoint in that network.
        endpoint: EndpointId,
        /// The container's names and addresses.
        #[serde(rename = "called")]
        record: ContainerRecord,
        /// The container's node is unreachable.
        #[serde(rename = "is_away")]
        is_unreachable: bool,
    },
    /// A container's node became reachable or unreachable.
    #[serde(rename = "away")]
    Reachability {
        /// The container's network.
        network: NetworkId,
        /// The container's endpoint in that network.
        endpoint: EndpointId,
        /// The container's node is unreachable.
        #[serde(rename = "is_away")]
        is_unreachable: bool,
    },
    /// Removes a container's record.
    #[serde(rename = "gone")]
    ContainerRemoved {
        /// The container's network.
        network: NetworkId,
        /// The container's endpoint in that network.
        endpoint: EndpointId,
    },
    /// Gives the id of an endpoint's container, so that the resolver can match that container's
    /// endpoints in different networks. This update is sent before the endpoint's record.
    Identity(NetworkId, EndpointId, String),
    /// A set of container names that the container engine's DNS server resolves.
    #[serde(rename = "others")]
    EngineNames {
        /// The key by which sandboxes refer to this set.
        set: String,
        /// The names, in lower case.
        names: BTreeSet<String>,
    },
    /// Replaces all services whose names resolve to a virtual IP.
    Services(Vec<ServiceRecord>),
    /// Replaces the settings for the host's own programs.
    Host(Host),
    /// A sandbox to serve.
    Sandbox(Sandbox),
    /// A sandbox to serve, with the order in which its networks are searched for names.
    View(Sandbox, View),
    /// The sandbox at this path has left its last network.
    #[serde(rename = "left")]
    SandboxRemoved(String),
}
