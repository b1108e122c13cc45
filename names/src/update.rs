//! Messages from an agent to its DNS resolver, and from a resolver to the process that replaces it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_api::{EndpointId, NetworkId};

use crate::clients::{Host, Sandbox};
use crate::egress::EgressFilter;
use crate::projects::ProjectUpdate;
use crate::view::View;
use crate::zone::swarm::SwarmRecord;
use crate::zone::{ContainerRecord, ContainerStatus, ServiceRecord};

/// A change to a [`Directory`](crate::Directory).
///
/// Resolvers of different releases exchange updates, so the serialised names never change. A
/// resolver ignores variants that its release does not know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Update {
    /// Starts a full synchronisation.
    #[serde(rename = "anew")]
    SyncStart,
    /// Ends a full synchronisation, and removes the records that it did not contain.
    #[serde(rename = "whole")]
    SyncEnd,
    /// Marks the state as incomplete. A resolver sends this to its replacement process if it has
    /// not yet received all records from the agent, so the updates that follow may omit records.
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
    /// Adds or replaces the set of container names in one non-Weft network. The container engine's
    /// DNS server, not Weft, resolves these names.
    #[serde(rename = "others")]
    EngineNames {
        /// The key that identifies this set of names in `Sandbox::others`.
        set: String,
        /// The names, in lower case.
        names: BTreeSet<String>,
    },
    /// Replaces all services whose names resolve to a virtual IP.
    Services(Vec<ServiceRecord>),
    /// Replaces the networks whose services the agent translates at the bridge ports. Their
    /// sandboxes need no load balancing rules.
    BalancedAtPort(BTreeSet<NetworkId>),
    /// Replaces the settings for the host's own programs.
    Host(Host),
    /// A sandbox to serve.
    Sandbox(Sandbox),
    /// Adds or replaces a sandbox (a container's network namespace) whose DNS queries the resolver
    /// answers, with the order in which the sandbox's networks are searched for names.
    View(Sandbox, View),
    /// The sandbox at this path has left its last network.
    #[serde(rename = "left")]
    SandboxRemoved(String),
    /// Replaces all Swarm services.
    SwarmServices(Vec<SwarmRecord>),
    /// Whether a Swarm task is ready, if its node reports that. Precedes the task's record.
    TaskReadiness(NetworkId, EndpointId, Option<bool>),
    /// Replaces the policies' verdicts for forwarded queries.
    EgressFilters(Vec<EgressFilter>),
    /// Adds or replaces one of the `Services`. A record without addresses removes the service.
    Service(ServiceRecord),
    /// Replaces a container's status. Follows the container's record.
    ContainerStatus(NetworkId, EndpointId, ContainerStatus),
    /// Changes what the resolver knows about projects.
    Projects(ProjectUpdate),
    /// Replaces the lower-case names that the engine must not answer from a network, because they
    /// belong to a single service on another host. For the listed projects' clients, the engine
    /// must not answer the name from its own networks either.
    WithheldNames(Vec<((NetworkId, String), Vec<crate::Project>)>),
}
