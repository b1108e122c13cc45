//! Requests for cluster-wide data, which any agent collects from its peers.
//!
//! These are the API routes below `/cluster`, which `weft ps`, `service ls`, `doctor`, `trace`,
//! `events` and the web UI use.

mod code;
mod connection;
mod event;
mod finding;
mod outage;
mod path;
mod service;
mod subject;
mod trace;

use std::collections::BTreeSet;

use hyper::Method;
use serde::{Deserialize, Serialize};
use weft_api::EndpointId;
use weft_api::control::{ContainerQuery, EventQuery, ServiceCreate, ServiceQuery, TraceRequest};
use weft_collections::SortedMap;
use weft_policy::{Binding, Selector};

use crate::client::{Called, Client, Target, WatchStream, segment};
use crate::engine::tasks::TaskContainer;
use crate::failed_nodes::FailedNodes;

pub use code::{BROKEN_EGRESS, Code, Condition, Row, TUNNEL_FAULT};
pub use connection::{ConnectionView, Connections, FailureReason, LookupCounts};
pub use event::{Event, Severity, Topic};
pub use finding::{
    Arguments, BackendsDown, BlockedProtocols, DetailParts, FailingPath, Finding, Findings,
    NodeReport, SharedFinding,
};
pub use outage::{Exit, ExpectedService, ExpectedServices, OutageCause, ServiceOutage};
pub use path::{PathKind, PathReason, PathView};
pub use service::{BackendView, ContainerFaults, ContainerView, ServiceView};
pub use subject::{Subject, SubjectKind};
pub use trace::{
    Backend, Destination, HopKind, Outcome, PathReport, Port, Protocol, Trace, TraceCode,
    TraceFinding, TraceStatus,
};

impl Client {
    /// Lists the containers of all networks, or of one.
    pub async fn containers(&self, query: &ContainerQuery) -> Called<Listing<ContainerView>> {
        let target = Target::new("/cluster/containers").optional("network", &query.network);
        self.get(target.optional("name", &query.name)).await
    }

    /// Lists the services of all networks, or of one.
    pub async fn services(&self, query: &ServiceQuery) -> Called<Listing<ServiceView>> {
        let target = Target::new("/cluster/services").optional("network", &query.network);
        self.get(target).await
    }

    /// Lists the services with one name, ignoring case.
    pub async fn service(&self, name: &str, query: &ServiceQuery) -> Called<Listing<ServiceView>> {
        let target = Target::new(format!("/cluster/services/{}", segment(name)));
        self.get(target.optional("network", &query.network)).await
    }

    /// Creates a service, or changes the published ports of an existing one.
    pub async fn create_service(&self, request: &ServiceCreate) -> Called<ServiceView> {
        self.send(Method::POST, Target::new("/services"), request).await
    }

    /// Removes a service.
    pub async fn delete_service(&self, network: &str, service: &str) -> Called<()> {
        let (network, service) = (segment(network), segment(service));
        self.delete(Target::new(format!("/networks/{network}/services/{service}"))).await
    }

    /// Lists the other nodes' stopped standalone containers in a Docker network, with their nodes.
    pub async fn stopped_containers(&self, network: &str) -> Called<Vec<(String, String)>> {
        self.get(Target::new(format!("/cluster/stopped-containers/{}", segment(network)))).await
    }

    /// Lists the containers of the Swarm's running tasks on the nodes that respond.
    pub async fn task_containers(&self) -> Called<Vec<TaskContainer>> {
        self.get(Target::new("/cluster/task-containers")).await
    }

    /// Collects the containers' Compose projects and published ports from their nodes.
    pub async fn inventory(&self) -> Called<Inventory> {
        self.get(Target::new("/cluster/inventory")).await
    }

    /// Lists the services that still exist in Docker while they have no running container.
    pub async fn expected_services(&self) -> Called<ExpectedServices> {
        self.get(Target::new("/cluster/expected-services")).await
    }

    /// Lists the recent connections of all nodes' containers.
    pub async fn connections(&self) -> Called<Connections> {
        self.get(Target::new("/cluster/connections")).await
    }

    /// Runs the doctor's checks on the agent's own node.
    pub async fn local_doctor(&self) -> Called<NodeReport> {
        self.get(Target::new("/doctor")).await
    }

    /// Runs the doctor's checks on one node, or on all.
    pub async fn doctor(&self, query: &DoctorQuery) -> Called<Findings> {
        self.get(Target::new("/cluster/doctor").optional("node", &query.node)).await
    }

    /// Lists the failed nodes and the capacity that they hold.
    pub async fn failed_nodes(&self) -> Called<FailedNodes> {
        self.get(Target::new("/cluster/failed")).await
    }

    /// Lists this node's paths to the peers with which it forms a mesh pair.
    pub async fn paths(&self) -> Called<Vec<PathView>> {
        self.get(Target::new("/paths")).await
    }

    /// Returns the memory and the limits of this node's eBPF maps.
    pub async fn ebpf_maps(&self) -> Called<EbpfMaps> {
        self.get(Target::new("/status/ebpf")).await
    }

    /// Traces a path or a connection.
    pub async fn trace(&self, request: &TraceRequest) -> Called<Trace> {
        self.send(Method::POST, Target::new("/cluster/trace"), request).await
    }

    /// Lists the events of all nodes.
    pub async fn events(&self, query: &EventQuery) -> Called<Vec<Event>> {
        self.get(events_target("/cluster/events", query)).await
    }

    /// Streams the past events that match `query`, then new ones.
    pub async fn follow_events(&self, query: &EventQuery) -> Called<WatchStream<Event>> {
        self.open_watch(events_target("/cluster/events/follow", query)).await
    }
}

fn events_target(path: &str, query: &EventQuery) -> Target {
    let target = Target::new(path).query("since_ms", &query.since_ms.to_string());
    let until = query.until_ms.map(|until| until.to_string());
    target.optional("until_ms", &until).optional("network", &query.network)
}

/// A node that took no part in a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingNode {
    /// The node's name.
    pub node: String,
    /// The cause.
    pub reason: String,
}

/// The response of `GET /status/ebpf`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct EbpfMaps {
    /// The kernel memory of all maps.
    pub bytes: u64,
    /// The configured or default limit of open TCP connections.
    pub max_connections: u32,
    /// The limit of other flows.
    pub max_flows: u32,
    /// The limit of backends.
    pub max_backends: u32,
    /// Why some maps are larger than these limits.
    pub refused_resizes: Vec<String>,
}

/// The query of `GET /cluster/doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DoctorQuery {
    /// A node's name, id or id prefix. The default is all nodes.
    pub node: Option<String>,
}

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
    /// The label selectors and name prefixes of the network's policies that match the container.
    pub labels: Vec<Selector>,
    /// The published ports, except those of Weft's services.
    pub ports: Vec<Binding>,
}

/// A cluster-wide list of containers or services. It is incomplete if the containers of some
/// networks could not be listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing<T> {
    /// The known items.
    pub items: Vec<T>,
    /// The networks whose containers could not be listed.
    pub unknown: Vec<UnknownNetwork>,
}

/// A network whose containers are unknown, because none of its nodes responded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownNetwork {
    /// The network's name.
    pub network: String,
    /// Why the containers could not be listed, as a sentence for the user.
    pub reason: String,
    /// The names of the nodes that did not list them.
    pub nodes: Vec<String>,
}
