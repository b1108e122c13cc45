//! Requests for cluster-wide data, which any agent collects from its peers.
//!
//! These are the API routes below `/cluster`, which `weft ps`, `service ls`, `doctor`, `trace`,
//! `events` and the web UI use. Each response has the JSON fields of the corresponding older route,
//! and additional fields. An agent of release 0.2.0 lacks the `/cluster` routes, so the client then
//! falls back to the older routes.

mod event;
mod inventory;
mod listing;
mod trace;

use hyper::Method;
use serde::{Deserialize, Serialize};
use weft_api::control::{Check, ContainerQuery, ErrorKind, EventQuery, ServiceQuery, TraceRequest};

use crate::client::{Called, Client, ClientError, Target, WatchStream, events_target};
use crate::failed_nodes::FailedNodes;

pub use event::{Event, Severity, Topic};
pub use inventory::{Inventory, InventoryItem};
pub use listing::{ContainerView, Listing, ServiceView, UnknownNetwork};
pub use trace::{Backend, Destination, Outcome, Port, Protocol, Trace, TraceStatus};

/// A wrapper of the client that requests cluster-wide data from one agent.
#[derive(Debug, Clone, Copy)]
pub struct Views<'a>(pub &'a Client);

impl Views<'_> {
    /// Lists the containers of all networks, or of one.
    pub async fn containers(self, query: &ContainerQuery) -> Called<Listing<ContainerView>> {
        let target = Target::new("/cluster/containers").optional("network", &query.network);
        let released = async {
            let view = |container| ContainerView { container, reachable: true };
            let items = self.0.containers(query).await?.into_iter().map(view).collect();
            Ok(Listing { items, unknown: Vec::new() })
        };
        or_released(self.0.get(target.optional("name", &query.name)).await, released).await
    }

    /// Lists the services of all networks, or of one.
    pub async fn services(self, query: &ServiceQuery) -> Called<Listing<ServiceView>> {
        let released = async {
            let view = |service| ServiceView { service, unhealthy: None, published: None };
            let items = self.0.services(query).await?.into_iter().map(view).collect();
            Ok(Listing { items, unknown: Vec::new() })
        };
        let target = Target::new("/cluster/services").optional("network", &query.network);
        or_released(self.0.get(target).await, released).await
    }

    /// Collects the containers' Compose projects and published ports from their nodes.
    pub async fn inventory(self) -> Called<Inventory> {
        self.0.get(Target::new("/cluster/inventory")).await
    }

    /// Runs the doctor's checks on one node, or on all.
    pub async fn doctor(self, query: &DoctorQuery) -> Called<Findings> {
        self.0.get(Target::new("/cluster/doctor").optional("node", &query.node)).await
    }

    /// Lists the failed nodes and the capacity that they hold.
    pub async fn failed_nodes(self) -> Called<FailedNodes> {
        self.0.get(Target::new("/cluster/failed")).await
    }

    /// Returns the memory and the limits of this node's eBPF maps.
    pub async fn ebpf_maps(self) -> Called<EbpfMaps> {
        self.0.get(Target::new("/status/ebpf")).await
    }

    /// Traces a path or a connection.
    pub async fn trace(self, request: &TraceRequest) -> Called<Trace> {
        let response = self.0.send(Method::POST, Target::new("/cluster/trace"), request).await;
        or_released(response, async { self.0.trace(request).await.map(Trace::from) }).await
    }

    /// Lists the events of all nodes.
    pub async fn events(self, query: &EventQuery) -> Called<Vec<Event>> {
        let get = |path| self.0.get(events_target(path, query));
        or_released(get("/cluster/events").await, get("/events")).await
    }

    /// Streams the past events that match `query`, then new ones.
    pub async fn follow_events(self, query: &EventQuery) -> Called<WatchStream<Event>> {
        let open = |path| self.0.open_watch(events_target(path, query));
        or_released(open("/cluster/events/follow").await, open("/events/follow")).await
    }
}

/// Returns `response`, unless it shows that the agent is too old to have the requested route. In
/// that case, awaits `released`, the equivalent request that older agents support.
async fn or_released<T>(
    response: Called<T>,
    released: impl Future<Output = Called<T>>,
) -> Called<T> {
    match response {
        Err(ClientError::Refused(error))
            if error.kind == ErrorKind::NotFound && error.error.ends_with("of the control API") =>
        {
            released.await
        }
        response => response,
    }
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

/// One result of a check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The result.
    #[serde(flatten)]
    pub check: Check,
    /// The names of the nodes on which the check gave this result.
    pub nodes: Vec<String>,
}

/// The response of `GET /cluster/doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Findings {
    /// The results, with the worst first.
    pub checks: Vec<Finding>,
}
