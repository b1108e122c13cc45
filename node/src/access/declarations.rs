//! The service settings that containers declare with labels (ADR 51).
//!
//! Each declaration is a table entry of its endpoint, so it ends when the container leaves the
//! network. All nodes rank the declarations in the same order.

use std::net::IpAddr;
use std::time::Instant;

use serde::{Deserialize, Serialize};
use weft_api::access::Publication;
use weft_api::{EndpointId, NetworkId};
use weft_collections::SortedMap;
use weft_names::Project;
use weft_networkdb::{RecordError, TableError};

use super::entries::set_entry;
use super::requesters::Origin;
use super::{read, write};
use crate::Node;

/// The table of declarations. Its keys are endpoint ids.
pub const TABLE: &str = "weft.labels";
/// The byte that marks a cluster-wide record as [`Settings`]. The record's key is the network's id,
/// this byte, and the service's name.
const SETTINGS: u8 = b'l';

/// The settings that a container's labels request in one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Declaration {
    /// The service's name, in lower case.
    pub service: String,
    /// The service is a Swarm's, so only `publication` and `prefer_local` apply.
    pub is_task: bool,
    /// The container has no label `weft.service`, so `service` and `port` are defaults.
    pub is_implied: bool,
    /// The TCP port for the container's health checks.
    pub port: Option<u16>,
    /// Fixed virtual IPs.
    pub addresses: Vec<IpAddr>,
    /// The published ports.
    pub publication: Option<Publication>,
    /// The virtual IP prefers the backends on the client's host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub prefer_local: bool,
    /// The service belongs to one host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_single: bool,
}

#[derive(Serialize, Deserialize)]
struct Value {
    declaration: Declaration,
    /// The container has been a healthy backend.
    was_healthy: bool,
    /// A Lamport time, which is higher than that of each declaration that the writer knew.
    rank: u64,
}

/// A container with a declaration.
#[derive(Debug, Clone)]
pub struct Declarer {
    /// The container's endpoint.
    pub endpoint: EndpointId,
    /// The container runs on this node.
    pub is_local: bool,
    /// Gossip reaches the container's agent.
    pub has_live_agent: bool,
    /// What has deployed the container.
    pub origin: Origin,
    /// The container's Compose project or stack.
    pub project: Option<Project>,
    /// Rises whenever the declaration changes.
    pub(super) rank: u64,
    /// The requested settings.
    pub declaration: Declaration,
}

/// The record of a service that labels have created. Other services have none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Overrides the health check port in the virtual IP's reservation, which cannot change.
    pub port: Option<u16>,
    /// False once a command has taken the service over.
    pub follows_labels: bool,
}

fn values(node: &Node, network: NetworkId) -> impl Iterator<Item = (EndpointId, Value)> + use<> {
    let entries = node.db().walk_counting(network, TABLE).into_iter();
    entries.filter_map(|it| Some((it.key.parse().ok()?, serde_json::from_slice(&it.value).ok()?)))
}

/// Lists a network's declarations in their order of precedence.
pub fn of_network(node: &Node, network: NetworkId) -> Vec<Declarer> {
    let ranked = values(node, network).filter_map(|(endpoint, value)| {
        let container = node.catalog().container(network, endpoint)?;
        let (is_local, has_live_agent) =
            (container.node == node.id(), container.host.has_live_agent());
        let Value { declaration, was_healthy, rank } = value;
        let Declaration { service, is_task, .. } = &declaration;
        // A task's declaration can arrive before its names and labels.
        let origin = if *is_task { Origin::Swarm } else { Origin::of(container, service) };
        let project = container.project().cloned();
        let declarer =
            Declarer { endpoint, is_local, has_live_agent, origin, project, rank, declaration };
        Some(((!container.is_standby(), has_live_agent, was_healthy, rank, endpoint), declarer))
    });
    ranked.collect::<SortedMap<_, _>>().into_values().rev().collect()
}

/// Lists a network's declarations, including those of containers that the catalog lacks.
pub(crate) fn all(
    node: &Node,
    network: NetworkId,
) -> impl Iterator<Item = (EndpointId, Declaration)> {
    values(node, network).map(|(endpoint, value)| (endpoint, value.declaration))
}

/// Whether this node has received the declarations of a network's reachable nodes.
pub fn are_current(node: &Node, network: NetworkId, now: Instant) -> bool {
    let known = node.catalog().network(network);
    let mut reachable = known.records().filter(|(_, one)| one.host.has_live_agent());
    node.catalog().is_complete()
        && !node.db().is_fetching(network, now)
        && !reachable.any(|(_, one)| node.tracker.is_restored(network, one.node))
}

/// Sets or removes the declaration of a local endpoint that is in a sandbox. Returns whether the
/// endpoint has just got its first declaration.
///
/// # Errors
/// The network is deleted, or the table's limits are exceeded.
pub fn declare(
    node: &mut Node,
    id: EndpointId,
    declaration: Option<Declaration>,
    now: Instant,
) -> Result<bool, TableError> {
    let Some(endpoint) = node.endpoints().get(id) else { return Ok(false) };
    let Some(sandbox) = &endpoint.sandbox else { return Ok(false) };
    let (network, key) = (endpoint.network, id.to_string());
    let old = node.db().entry(network, TABLE, &key);
    let old: Option<Value> = old.and_then(|entry| serde_json::from_slice(&entry.value).ok());
    let was_healthy = old.as_ref().is_some_and(|old| {
        old.was_healthy || (!sandbox.serves.is_empty() && are_current(node, network, now))
    });
    let before = old.as_ref().map(|old| (&old.declaration, old.was_healthy));
    if before == declaration.as_ref().map(|new| (new, was_healthy)) {
        return Ok(false);
    }
    let value = declaration.map(|declaration| {
        let ranks = values(node, network).map(|(_, other)| other.rank.saturating_add(1));
        let rank = ranks.fold(node.db().lamport(), u64::max);
        serde_json::to_vec(&Value { declaration, was_healthy, rank }).expect("it has no maps")
    });
    set_entry(node, id, TABLE, value, now)?;
    Ok(old.is_none())
}

/// Returns the record of a service by its [key](crate::services::scoped::Scope::key). The record
/// under the bare name decides whether labels or a command own the services of that name.
pub fn settings(node: &Node, network: NetworkId, name: &str) -> Option<Settings> {
    read(node, (network, SETTINGS, name.as_bytes()))
}

/// Writes or removes the record of a service.
///
/// # Errors
/// The replicated database refused the record.
pub fn set_settings(
    node: &mut Node,
    (network, name): (NetworkId, &str),
    new: Option<Settings>,
    now: Instant,
) -> Result<(), RecordError> {
    if settings(node, network, name) == new {
        return Ok(());
    }
    write(node, (network, SETTINGS, name.as_bytes()), new, now)
}

/// Returns the service and the health check port of each local container whose labels set its port.
pub fn health_check_ports(node: &Node) -> SortedMap<EndpointId, (String, Option<u16>)> {
    let mut ports = SortedMap::new();
    for network in node.db().own_attachments() {
        for one in of_network(node, network).into_iter().filter(|one| one.is_local) {
            let Declaration { service, port, .. } = one.declaration;
            if settings(node, network, &service).is_some_and(|it| it.follows_labels) {
                ports.insert(one.endpoint, (service, port));
            }
        }
    }
    ports
}
