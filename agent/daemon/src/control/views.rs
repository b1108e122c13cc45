//! The control API's operations that gather data from all nodes of the cluster.

use std::sync::Arc;

use async_trait::async_trait;
use tokio::sync::mpsc;
use weft_agent_client::docker_networks::{DockerNetwork, NodeEngine};
use weft_agent_client::failed_nodes::FailedNodes;
use weft_agent_client::views::{
    ContainerView, DoctorQuery, EbpfMaps, Event, Findings, Inventory, Listing, ServiceView, Trace,
};
use weft_api::control::{ContainerQuery, EventQuery, ServiceQuery, TraceRequest, WatchLine};

use super::Answer;

/// The server side of [`weft_agent_client::views::Views`], which documents the methods.
#[expect(missing_docs, reason = "documented on the client")]
#[async_trait]
pub trait ClusterViews: Send + Sync + 'static {
    async fn containers(&self, query: ContainerQuery) -> Answer<Listing<ContainerView>>;

    async fn services(&self, query: ServiceQuery) -> Answer<Listing<ServiceView>>;

    async fn inventory(&self) -> Answer<Inventory>;

    async fn doctor(&self, query: DoctorQuery) -> Answer<Findings>;

    /// See [`DockerNetwork::await_engines`].
    async fn await_engines(&self, network: DockerNetwork) -> Answer<Vec<NodeEngine>>;

    async fn failed_nodes(&self) -> Answer<FailedNodes>;

    async fn ebpf_maps(&self) -> Answer<EbpfMaps>;

    async fn trace(&self, request: TraceRequest) -> Answer<Trace>;

    async fn events(&self, query: EventQuery) -> Answer<Vec<Event>>;

    async fn follow_events(
        self: Arc<Self>,
        query: EventQuery,
    ) -> Answer<mpsc::Receiver<WatchLine<Event>>>;
}
